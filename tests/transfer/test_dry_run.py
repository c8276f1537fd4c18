"""A dry run says what an import would do."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb.transfer import InvalidExport, export_events, import_events, import_tenants
from tests.support.transfer.fixtures import Two, counted, fill, lines


def dump(first: int, last: int) -> io.BytesIO:
    rows = (f"{n},s-{n % 2},T,{n},2021-03-04T12:00:0{n % 3}Z\n" for n in range(first, last + 1))
    return io.BytesIO(f"position,stream,type,data,time\n{''.join(rows)}".encode())


@pytest.mark.parametrize("keep_created", [False, True])
def test_a_dry_run_predicts_the_real_run_and_changes_nothing(
    store: pyesdb.Store, keep_created: bool
) -> None:
    for bounds in (1, 8), (1, 8), (7, 12), (20, 22):
        entries, head = store.verify().entries, store.stats().position
        dry = import_events(store, dump(*bounds), keep_created=keep_created, dry_run=True, batch=3)
        assert store.verify().entries == entries
        real = import_events(store, dump(*bounds), keep_created=keep_created, batch=3)
        assert replace(dry, dry_run=False, first_events=()) == real
        assert [(e.stream, e.id, e.time, e.data, e.created) for e in dry.first_events] == [
            (e.stream, e.id, e.time, e.data.decode(), e.created if keep_created else None)
            for e in store.read_all(after=head, limit=5)
        ]


def test_a_dry_run_of_an_export_counts_duplicates(two: Two, tmp_path: Path) -> None:
    a, b = two
    fill(a, 3)
    export_events(a, file := tmp_path / "x")
    assert import_events(b, file, dry_run=True).first_events[-1].data == "AP8="
    import_events(b, file)
    dry = import_events(b, file, source_id="again", dry_run=True)
    assert replace(dry, dry_run=False) == import_events(b, file, source_id="again")
    assert dry.duplicates == 3


def test_a_dry_run_fails_where_the_real_run_would(
    shared: pyesdb.Database, store: pyesdb.Store, tmp_path: Path
) -> None:
    file = lines(tmp_path / "x", *counted(3), {"stream": "s", "type": ""})
    with pytest.raises(InvalidExport, match=r"(?s)line 4.+dry run stored nothing") as raised:
        import_events(store, file, dry_run=True)
    assert raised.value.stored == store.stats().events == 0
    shared.freeze_store(store.id)
    with pytest.raises(pyesdb.StoreFrozen):
        import_events(store, dump(1, 2), dry_run=True)


@pytest.mark.parametrize("setting", ["max_events", "max_bytes", "max_streams", "max_event_bytes"])
def test_a_dry_run_foresees_a_limit_exactly(shared: pyesdb.Database, setting: str) -> None:
    def table() -> io.BytesIO:
        row = '{"stream":"s-%d","type":"\u00c4","data":"%s","tags":["t"],"metadata":{"a":1}}\n'
        return io.BytesIO("".join(row % (n % 3, "x" * 2_000) for n in range(6)).encode())

    limits: dict[str, Any] = {setting: 1_500 if setting.endswith("bytes") else 2}
    store = shared.create_store(f"dry-{setting}", **limits)
    store.append("s-0", pyesdb.NewEvent("Own"))
    with pytest.raises(pyesdb.LimitExceeded) as dry:
        import_events(store, table(), dry_run=True)
    with pytest.raises(pyesdb.LimitExceeded) as real:
        import_events(store, table())
    assert (dry.value.setting, dry.value.value) == (setting, real.value.value)
    limits[setting] = real.value.value
    shared.update_store(store.id, **limits)
    assert import_events(store, table(), dry_run=True).events == 6
    shared.remove_store(store.id)


def test_a_dry_run_foresees_a_tombstone(store: pyesdb.Store) -> None:
    store.append("s-0", pyesdb.NewEvent("Own"))
    store.tombstone_stream("s-0")
    assert import_events(store, dump(1, 1), dry_run=True).events == 1
    with pytest.raises(pyesdb.StreamTombstoned, match="s-0"):
        import_events(store, dump(1, 2), dry_run=True)


def test_a_dry_run_foresees_the_quota_of_a_template() -> None:
    table = io.BytesIO(b"tenant,stream,type\na,s,T\nb,s,T\nb,s,U\n")
    with pyesdb.open(":memory:") as db:
        db.save_template("small", max_events=1)
        with pytest.raises(pyesdb.LimitExceeded, match="store 'b'"):
            import_tenants(db, table, store_by="tenant", template="small", dry_run=True)

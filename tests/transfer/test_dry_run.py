"""A dry run says what an import would do."""

import io
from datetime import UTC, datetime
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
    for bounds in (1, 8), (1, 8), (7, 12), (13, 22):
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
    with pytest.raises(InvalidExport, match=r"(?s)line 4.+Nothing was stored") as raised:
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
    assert store.stats().events == 1
    limits[setting] = real.value.value
    shared.update_store(store.id, **limits)
    assert import_events(store, table()).events == 6
    shared.remove_store(store.id)


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize("streams", [2, 50])
@pytest.mark.parametrize("obstacle", ["tombstone", "max_age"])
def test_a_stream_that_refuses_its_event_is_found_first(
    store: pyesdb.Store, obstacle: str, streams: int, dry_run: bool
) -> None:
    then = datetime(2020, 1, 1, tzinfo=UTC)
    store.append_many([pyesdb.Append("s-1", pyesdb.NewEvent("Own"), created=then)])
    if obstacle == "tombstone":
        store.tombstone_stream("s-1")
    else:
        store.set_stream_metadata("s-1", max_age="1d")
    rows = "".join(f"s-{n},T,2021-03-04T12:00Z\n" for n in range(streams, 0, -1))
    table = io.BytesIO(f"stream,type,time\n{rows}".encode())
    with pytest.raises(pyesdb.PyesdbError, match=f"{obstacle}.+Nothing was stored"):
        import_events(store, table, keep_created=True, batch=1, dry_run=dry_run)
    assert store.read_all(hidden=True).head == 1


def test_the_calls_do_not_depend_on_the_streams(
    two: Two, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, _ = two
    store.append("own", pyesdb.NewEvent("Own"))
    file = lines(tmp_path / "x", *({"stream": f"s-{n}", "type": "T"} for n in range(300)))
    queries: list[object] = []
    ask = pyesdb.Store._ask
    monkeypatch.setattr(pyesdb.Store, "_ask", lambda *args: queries.append(args) or ask(*args))
    import_events(store, file, dry_run=True)
    dry = len(queries)
    import_events(store, file)
    assert dry <= len(queries) - dry < 100


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize("limit", [{"max_events": 1}, {"max_age": "365d"}])
def test_a_limit_of_a_template_is_found_before_any_store_exists(
    limit: dict[str, Any], dry_run: bool
) -> None:
    now = datetime.now(UTC)
    table = f"tenant,stream,type,time\na,s,T,{now}\nb,s,T,2021-03-04T12:00Z\nb,s,U,{now}\n"
    options: dict[str, Any] = {"store_by": "tenant", "keep_created": True, "dry_run": dry_run}
    with pyesdb.open(":memory:") as db:
        db.save_template("small", **limit)
        with pytest.raises(pyesdb.RequestError, match="store 'b'"):
            import_tenants(db, io.BytesIO(table.encode()), template="small", **options)
        assert list(db.list_stores()) == ["default"]


@pytest.mark.parametrize("dry_run", [False, True])
def test_max_stores_is_checked_before_any_store_exists(dry_run: bool) -> None:
    table = b"tenant,stream,type\na,s,T\nb,s,T\n"
    with pyesdb.open(":memory:", config={"max_stores": 3}) as db:
        with pytest.raises(pyesdb.LimitExceeded, match="max_stores"):
            import_tenants(db, io.BytesIO(table + b"c,s,T\n"), store_by="tenant", dry_run=dry_run)
        assert list(db.list_stores()) == ["default"]
        assert import_tenants(db, io.BytesIO(table), store_by="tenant", dry_run=dry_run).events == 2

"""A read of all events skips a run of hidden or system events without loading it."""

from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import product
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, Store
from pyesdb.api.for_workers import store_backend
from pyesdb.engine.store.reading import read
from pyesdb.model.ticks import ScheduledTick, append_tick, to_series

RUN = 150
SCHEDULE = "$schedule:a"


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    """Runs of deleted events, ticks and truncated events, with a shown event after each."""
    with pyesdb.open(tmp_path, durability="os") as db:
        store = db.create_store("shop")
        store.append("deleted", [NewEvent("Hidden") for _ in range(RUN)])
        store.append(None, NewEvent("Shown"))
        tick = ScheduledTick(datetime(2030, 1, 1, tzinfo=UTC), to_series("a"))
        for version in range(RUN):
            store_backend(store).submit(append_tick(SCHEDULE, version - 1, tick))
        store.append("order", NewEvent("Shown"))
        store.append("truncated", [NewEvent("Hidden") for _ in range(RUN)])
        store.append("truncated", NewEvent("Shown"))
        store.delete_stream("deleted")
        store.truncate_stream("truncated", before_version=RUN)
        yield store


@pytest.fixture
def loaded(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The rows that Python gets."""
    rows: list[Any] = []
    monkeypatch.setattr(read, "count_bytes", lambda chunk: rows.extend(chunk) or 0)
    return rows


@pytest.mark.parametrize("run", [0, 1, 2])
def test_a_run_is_not_loaded(store: Store, loaded: list[Any], run: int) -> None:
    start = run * (RUN + 1)
    end = start + RUN + 1
    assert [event.position for event in store.read_all(after=start, as_of=end)] == [end]
    assert store.read_all(after=start, before=end, backwards=True).to_list() == []
    assert len(loaded) == 1


def test_one_query_skips_a_limited_span(
    store: Store, loaded: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read, "SKIP_SPAN", RUN - 1)
    assert store.read_all(before=RUN + 1).to_list() == []
    assert store.read_all(before=RUN + 1, backwards=True).to_list() == []
    assert [row[0] for row in loaded] == [RUN, 1]


@pytest.mark.parametrize("span", [1, 40, RUN - 1, RUN, RUN + 1])
def test_skipping_changes_no_result(
    store: Store, monkeypatch: pytest.MonkeyPatch, span: int
) -> None:
    monkeypatch.setattr(read, "SKIP_SPAN", span)
    everything = store.read_all(hidden=True, system=True).to_list()
    flags = False, True
    for hidden, system, backwards, limit in product(flags, flags, flags, [1, 2, None]):
        expected = [
            event.position
            for event in (everything[::-1] if backwards else everything)
            if (hidden or event.type != "Hidden") and (system or event.stream != SCHEDULE)
        ]
        events = store.read_all(hidden=hidden, system=system, backwards=backwards, limit=limit)
        assert [event.position for event in events] == expected[:limit]

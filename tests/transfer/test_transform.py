"""`copy_events(transform=)` repairs a history, and resumes exactly."""

from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, RecordedEvent
from pyesdb.transfer import SourceConflict, copy_events
from tests.support.transfer.fixtures import Two, fill, kept


def repair(event: RecordedEvent) -> Any:
    parts = [NewEvent("Part", 1), ("other", NewEvent("Part", 2)), NewEvent("Part", 3)]
    return (None, event, NewEvent("New"), parts, ("moved", event))[event.position % 5]


def test_a_transform_keeps_replaces_splits_moves_and_drops_events(two: Two) -> None:
    a, b = two
    fill(a, 5, streams=1)
    result = copy_events(a, b, transform=repair, keep_created=True)
    old, new = a.read_all().to_list(), b.read_all().to_list()
    assert (result.events, result.position) == (6, 5)
    assert [e.stream for e in new] == ["s-0", "s-0", "s-0", "other", "s-0", "moved"]
    assert [e.type for e in new] == ["Counted", "New", "Part", "Part", "Part", "Counted"]
    assert [(e.time, e.created) for e in new] == [(old[n].time,) * 2 for n in (0, 1, 2, 2, 2, 3)]
    assert [new[n].id for n in (0, 1, 5)] == [old[n].id for n in (0, 1, 3)]
    assert len({event.id for event in new}) == 6
    assert copy_events(a, b, transform=lambda _: pytest.fail("called again")).events == 0


@pytest.mark.parametrize("batch", [1, 2, 4])
def test_an_interrupted_copy_resumes_exactly(two: Two, store: pyesdb.Store, batch: int) -> None:
    a, b = two
    fill(a, 15)
    copy_events(a, store, transform=repair)
    with pytest.raises(ZeroDivisionError, match="failed at position 15 "):
        copy_events(a, b, batch=batch, transform=lambda e: 1 / (e.position - 15) and repair(e))
    assert kept(b) == []
    for _ in range(3):
        with pytest.raises(ZeroDivisionError):
            copy_events(a, b, batch=batch, transform=repair, on_progress=lambda *_: 1 / 0)
    assert 0 < copy_events(a, b, batch=batch, transform=repair).events < 18
    assert kept(b) == kept(store)


@pytest.mark.parametrize("result", [True, {}, "text", [1], ("$bad", NewEvent("T"))])
def test_another_result_is_refused(two: Two, result: Any) -> None:
    a, b = two
    fill(a, 2)
    with pytest.raises(pyesdb.RequestError):
        copy_events(a, b, transform=lambda _: result)
    assert b.stats().events == 0


def test_only_single_events_keep_their_versions(two: Two) -> None:
    a, b = two
    fill(a, 4, streams=1)
    a.truncate_stream("s-0", before_version=2)
    with pytest.raises(pyesdb.RequestError, match="several events"):
        copy_events(a, b, transform=repair, keep_versions=True)
    copy_events(a, b, transform=lambda _: NewEvent("New"), keep_versions=True)
    assert [(event.type, event.version) for event in b.read("s-0")] == [("New", 2)]


def test_a_source_name_stays_with_its_source(two: Two, store: pyesdb.Store) -> None:
    a, b = two
    fill(a)
    fill(store)
    assert [copy_events(a, b, transform=repair, source_id="x").events for _ in "12"] == [12, 0]
    with pytest.raises(SourceConflict):
        copy_events(store, b, transform=repair, source_id="x")

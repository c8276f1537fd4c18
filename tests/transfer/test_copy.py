"""From store to store, without a file."""

from dataclasses import dataclass
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.transfer import SourceConflict, copy_events, export_events, import_events
from tests.support.transfer.fixtures import fill, kept

Two = tuple[pyesdb.Store, pyesdb.Store]


def test_a_copy_of_a_selection_keeps_ids_order_and_time(two: Two) -> None:
    a, b = two
    fill(a, 20)
    chosen = select.pattern(stream="s-*") & select.tags("n:1")
    result = copy_events(a, b, select=chosen)
    assert (result.events, result.position) == (9, 18)
    assert kept(b) == kept(a, select=chosen)


@pytest.mark.parametrize("by_file", [False, True])
def test_hidden_events_are_not_copied(two: Two, tmp_path: Path, *, by_file: bool) -> None:
    a, b = two
    for stream in ("back", "deleted", "truncated", "counted", "tombstoned", "kept"):
        a.append(stream, [NewEvent("T", {"n": n}) for n in range(4)])
    a.delete_stream("back")
    a.append("back", NewEvent("T", "again"))
    a.delete_stream("deleted")
    a.tombstone_stream("tombstoned")
    a.truncate_stream("truncated", before_version=3)
    a.set_stream_metadata("counted", max_count=2)

    def transfer(name: str) -> int:
        if not by_file:
            return copy_events(a, b, limits="drop").events
        export_events(a, tmp_path / name)
        return import_events(b, tmp_path / name, limits="drop").events

    assert transfer("one") == 8
    assert {stream: len(b.read(stream).to_list()) for stream in b.streams()} == {
        "back": 1, "truncated": 1, "counted": 2, "kept": 4,
    }  # fmt: skip
    assert not b.exists("deleted")
    a.delete_stream("back")  # the newest that was stored is hidden now
    assert transfer("two") == 0
    a.scavenge()  # and gone
    a.append("kept", NewEvent("T", "later"))
    assert transfer("three") == 1


def test_a_repeated_copy_adds_only_new_events(two: Two) -> None:
    a, b = two
    fill(a)
    assert [copy_events(a, b).events for _ in range(2)] == [10, 0]
    fill(a)
    seen: list[tuple[int, int]] = []
    assert copy_events(a, b, batch=3, on_progress=lambda *at: seen.append(at)).events == 10
    assert seen[-1] == (20, 20)
    assert kept(b) == kept(a)


def test_a_copy_can_be_limited_to_a_range_of_positions(two: Two) -> None:
    a, b = two
    fill(a)
    assert copy_events(a, b, after=2, before=6).events == 3
    assert kept(b) == kept(a, after=2, before=6)


def test_many_stores_can_be_copied_into_one(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        one = db.create_store("one")
        sources = [db.create_store(f"store-{n}") for n in range(3)]
        for _ in range(2):
            for source in sources:
                fill(source, 5)
                copy_events(source, one, keep_versions=False)
        assert len(kept(one)) == 30
        for source in sources:
            ids = {event.id for event in source.read_all()}
            moved = [event for event in kept(one) if event[1] in ids]
            assert moved == kept(source)


def test_a_store_cannot_be_copied_into_itself(two: Two) -> None:
    a, _ = two
    with pytest.raises(pyesdb.RequestError, match="itself"):
        copy_events(a, a)


def test_a_source_id_of_another_store_is_a_conflict(two: Two, tmp_path: Path) -> None:
    a, b = two
    fill(a)
    copy_events(a, b, source_id="mine")
    with pyesdb.open(tmp_path / "other", durability="os") as db:
        fill(db.store())
        with pytest.raises(SourceConflict, match="mine"):
            copy_events(db.store(), b, source_id="mine")
    assert kept(b) == kept(a)


def test_a_refusal_of_the_target_is_raised(two: Two) -> None:
    a, b = two
    a.append("x", NewEvent("T"))
    b.append("x", NewEvent("T"))
    b.tombstone_stream("x")
    with pytest.raises(pyesdb.StreamTombstoned):
        copy_events(a, b)


@dataclass
class Issued:
    total: int


@pytest.mark.parametrize("through_a_file", [False, True])
def test_event_classes_select_events_but_typed_handles_do_not_modify_imported_events(
    tmp_path: Path, *, through_a_file: bool
) -> None:
    types = pyesdb.EventTypes()
    types.add(Issued, name="Issued", tags=lambda _: ["added"])
    types.add(Issued, name="Billed")
    with pyesdb.open(":memory:", types=types) as db:
        source, issued = db.create_store("source"), select.event_type(Issued)
        untyped = db.store("source", types=pyesdb.EventTypes())
        untyped.append("s", [NewEvent(name, {"total": 1}) for name in ("Billed", "Paid", "Issued")])
        target = db.store(metadata={"user": "importer"})
        if through_a_file:
            export_events(source, tmp_path / "events.jsonl", select=issued)
            import_events(target, tmp_path / "events.jsonl")
        else:
            copy_events(source, target, select=issued)
        imported = [(event.body, event.tags, event.metadata) for event in target.read("s")]
        assert imported == [(Issued(1), (), {})] * 2
        assert len(db.copy_store("source", "copy", select=issued).read("s").to_list()) == 2

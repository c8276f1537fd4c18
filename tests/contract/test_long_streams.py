"""A decider folds a long stream once, whatever happens to its calls and to other event types."""

from dataclasses import dataclass
from typing import Any

import pytest

import pyesdb
from pyesdb import Decider, EventTypes
from pyesdb.api.decisions import Deadline
from pyesdb.api.requests import record_snapshot
from tests.support.contract.tools import new_events, one

folded: list[int] = []


@dataclass
class Booked:
    cents: int


@dataclass
class Subscribed:
    topic: str


def evolve(total: list[int], event: Booked) -> list[int]:
    folded.append(event.cents)
    total[0] += event.cents
    return total


LEDGER = Decider(initial=lambda: [0], evolve=evolve, version=1)


def registered(*classes: type) -> EventTypes:
    types = EventTypes()
    for cls in classes:
        types.add(cls)
    return types


def book(store: Any, decide: Any = lambda _: Booked(1)) -> tuple[int, int]:
    """Return the total after a command, and the number of events that it has folded."""
    folded.clear()
    return store.handle(LEDGER, "ledger", decide, snapshot_every=10).state[0], len(folded)


@pytest.fixture
def ledger(db: Any, own_store: Any) -> Any:
    store = db.store(own_store.id, types=registered(Booked))
    store.append("ledger", [Booked(1)] * 100)
    return store


def test_an_unrelated_event_class_keeps_the_newest_snapshot_in_use(db: Any, ledger: Any) -> None:
    assert book(ledger, lambda _: [Booked(1)] * 10) == (110, 110 + 10), "once more for the snapshot"
    deployed = db.store(ledger.id, types=registered(Booked, Subscribed))
    folded.clear()
    assert (deployed.state(LEDGER, "ledger").state, folded) == ([110], [])
    assert book(deployed) == (111, 1 + 1), "it stores its own snapshot"
    assert book(deployed) == (112, 1)
    assert book(ledger) == (113, 3), "the previous release keeps its own snapshot"


def test_retries_fold_only_the_new_events(own_store: Any, ledger: Any, rival: Any) -> None:
    conflicts = [pyesdb.NewEvent("Booked", {"cents": 1}) for _ in range(2)]

    def decide(total: list[int]) -> Booked:
        if conflicts:
            rival.append("ledger", conflicts.pop())
            total[0] = -1  # this must reach no snapshot
        return Booked(1)

    assert book(ledger, decide) == (103, 101 + 2 + 1 + 3), "one replay undoes the change"
    assert [snapshot.version for snapshot in own_store.list_snapshots()] == [99]


def test_a_refusal_keeps_the_load(ledger: Any) -> None:
    with pytest.raises(ZeroDivisionError):
        book(ledger, lambda _: 1 / 0)
    assert book(ledger) == (101, 1)


def test_a_timeout_keeps_the_load(ledger: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("pyesdb.api.handling.Deadline", lambda _: Deadline(0))
        with pytest.raises(pyesdb.DeadlineExceeded):
            book(ledger)
    assert book(ledger) == (101, 1)


@pytest.mark.parametrize(("change", "count"), [("deletion", 1), ("recovery", 11)])
def test_a_load_that_a_change_has_outdated_is_not_stored(
    own_store: Any, rival: Any, change: str, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Without the machine's check, this tests the client's own check for a deletion.
    monkeypatch.setattr("pyesdb.engine.machine.snapshots._precedes_deletion", lambda *_: False)
    own_store.append("s", [pyesdb.NewEvent("E") for _ in range(10)])
    own_store.truncate_stream("s", before_version=2)
    changes = [rival.delete_stream if change == "deletion" else rival.recover_stream]

    def add(state: int, event: Any) -> int:
        if changes and event.version == 9:
            changes.pop()("s")
            rival.append("s", pyesdb.NewEvent("E"))
        return state + 1

    counter = Decider(initial=int, evolve=add, version=1, complete=False)
    assert own_store.handle(counter, "s", lambda _: None, snapshot_every=2).state == count


@pytest.mark.parametrize("interval", [10, 100], ids=["after the load", "after the append"])
def test_a_deletion_just_before_a_snapshot_discards_it(
    ledger: Any, rival: Any, monkeypatch: pytest.MonkeyPatch, interval: int
) -> None:
    def delete_first(*arguments: Any) -> Any:
        rival.delete_stream("ledger")
        rival.append("ledger", pyesdb.NewEvent("Booked", {"cents": 7}))
        return record_snapshot(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr("pyesdb.api.requests.record_snapshot", delete_first)
        ledger.handle(
            LEDGER, "ledger", lambda total: [Booked(0)] * (total == [100]), snapshot_every=interval
        )
    assert ledger.list_snapshots() == []
    assert book(ledger)[0] == 8
    assert len(ledger.list_snapshots()) == 1, "the new state still gets its snapshot"


@pytest.mark.parametrize("count", [2, 3], ids=["short load", "long load"])
def test_a_decision_that_refills_a_deleted_stream_does_not_restore_its_state(
    own_store: Any, rival: Any, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Under machine version 6, the stream then looks as if `max_count` had hidden the events."""
    monkeypatch.setattr("pyesdb.api.decisions._mark_decision", lambda command, _: command)
    counter = Decider(initial=int, evolve=lambda state, _: state + 1, version=1)

    def handle(appended: int, *, deletes: bool = False) -> int:
        def decide(_: int) -> list[pyesdb.NewEvent]:
            if deletes:
                rival.delete_stream("s")
            return [pyesdb.NewEvent("E") for _ in range(appended)]

        return own_store.handle(counter, "s", decide, snapshot_every=1).state

    own_store.append("s", [pyesdb.NewEvent("E") for _ in range(count)])
    own_store.set_stream_metadata("s", max_count=3)
    handle(3, deletes=True)
    assert [handle(1), handle(0)] == [4, 4]
    for appended in 1, 5:  # a state that is loaded after the deletion gets its snapshot
        own_store.delete_stream("s")
        handle(appended)
        assert (len(own_store.list_snapshots()), handle(0)) == (1, appended)


@pytest.mark.parametrize("interval", [1, 2], ids=["due", "not due"])
def test_the_state_survives_the_removal_of_a_long_loads_snapshot(
    own_store: Any, rival: Any, interval: int
) -> None:
    counter = Decider(initial=int, evolve=lambda state, _: state + 1, version=1)
    own_store.append("s", new_events(5))

    def decide(_: int) -> pyesdb.NewEvent:
        (snapshot,) = rival.list_snapshots()
        rival.delete_snapshot(snapshot.source, "s")
        rival.set_stream_metadata("s", max_count=5)
        return pyesdb.NewEvent("E")

    own_store.handle(counter, "s", decide, snapshot_every=interval)
    assert own_store.state(counter, "s").state == 6


@pytest.mark.parametrize("change", ["snapshots deleted", "stream recovered"])
def test_a_refused_long_load_does_not_put_the_oldest_event_at_risk(
    own_store: Any, rival: Any, change: str
) -> None:
    """The next decision would start from a snapshot of that load, and lose it meanwhile."""
    counter = Decider(initial=int, evolve=lambda state, _: state + 1, version=1)
    own_store.append("s", [pyesdb.NewEvent("E") for _ in range(3)])
    own_store.set_stream_metadata("s", max_count=3)

    def decide(_: int) -> pyesdb.NewEvent:
        if change == "snapshots deleted":
            for snapshot in rival.list_snapshots():
                rival.delete_snapshot(snapshot.source, "s")
        else:
            rival.delete_stream("s")
            rival.recover_stream("s")
        return pyesdb.NewEvent("E")

    with pytest.raises(ZeroDivisionError):
        own_store.handle(counter, "s", lambda _: 1 / 0, snapshot_every=1)
    own_store.handle(counter, "s", decide, snapshot_every=1)
    assert own_store.handle(counter, "s", lambda _: [], snapshot_every=1).state == 4


@pytest.mark.parametrize("limit", ["max_count", "max_age"])
@pytest.mark.parametrize("owner", ["store", "stream"])
def test_a_retention_limit_postpones_the_snapshot_of_a_long_load(
    db: Any, ledger: Any, owner: str, limit: str
) -> None:
    if owner == "store":
        db.update_store(ledger.id, **{limit: 3600})
    else:
        ledger.set_stream_metadata("ledger", **{limit: 3600})
    with pytest.raises(ZeroDivisionError):
        book(ledger, lambda _: 1 / 0)
    assert ledger.list_snapshots() == []
    folds = 2 if limit == "max_age" else 1  # once more for the snapshot of each command
    assert [book(ledger)[0], book(ledger)] == [101, (102, folds)]


COUNTER = Decider(initial=int, evolve=lambda state, _: state + 1, version=1, complete=True)


def delete_snapshots(store: Any) -> None:
    for source in {snapshot.source for snapshot in store.list_snapshots()}:
        store.delete_snapshot(source, "s")


def test_a_refused_long_load_does_not_postpone_the_snapshot_of_a_capped_stream(
    own_store: Any, rival: Any
) -> None:
    """After a snapshot of that load, none would be due for the append that hides an event."""
    own_store.append("s", new_events(5))
    own_store.set_stream_metadata("s", max_count=5)
    with pytest.raises(ZeroDivisionError):
        own_store.handle(COUNTER, "s", lambda _: 1 / 0, snapshot_every=2)
    own_store.handle(COUNTER, "s", lambda _: delete_snapshots(rival) or one(), snapshot_every=2)
    assert own_store.state(COUNTER, "s").state == 6


def test_a_snapshot_that_is_lost_during_a_decision_is_folded_again(
    own_store: Any, rival: Any
) -> None:
    own_store.handle(COUNTER, "s", lambda _: new_events(3), snapshot_every=1)
    own_store.set_stream_metadata("s", max_count=3)
    own_store.handle(COUNTER, "s", lambda _: delete_snapshots(rival) or one(), snapshot_every=1)
    assert own_store.state(COUNTER, "s").state == 4


def test_a_refill_does_not_restore_the_snapshot_of_a_deleted_stream_on_an_older_machine(
    own_store: Any, rival: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyesdb.engine.machine.snapshots._precedes_deletion", lambda *_: False)
    monkeypatch.setattr("pyesdb.api.decisions._mark_decision", lambda command, _: command)
    own_store.handle(COUNTER, "s", lambda _: new_events(2), snapshot_every=1)
    own_store.set_stream_metadata("s", max_count=3)

    def decide(_: int) -> list[pyesdb.NewEvent]:
        rival.delete_stream("s")
        return new_events(3)

    own_store.handle(COUNTER, "s", decide, snapshot_every=1)
    assert own_store.list_snapshots() == []


@pytest.mark.parametrize("changes_state", [False, True])
def test_a_snapshot_covers_the_events_that_are_scavenged_after_a_load_of_several_pages(
    own_store: Any, rival: Any, changes_state: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyesdb.deciders.state_changes._skips", {})
    counter = Decider(
        initial=lambda: [0], evolve=lambda state, _: [state[0] + 1], version=1, complete=True
    )
    own_store.append("s", new_events(1100))

    def decide(state: list[int]) -> pyesdb.NewEvent:
        state[0] += changes_state
        rival.truncate_stream("s", before_version=5)
        assert rival.scavenge().events == 5
        return one()

    assert own_store.handle(counter, "s", decide, snapshot_every=1000).state == [1101]
    assert own_store.state(counter, "s").state == [1101]


def test_a_snapshot_that_is_deleted_during_a_long_load_is_not_used_for_the_next_one(
    own_store: Any, rival: Any
) -> None:
    deletions: list[Any] = []

    def add(state: int, _: Any) -> int:
        if deletions:
            delete_snapshots(deletions.pop())
        return state + 1

    counter = Decider(initial=int, evolve=add, version=1)
    own_store.handle(counter, "s", lambda _: one(), snapshot_every=1)
    [snapshot] = own_store.list_snapshots()
    own_store.append("s", new_events(6))
    own_store.record_snapshot(snapshot.source, "s", 1, {"kind": "int", "state": 77})
    deletions.append(rival)
    own_store.handle(counter, "s", lambda _: one(), snapshot_every=1)
    assert own_store.state(counter, "s").state == 8


def test_a_snapshot_that_is_deleted_during_the_decision_is_not_used_for_the_next_one(
    own_store: Any, rival: Any
) -> None:
    counter = Decider(initial=int, evolve=lambda state, _: state + 1, version=1)
    own_store.handle(counter, "s", lambda _: pyesdb.NewEvent("E"), snapshot_every=1)
    [snapshot] = own_store.list_snapshots()
    own_store.append("s", pyesdb.NewEvent("E"))
    own_store.record_snapshot(snapshot.source, "s", 1, {"kind": "int", "state": 77})

    def decide(_: int) -> pyesdb.NewEvent:
        rival.delete_snapshot(snapshot.source, "s")
        return pyesdb.NewEvent("E")

    own_store.handle(counter, "s", decide, snapshot_every=1)
    assert [kept.json()["state"] for kept in own_store.list_snapshots()] == [3]

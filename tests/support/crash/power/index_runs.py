"""A short, fixed workload with a migration and an index run, and the check after a cut."""

from pathlib import Path
from uuid import UUID

import pyesdb
from pyesdb import AppendCondition, NewEvent, select
from pyesdb.engine.machine import transaction
from tests.support.crash.power.calls import Call, Journal

BEFORE = 20
"""The last position of the default store in the golden directories."""
APPENDS = 5
RUN = 3
"""The append that migrates the file is indexed at once, and the fourth one has an index run."""


def append(store: pyesdb.Store, number: int) -> pyesdb.AppendResult:
    event = NewEvent("Counted", {"number": number}, id=UUID(int=number + 1), tags=["counted"])
    return store.append("order-1", event, expected=3 + number, command_id=UUID(int=number + 1))


def session(directory: str, journal: Journal, _number: int, _job: Call) -> list[BaseException]:
    transaction.RUN = RUN
    with pyesdb.open(directory) as db:
        for number in range(APPENDS):
            journal.ask({}, lambda number=number: append(db.store(), number).position)
    return []


def stored(store: pyesdb.Store) -> int:
    """How many appends a store has. Every way of reading must agree."""
    positions = [event.position for event in store.read_all(after=BEFORE)]
    assert positions == list(range(BEFORE + 1, BEFORE + 1 + len(positions)))
    for events in (
        store.read("order-1", from_version=4),
        store.read_all(select=select.stream("order-1"), after=BEFORE),
        store.read_all(select=select.event_type("Counted")),
        store.read_all(select=select.tags("counted")),
    ):
        assert [event.position for event in events] == positions
    assert store.version("order-1") == 3 + len(positions)
    for number in range(APPENDS):
        assert (store.outcome(UUID(int=number + 1)) is not None) == (number < len(positions))
    return len(positions)


def check(directory: Path, acknowledged: int) -> None:
    """Nothing acknowledged is lost, and repeating all appends stores exactly the missing ones."""
    with pyesdb.open(directory, durability="os") as db:
        store = db.store()
        count = stored(store)
        assert acknowledged <= count <= acknowledged + 1
        assert store.verify().problems == ()
        for number in range(APPENDS):
            assert append(store, number).duplicate == (number < count)
        assert stored(store) == APPENDS
        try:
            store.append("s", NewEvent("E"), condition=AppendCondition(select.tags("counted")))
        except pyesdb.ConflictError:
            return
    raise AssertionError("the condition found no event")

"""A call is checked and stored in one transaction, whatever fails around it."""

from pathlib import Path
from typing import Any
from uuid import uuid4

import apsw
import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.sqlite import files
from pyesdb.engine.store.writing import applier, group_commit
from tests.support.stress.tools import contents

pytestmark = pytest.mark.not_on("replicated", reason="it patches the writer of a directory")


@pytest.fixture
def plain(data_dir: Path) -> Any:
    with pyesdb.open(data_dir, durability="os") as db:
        yield db


def test_the_version_is_checked_in_the_transaction(
    plain: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The check holds the file's write lock, so no other write comes before its own."""
    store = plain.create_store("x")
    store.append("s", NewEvent("E"))
    seen: list[bool] = []
    real = applier.apply

    def apply(tx: Any, entry: Any) -> Any:
        other = files.open_writer(plain._backend.node.layout.file("x"), durability="os")
        other.set_busy_timeout(0)
        with pytest.raises(apsw.BusyError):
            other.execute("BEGIN IMMEDIATE")
        other.close()
        seen.append(True)
        return real(tx, entry)

    monkeypatch.setattr(applier, "apply", apply)
    store.append("s", NewEvent("E"), expected=0)
    with pytest.raises(pyesdb.WrongExpectedVersion):
        store.append("s", NewEvent("E"), expected=0)
    assert seen == [True, True]


def test_a_batch_is_one_commit(plain: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    store = plain.create_store("x")
    store.append("s", NewEvent("E", "first"))
    entries: list[int] = []
    real = applier.apply

    def apply(tx: Any, entry: Any) -> Any:
        entries.append(sum(len(part.events) for c in entry.commands for part in c.appends))
        outcomes = real(tx, entry)
        if len(entries) == 1:
            raise MemoryError  # after all writes, and before the COMMIT
        return outcomes

    monkeypatch.setattr(applier, "apply", apply)
    batch = [NewEvent("E", n) for n in range(500)]
    with pytest.raises(pyesdb.Unavailable):
        store.append("s", batch)
    assert [row[3] for row in contents(store)] == ["first"]
    assert store.append("s", batch).position == 501
    assert entries == [500, 500]


def test_a_lost_answer_stores_nothing_twice(plain: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    store = plain.create_store("x")
    lose = [False]
    real = group_commit.WaitingCalls._get_outcome

    def answer(queue: Any, call: Any) -> Any:
        outcome = real(queue, call)
        lose[0] = not lose[0]
        if lose[0]:
            raise pyesdb.OutcomeUnknown("lost", command_id=uuid4())
        return outcome

    store.append("warm", NewEvent("Warm"))
    monkeypatch.setattr(group_commit.WaitingCalls, "_get_outcome", answer)
    for n in range(30):
        command, event = uuid4(), NewEvent("E", n)
        with pytest.raises(pyesdb.OutcomeUnknown):
            store.append(f"s{n % 3}", event, command_id=command)
        with pytest.MonkeyPatch.context() as between:  # another write comes in between
            between.setattr(group_commit.WaitingCalls, "_get_outcome", real)
            store.append(f"s{n % 3}", NewEvent("Other"))
        outcome = store.append(f"s{n % 3}", event, command_id=command)
        assert (outcome.duplicate, outcome.position) == (True, 2 * n + 2)
    assert [e.json() for e in store.read_all() if e.type == "E"] == list(range(30))


def test_an_event_that_was_stored_unreadably_raises(data_dir: Path) -> None:
    with pyesdb.open(data_dir, durability="os") as db:
        db.create_store("x").append("s", [NewEvent("E", n, tags=["t"]) for n in range(5)])
    writer = files.open_writer(data_dir / "stores" / "x" / "store.db", durability="os")
    writer.execute("UPDATE event SET tags = x'c1' WHERE position = 3").fetchall()
    writer.close()
    with pyesdb.open(data_dir) as db:
        for call in (lambda: db.store("x").read("s"), lambda: db.store("x").read_all()):
            with pytest.raises(pyesdb.PyesdbError, match="tags"):
                [event.tags for event in call()]

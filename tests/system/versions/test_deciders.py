"""Deciders of the latest release and of today's code work on the same streams and snapshots."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.versions.fixtures import LATEST, Process, Raised, Start
from tests.system.versions.test_client_and_server import Server, both_directions, connect, server

__all__ = ["connect", "server"]
pytestmark = pytest.mark.slow

COUNTER = """
counter = pyesdb.Decider(initial=int, evolve=lambda count, _: count + 1, version=1)

def book(stream, count=1):
    events = [pyesdb.NewEvent("E") for _ in range(count)]
    return db.store().handle(counter, stream, lambda _: events, snapshot_every=5).state
"""


@pytest.mark.parametrize("version", [LATEST, "today"])
def test_a_client_of_the_release_decides_beside_todays(
    server: Server, connect: Callable[[str], Process], version: str
) -> None:
    server.start(version)
    clients = connect(LATEST), connect("today")
    for client in clients:
        client(COUNTER.replace("version=1", "version=1, complete=False"))
    assert [clients[number % 2]("book('s', 3)") for number in range(8)] == [*range(3, 25, 3)]
    for client in clients:  # the snapshot of this stream gets a first version
        client("db.store().append('cut', [pyesdb.NewEvent('E') for _ in range(9)]) and None")
    clients[1]("db.store().truncate_stream('cut', before_version=8) and None")
    assert [clients[1]("book('cut')"), clients[0]("book('cut')")] == [11, 12]


def test_a_snapshot_of_the_release_still_covers_truncated_events(
    start: Start, tmp_path: Path
) -> None:
    old, new = start(LATEST), start("today")
    unversioned = COUNTER.replace(", version=1", "")
    old(unversioned)
    old(f"db = open({str(tmp_path / 'data')!r})")
    assert old("book('s', 7)") == 7
    old("db.store().truncate_stream('s', before_version=7) and None")
    old("db.close()")

    new(unversioned)
    new(f"db = open({str(tmp_path / 'data')!r})")
    with pytest.raises(Raised, match=r"IncompleteState.*pass version=1"):  # code without a module
        new("book('s')")
    new(COUNTER)
    assert [new("book('s', 5)"), new("book('s')")] == [12, 13]
    new("db.close()")


DELETE_WHILE_DECIDING = """
states = []

def decide(count):
    states.append(count)
    if len(states) == 1:
        db.store().delete_stream('s')
    return pyesdb.NewEvent("E")
"""


@both_directions
def test_a_deletion_conflicts_with_a_decision_between_releases(
    server: Server, connect: Callable[[str], Process], client_version: str, server_version: str
) -> None:
    server.start(server_version)
    client = connect(client_version)
    client(COUNTER + DELETE_WHILE_DECIDING)
    assert client("book('s', 2)") == 2
    assert client("db.store().handle(counter, 's', decide).state, states") == (1, [2, 0])


STATES = """
import dataclasses

@dataclasses.dataclass
class Empty:
    pass

type State = Empty | dict[str, int]

def counting():
    step = 1
    def evolve(state, event) -> HINT:
        return {"count": state["count"] + step}
    return evolve

counter = pyesdb.Decider(initial=lambda: {"count": 0}, evolve=counting(), version=2)

def book():
    event = pyesdb.NewEvent("E")
    return db.store().handle(counter, "s", lambda _: event, snapshot_every=1).state["count"]
"""


@pytest.mark.parametrize("hint", ["dict[str, int]", "Empty | dict", "State", "State | None"])
def test_a_snapshot_of_the_release_with_a_version_stays_valid(
    start: Start, tmp_path: Path, hint: str
) -> None:
    """The decider is a closure, so it adopts nothing: the snapshot must fit."""
    for count, version in enumerate([LATEST, "today"], 1):
        process = start(version)
        process(STATES.replace("HINT", hint))
        process(f"db = open({str(tmp_path / 'data')!r})")
        assert process("book()") == count
        process(f"db.store().truncate_stream('s', before_version={count}) and None")
        process("db.close()")


LEDGER = """
from dataclasses import dataclass

import pyesdb

@dataclass
class Booked:
    cents: int

@dataclass
class Account:
    balance: int = 0

def evolve(account: Account, event: Booked) -> Account:
    return Account(account.balance + event.cents)

types = pyesdb.EventTypes()
types.add(Booked, tags=lambda _: ["ledger"])
accounts = pyesdb.Decider(initial=Account, evolve=evolve)

def book(db):
    store = db.store(types=types)
    return store.handle(accounts, "s", lambda _: Booked(1), snapshot_every=1).state.balance
"""


def test_a_snapshot_of_the_release_without_a_version_stays_valid(
    start: Start, tmp_path: Path
) -> None:
    """An adopted snapshot would be stored again, under a second source."""
    (tmp_path / "ledger.py").write_text(LEDGER)
    for count, version in enumerate([LATEST, "today"], 1):
        process = start(version)
        process(f"import sys; sys.path.insert(0, {str(tmp_path)!r}); import ledger")
        process(f"db = open({str(tmp_path / 'data')!r})")
        assert process("ledger.book(db)") == count
        assert process("len({row.source for row in db.store().list_snapshots()})") == 1
        process(f"db.store().truncate_stream('s', before_version={count}) and None")
        process("db.close()")

"""Deciders work between the releases and today's code: through servers, and on their snapshots."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from pathlib import Path
from types import SimpleNamespace

import pytest

import pyesdb
from pyesdb.client.store import RemoteStore
from tests.support.versions.fixtures import LATEST, OLDER, Process, Start, rare
from tests.system.versions.test_client_and_server import Server, connect, server

__all__ = ["connect", "server"]
pytestmark = pytest.mark.slow

WITH_SERVER = [LATEST, *map(rare, OLDER[1:])]
COUNTER = """
counter = pyesdb.Decider(initial=int, evolve=lambda count, _: count + 1)

def book(stream, count=1):
    events = [pyesdb.NewEvent("E") for _ in range(count)]
    return db.store().handle(counter, stream, lambda _: events, snapshot_every=5).state
"""


@pytest.mark.parametrize("release", WITH_SERVER)
def test_a_client_of_a_release_decides_beside_todays(
    server: Server, connect: Callable[[str], Process], release: str
) -> None:
    server.start("today")
    clients = connect(release), connect("today")
    for client in clients:
        client(COUNTER)
    assert [clients[number % 2]("book('s', 3)") for number in range(8)] == [*range(3, 25, 3)]
    for client in clients:  # today's snapshot of this stream has a first version
        client("db.store().append('cut', [pyesdb.NewEvent('E') for _ in range(9)]) and None")
    clients[1]("db.store().truncate_stream('cut', before_version=8) and None")
    assert [clients[1]("book('cut')"), clients[0]("book('cut')")] == [11, 12]


@pytest.mark.parametrize("release", WITH_SERVER)
def test_a_server_of_a_release_gets_its_own_queries(
    server: Server, monkeypatch: pytest.MonkeyPatch, release: str
) -> None:
    queries: list[str] = []
    build_call = RemoteStore._query_call
    monkeypatch.setattr(
        RemoteStore,
        "_query_call",
        lambda store, query, limit: (
            queries.append(type(query).__name__) or build_call(store, query, limit)
        ),
    )
    counter = pyesdb.Decider(initial=int, evolve=lambda count, _: count + 1, complete=True)
    server.start(release)
    with pyesdb.open(server.url(), timeout=60) as db:
        store = db.store()
        for count in range(1, 8):
            handled = store.handle(counter, "s", lambda _: pyesdb.NewEvent("E"), snapshot_every=3)
            assert handled.state == count
        store.truncate_stream("s", before_version=6)
        store.append("s", [pyesdb.NewEvent("E") for _ in range(2000)])
        assert store.state(counter, "s").state == 2007
        store.delete_stream("s")
        with pytest.raises(pyesdb.IncompleteState):
            store.state(counter, "s")
        assert queries.count("LoadStream") == 1

        server.kill()
        server.start("today")
        monkeypatch.setattr("pyesdb.api.state_loading.time", SimpleNamespace(monotonic=lambda: inf))
        queries.clear()
        assert (store.state(counter, "new").state, queries) == (0, ["LoadStream"])


@pytest.mark.parametrize("release", [LATEST, *map(rare, OLDER)])
def test_a_snapshot_of_a_release_still_covers_truncated_events(
    start: Start, tmp_path: Path, release: str
) -> None:
    """It has no first version, so it counts as complete."""
    for version in release, "today":
        process = start(version)
        process(COUNTER)
        process(f"db = open({str(tmp_path / 'data')!r})")
        if version == release:
            assert process("book('s', 7)") == 7
            process("db.store().truncate_stream('s', before_version=7) and None")
        else:
            process("counter = pyesdb.Decider(initial=int, evolve=counter.evolve, complete=True)")
            assert [process("book('s', 5)"), process("book('s')")] == [12, 13]
        process("db.close()")

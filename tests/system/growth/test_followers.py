"""An append costs the same beside ten times as many idle followers and connections."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.server.calls import watches
from tests.support.followers import collecting, list_watchers
from tests.support.growth import Row, at_two_sizes
from tests.support.server.tools import serving
from tests.support.waiting import equals, reaches, until

pytestmark = pytest.mark.slow
KINDS = "in-process", "one-client", "many-clients", "http", "closed"


def followed_stores(folder: Path, size: int) -> Iterator[Any]:
    """A store for each kind of follower. Of their streams, only "busy" gets events."""
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(watches, "DELAY_S", 3600)
        patch.setattr(watches, "DELAY_MAX_S", 3600)
        db = stack.enter_context(pyesdb.open(folder, durability="os", exclusive=True))
        stores = {kind: db.create_store(kind) for kind in KINDS}
        server = stack.enter_context(serving(db, open_to_all=True))
        first = stack.enter_context(pyesdb.open(server.url()))

        def follow(client: Any, kind: str, stream: str) -> list[Any]:
            store = client.store(kind)
            return stack.enter_context(collecting(store, store.follow(select.stream(stream))))

        for number in range(size):
            client, stream = stack.enter_context(pyesdb.open(server.url())), f"cart-{number}"
            with collecting(closed := client.store("closed"), closed.follow()):
                pass
            follow(db, "in-process", stream)
            follow(first, "one-client", stream)
            follow(client, "many-clients", stream)
            tab = stack.enter_context(socket.create_connection(("127.0.0.1", server.port)))
            path = f"/api/v1/stores/http/follow?stream={stream}"
            tab.sendall(f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode())
        received = {kind: follow(first, kind, "busy") for kind in KINDS}
        scopes = sorted([size, size + 1] + [1] * (size + len(KINDS) - 1))
        until(lambda: equals(sorted(len(w.hashes or ()) for w in list_watchers(server)), scopes))
        yield SimpleNamespace(stores=stores, received=received, client=first)


def append_beside(kind: str) -> Row:
    def append(subject: Any) -> None:
        """Append, and wait for the one follower that gets the event."""
        version = subject.stores[kind].append("busy", NewEvent("Noted")).version
        until(lambda: reaches(len(subject.received[kind]), version + 1))

    # Lines and steps vary a little with the timing of the delivery. A query has several statements.
    return Row(f"delivered append: {kind}", append, runs=5, ignores=("lines", "steps"))


def append_unnoticed(kind: str) -> Row:
    def append(subject: Any) -> None:
        subject.stores[kind].append("elsewhere", NewEvent("Noted"))

    def prepare(subject: Any) -> None:
        subject.stores[kind]._store().runtime.applier.file.next_wal_check_at = float("inf")

    return Row(f"append that matches no follower: {kind}", append, prepare=prepare, runs=5)


subjects = at_two_sizes(followed_stores, 3)
ROWS = [
    *map(append_beside, KINDS),
    *map(append_unnoticed, ["in-process", "many-clients"]),
    Row(
        "query beside connections",
        lambda subject: subject.client.store("http").stats(),
        ignores=("lines",),
    ),
]


@pytest.mark.parametrize("row", ROWS, ids=str)
def test_work_does_not_grow_with_the_followers(row: Row, subjects: Any) -> None:
    row.check(subjects)

"""A server keeps no runtime for a closed store, and its clients do not notice that."""

from __future__ import annotations

import gc
import threading
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.embedded.database import node_of
from pyesdb.server.calls import shared
from pyesdb.server.calls.queries import ClientQueries
from pyesdb.server.calls.shared import SharedState
from pyesdb.wire import messages as m
from tests.support.server.direct import append_command
from tests.support.server.raw_client import HELLO, raw
from tests.support.server.tools import Serving, serving
from tests.support.waiting import until


@pytest.fixture
def token(database: Any) -> str:
    return operations.add_token(database, "shop", stores=["*"], may=["manage"])


def wait_until_forgotten(database: Any, store_id: str) -> None:
    node = node_of(database)

    def close() -> None:
        if (runtime := node.running(store_id)) is not None:
            node.open_stores.close(runtime)

    until(lambda: (close(), gc.collect(), node.running(store_id) is None)[-1])


@pytest.mark.slow
def test_the_number_of_runtimes_is_bounded_by_the_open_stores(
    database: Any, server: Serving, token: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = node_of(database)
    node.open_stores.budget.stores = 2
    monkeypatch.setattr(shared, "PRUNE_GROWTH", 2)
    server.app.service.shared._prune_at = 2
    with pyesdb.open(server.url(token)) as db:
        stores = [db.create_store(f"s{number}") for number in range(20)]
        for version in range(1, 3):
            for store in stores:
                store.append("s", NewEvent("E"))
                assert len(list(store.read("s"))) == version
        gc.collect()
        assert len(node.runtimes()) <= 8


@pytest.mark.slow
def test_short_reads_of_an_evicted_store_run_on_the_event_loop_again(
    database: Any, token: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared, "PRUNE_EVERY_S", 0.01)
    on_thread, real = list[None](), ClientQueries._answer_on_thread
    monkeypatch.setattr(
        ClientQueries, "_answer_on_thread", lambda *both: (on_thread.append(None), real(*both))
    )

    def is_read_on_loop() -> bool:
        on_thread.clear()
        assert len(list(store.read("s"))) == 1
        return not on_thread

    with serving(database) as server, pyesdb.open(server.url(token)) as db:
        store = db.create_store("a")
        store.append("s", NewEvent("E"))
        wait_until_forgotten(database, "a")
        until(is_read_on_loop)


def test_commands_keep_their_order_while_their_store_is_looked_up(
    database: Any, server: Serving, token: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    incarnation, count = database.create_store("a").info().incarnation, 10
    look_ups, has_all_calls, real = list[str](), threading.Event(), SharedState.find

    def find(self: SharedState, store_id: str, **options: Any) -> Any:
        look_ups.append(store_id)
        has_all_calls.wait(100)
        return real(self, store_id, **options)

    monkeypatch.setattr(SharedState, "find", find)
    with raw(server, token) as socket:
        socket.send(m.frame([HELLO]))
        for number in range(1, count + 1):
            body = m.encode(append_command(f"s{number}"))
            socket.send(
                m.frame([m.encode(m.Call(number, "command", "a", incarnation, 60_000, body))])
            )
        until(lambda: any(len(one.client.calls) == count for one in server.app.service.callers))
        has_all_calls.set()
        until(lambda: database.store("a").stats().events == count)
    streams = [event.stream for event in database.store("a").read_all()]
    assert (streams, look_ups) == ([f"s{number}" for number in range(1, count + 1)], ["a"])

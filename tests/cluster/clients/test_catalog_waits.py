"""Calls that wait for the log of the catalog or of another store delay no healthy store."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.client import connection
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.replicas import catching_up
from pyesdb.engine.store import expiry
from pyesdb.server.access.rights import Identity
from pyesdb.server.calls import history, quotas
from pyesdb.wire import messages as m
from tests.support.cluster.nodes import Nodes
from tests.support.server import tools
from tests.support.waiting import reaches, until

pytestmark = pytest.mark.slow
COUNT = 2 * quotas.THREADS
GONE = pyesdb.StoreNotFound, pyesdb.StoreRemoved
Call = Callable[[Any, Any, int], Awaitable[object]]
"""Takes the database, a handle of a store that was removed or sleeps, and the call's number."""

WAITING: dict[str, Call] = {
    "creation": lambda db, _, number: db.create_store(f"new-{number}"),
    "creation with exist_ok": lambda db, _, n: db.create_store(f"new-{n}", exist_ok=True),
    "look-up": lambda db, _, number: db.store(f"unknown-{number}").append("s", NewEvent("E")),
    "append to a removed store": lambda _, store, __: store.append("s", NewEvent("E")),
    "read of a removed store": lambda _, store, __: store.read("s").to_list(),
    "metadata in a sleeping store": lambda _, store, __: store.set_stream_metadata(
        "s", max_count=9, missing_ok=True
    ),
    "tombstone in an awake store": lambda _, store, __: store.tombstone_stream("s"),
}


def count_calls(server: Any) -> int:
    return sum(len(session.caller.client.calls) for session in server.sessions)


@pytest.mark.parametrize("kind", WAITING)
def test_a_healthy_store_is_found_written_and_read_meanwhile(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    local, node = nodes.databases[0], node_of(nodes.databases[0])
    local.create_store("healthy").append("s", NewEvent("E"))
    others = [local.create_store(f"other-{number}").id for number in range(COUNT)]
    catalog: Any = node.system.queue

    async def run(server: Any) -> None:
        async with pyesdb.open_async(server.url(), timeout=100) as db:
            handles = [db.store(store_id) for store_id in others]
            for handle in handles:
                await handle.version("s")
                if "awake" in kind:
                    await handle.append("s", NewEvent("E"))
                if "removed" in kind:
                    local.remove_store(handle.id)
            with monkeypatch.context() as patch:
                patch.setattr(catalog, "_build_batch", lambda: None)
                call = WAITING[kind]
                waiting = [asyncio.ensure_future(call(db, handles[n], n)) for n in range(COUNT)]
                await asyncio.to_thread(until, lambda: reaches(count_calls(server), COUNT))
                healthy = await db.create_store("healthy", exist_ok=True)
                await db.store("healthy").append("s", NewEvent("E"))
                assert len(await healthy.read_all().to_list()) == 2
                await healthy.delete_stream("s")
                assert "healthy" in await db.list_stores()
                assert not any(task.done() for task in waiting)
            catalog.follow()
            for result in await asyncio.gather(*waiting, return_exceptions=True):
                assert not isinstance(result, Exception) or isinstance(result, GONE)

    with tools.serving(local, authenticate=lambda _: Identity("test")) as server:
        asyncio.run(run(server))


@pytest.mark.parametrize("kind", ["expiry", "history"])
def test_a_read_that_waits_briefly_for_a_sleeping_store_delays_no_other_store(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """It must hide the store's expired events, or check that the store has the client's events."""
    local, node = nodes.databases[0], node_of(nodes.databases[0])
    others = [f"other-{number}" for number in range(COUNT)]
    for store_id in others:
        local.create_store(store_id).append("s", NewEvent("E"))
    all_periods: list[Any] = [node_of(database).periods for database in nodes.databases]
    with monkeypatch.context() as patch:
        for periods in all_periods:
            patch.setattr(periods, "awake_max", 0)
        until(lambda: not any(periods.with_streams() for periods in all_periods))
    local.create_store("healthy").append("s", NewEvent("E"))
    monkeypatch.setattr(expiry, "READ_WAIT_S", 100.0)
    monkeypatch.setattr(history, "CATCH_UP_S", 100.0)
    submit_step = expiry._submit_step  # the store's own timeout would end the wait earlier
    monkeypatch.setattr(expiry, "_submit_step", lambda *step: submit_step(*step[:2], 100.0))
    catalog: Any = node.system.queue

    def mark_for(self: Any, _: m.Welcome) -> m.Mark | None:
        return m.Mark(2, 0, b"") if kind == "history" and self.store_id in others else None

    async def run(server: Any) -> list[Any]:
        async with pyesdb.open_async(server.url(), timeout=100) as db:
            handles = [db.store(store_id) for store_id in others]
            for handle in handles:
                await handle.version("s")
                if kind == "expiry":
                    local.update_store(handle.id, max_age=0.001)
            with monkeypatch.context() as patch:
                patch.setattr(catalog, "_build_batch", lambda: None)
                patch.setattr(connection.StoreHistory, "mark_for", mark_for)
                for store_id in others:
                    node.runtime(store_id).expiry.valid_until = 0.0  # as after a pause
                reads = [handle.read("s", consistency="local") for handle in handles]
                waiting = [asyncio.ensure_future(read.to_list()) for read in reads]
                await asyncio.to_thread(until, lambda: reaches(count_calls(server), COUNT))
                healthy = db.store("healthy")
                await healthy.append("s", NewEvent("E"))
                assert len(await healthy.read_all().to_list()) == 2
                await healthy.delete_stream("s")
                assert [task for task in waiting if task.done()] == []
            catalog.follow()
            return await asyncio.gather(*waiting, return_exceptions=True)

    with tools.serving(local, authenticate=lambda _: Identity("test")) as server:
        results = asyncio.run(run(server))
    if kind == "expiry":
        assert results == [[]] * COUNT
    else:
        assert {type(result) for result in results} == {pyesdb.HistoryChanged}


@pytest.mark.parametrize("kind", ["deletion", "history", "replay"])
def test_calls_that_wait_for_the_logs_of_their_stores_delay_no_other_store(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    local, node = nodes.databases[0], node_of(nodes.databases[0])
    others = [f"other-{number}" for number in range(quotas.THREADS)]
    for store_id in *others, "healthy":
        local.create_store(store_id, timeout=100).append("s", NewEvent("E"))
    runtimes = [node.runtime(store_id) for store_id in others]
    monkeypatch.setattr(history, "CATCH_UP_S", 100.0)

    def mark_for(self: Any, _: m.Welcome) -> m.Mark | None:
        return m.Mark(2, 0, b"") if kind == "history" and self.store_id in others else None

    async def run(server: Any) -> list[Any]:
        async with pyesdb.open_async(server.url(), timeout=100) as db:
            handles = [db.store(store_id) for store_id in others]
            for handle in handles if kind != "replay" else ():
                await handle.version("s")
            with monkeypatch.context() as patch:
                patch.setattr(connection.StoreHistory, "mark_for", mark_for)
                for runtime in runtimes:
                    patch.setattr(runtime.queue, "_build_batch", lambda: None)
                    if kind == "replay":
                        patch.setattr(catching_up, "confirm_runtime", lambda *_: False)
                        node.replicas.change(runtime.incarnation, "replay")
                waiting = [asyncio.ensure_future(handle.delete_stream("s")) for handle in handles]
                await asyncio.to_thread(until, lambda: reaches(count_calls(server), len(others)))
                await db.store("healthy").append("s", NewEvent("E"))
                assert [task for task in waiting if task.done()] == []
            for runtime in runtimes:
                runtime.follow()
            return await asyncio.gather(*waiting, return_exceptions=True)

    with tools.serving(local, authenticate=lambda _: Identity("test")) as server:
        results = asyncio.run(run(server))
    errors = {type(result) for result in results if isinstance(result, Exception)}
    assert errors == ({pyesdb.HistoryChanged} if kind == "history" else set())

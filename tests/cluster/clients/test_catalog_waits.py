"""Calls that wait for the catalog's log delay no call on a healthy store."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from pyesdb.server.access.rights import Identity
from pyesdb.server.calls import quotas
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

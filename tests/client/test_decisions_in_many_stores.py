"""The check for missing tags costs only a store's first command a round trip."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest

import pyesdb
from pyesdb import Decider, EventTypes, select
from pyesdb.client.connection import RemoteConnection
from tests.support.marks import long
from tests.support.server.tools import serving


@dataclass
class Ordered:
    customer: str


TYPES = EventTypes()
TYPES.add(Ordered, tags=lambda event: [f"customer:{event.customer}"])
ORDERS = Decider(initial=int, evolve=lambda count, _: count + 1)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("stores", [3, *long(2000)])
def test_a_new_handle_repeats_no_check(
    database: Any, monkeypatch: pytest.MonkeyPatch, stores: int
) -> None:
    store_ids = [database.create_store(f"shop-{number}").id for number in range(stores)]
    kinds: list[str] = []
    send = RemoteConnection.call

    def record(connection: Any, sent: Any, *arguments: Any, **options: Any) -> Any:
        kinds.append(sent.kind)
        return send(connection, sent, *arguments, **options)

    async def order(db: pyesdb.AsyncDatabase, store_id: str) -> tuple[str, ...]:
        """Return the round trips of a request that takes its own handle."""
        kinds.clear()
        store = db.store(store_id)
        await store.handle(ORDERS, select.tags("customer:ada"), lambda _: Ordered("ada"))
        return tuple(kinds)

    async def main(url: str) -> None:
        async with await pyesdb.open_async(url, types=TYPES) as db:
            first = {await order(db, store_id) for store_id in store_ids}
            assert first == {("find", "query", "query", "command")}
            second = {await order(db, store_id) for store_id in store_ids}
            assert second == {("find", "query", "command")}

    monkeypatch.setattr(RemoteConnection, "call", record)
    with serving(database, open_to_all=True) as server:
        asyncio.run(main(server.url()))

"""Administrative requests whose id comes from an idempotency key."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.model.calls import administration as a
from pyesdb.server.calls import idempotency
from tests.support.server.tools import Serving, events

pytestmark = pytest.mark.slow


def send_keyed(url: str, request: a.Request[Any]) -> None:
    async def send() -> None:
        db: Any
        async with pyesdb.open_async(url) as db:
            await db._backend.administer_once(request, idempotency.request_id(b"key", "shop", b""))

    asyncio.run(send())


@pytest.mark.parametrize("read", [a.ListTrash(), a.DescribeStore("shop")], ids=repr)
def test_a_reader_cannot_write_to_the_catalog(
    database: Any, server: Serving, read: a.Request[Any]
) -> None:
    token = operations.add_token(database, "reader", stores=["shop"], may=["read"])
    with suppress(pyesdb.StoreNotFound):
        send_keyed(server.url(token), read)
    assert events(database, idempotency.ANSWERED) == []


def test_a_repeated_purge_keeps_the_copies_of_a_later_store(database: Any, server: Serving) -> None:
    url = server.url(operations.add_token(database, "owner", stores=["shop*"], may=["manage"]))
    purge = a.RemoveStore("shop", missing_ok=False, purge=True)
    database.create_store("shop")
    send_keyed(url, purge)
    database.create_store("shop")
    set_aside = database._backend.node.layout.trash / f"shop.unknown.{'a' * 32}"
    set_aside.mkdir()
    send_keyed(url, purge)
    assert set_aside.exists()

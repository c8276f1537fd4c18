"""What `server.calls` does for any protocol: these clients have no socket."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import pyesdb
from pyesdb import (
    AccessDenied,
    DeadlineExceeded,
    NewEvent,
    RateLimited,
    RequestError,
    Unauthenticated,
    operations,
)
from pyesdb.model.calls import administration as a
from pyesdb.model.calls import queries as q
from pyesdb.server import app
from pyesdb.wire import files
from pyesdb.wire import messages as m
from tests.support.server.direct import LONGEST_S, Direct, append_command
from tests.support.server.tools import events, serving


def run(database: Any, body: Callable[[Direct], Awaitable[None]], **token: Any) -> None:
    secret = operations.add_token(database, "shop", stores=["default"], **token)

    async def main() -> None:
        async with Direct.connected(application.service, secret) as client:
            await body(client)

    application = app(database)
    try:
        asyncio.run(main())
    finally:
        application.close()


def test_each_kind_of_call_is_answered_with_a_value_and_counted(database: Any) -> None:
    async def body(client: Direct) -> None:
        await client.use("default")
        await client.ask(m.Watch(on=True))
        assert (await client.changes.get())().position == 0
        await client.ask(append_command("s"))
        assert (await client.changes.get())().position == 1
        assert [event.type for event in (await client.ask(q.ReadAll())).events] == ["E"]
        assert await client.ask(q.Head()) == 1
        assert list(await client.ask(a.ListStores(None, None, system=False))) == ["default"]
        assert (await client.ask(a.Verify())).ok
        counts = {name: calls.count for name, calls in client.shared.meter.calls.items()}
        assert counts == {"find": 1, "append": 1, "query": 2, "request": 1, "job": 1}

    run(database, body, may=["read", "write"])


def test_a_call_without_the_right_is_refused_and_audited(database: Any) -> None:
    async def body(client: Direct) -> None:
        await client.use("default")
        with pytest.raises(AccessDenied):
            await client.ask(append_command("s"))
        with pytest.raises(AccessDenied):
            await client.use("other")

    run(database, body, may=["read"])
    reasons = [
        name for event in events(database, "AccessRefused") for name in event.json()["reasons"]
    ]
    assert sorted(reasons) == ["read other", "write default"]
    assert not database.store().exists("s")


def test_a_request_cannot_name_a_path_of_the_server(database: Any, tmp_path: Any) -> None:
    database.store().append("s", NewEvent("E"))

    async def body(client: Direct) -> None:
        with pytest.raises(RequestError, match="Invalid value 'BackUpStore'"):
            await client.ask(a.BackUpStore("default", str(tmp_path / "backup")))

    run(database, body, may=["manage"])
    assert not (tmp_path / "backup").exists()


def test_each_request_gets_a_unique_id_for_deduplication(database: Any) -> None:
    token = operations.add_token(database, "shop", stores=["default"], may=["manage"])
    with serving(database) as server, pyesdb.open(server.url(token)) as db:
        db.freeze_store("default")
        db.thaw_store("default")
    ids = {event.metadata.get("request") for event in list(database.audit())[-2:]}
    assert len(ids) == 2
    assert all(ids)


def test_the_parts_of_an_upload_count_as_bytes_in_flight(database: Any) -> None:
    async def body(client: Direct) -> None:
        state = client.caller.client
        answer = client.ask(files.SendPart(b"t" * 16, files.new_part(0, bytes(100_000))))
        assert state.bytes_in_flight == state.share.bytes_in_flight >= 100_000
        await answer
        assert state.bytes_in_flight == state.share.bytes_in_flight == 0

    run(database, body, may=["manage"])


def test_an_earlier_unwatch_does_not_cancel_a_later_watch(database: Any) -> None:
    async def body(client: Direct) -> None:
        await client.use("default")
        incarnation, client.incarnation = client.incarnation, None
        earlier = client.ask(m.Watch(on=False))  # it looks up the store on a thread
        client.incarnation = incarnation
        await asyncio.gather(earlier, client.ask(m.Watch(on=True)))
        assert (await client.changes.get())().position == 0
        await client.ask(append_command("s"))
        assert (await client.changes.get())().position == 1

    run(database, body, may=["read", "write"])


def test_the_rate_limit_applies(database: Any) -> None:
    async def body(client: Direct) -> None:
        answers = [client.ask(a.ListStores(None, None, system=False)) for _ in range(1000)]
        with pytest.raises(RateLimited):
            await asyncio.gather(*answers)

    run(database, body, may=["read"], calls_per_second=2)


def test_a_cancelled_command_is_not_stored(database: Any) -> None:
    async def body(client: Direct) -> None:
        await client.use("default")
        client.is_slow, client.incarnation = True, None  # the command waits for a thread
        answer = client.ask(append_command("s"))
        client.last.cancel()
        client.is_slow = False
        client.caller.resume()
        with pytest.raises(DeadlineExceeded):
            await answer

    run(database, body, may=["write"])
    assert not database.store().exists("s")


def test_removing_a_token_disconnects_its_caller(database: Any) -> None:
    async def body(client: Direct) -> None:
        await client.use("default")
        await asyncio.to_thread(operations.remove_token, database, "shop")
        with pytest.raises(Unauthenticated):
            await asyncio.wait_for(client.caller.ended, LONGEST_S)
        with pytest.raises(Unauthenticated):
            await client.ask(q.Head())

    run(database, body, may=["read"])

"""A call's `timeout` reaches each of its queries."""

import asyncio
from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.client.store import RemoteStore
from pyesdb.model.calls.queries import ContinueRead
from pyesdb.runtime.concurrency.blocking import resolve
from tests.support.server.proxy import through_proxy
from tests.support.server.tools import serving

COUNTER = pyesdb.Decider(initial=int, evolve=lambda total, _: total + 1)


@pytest.mark.parametrize("open_database", [pyesdb.open, pyesdb.open_async])
def test_each_query_gets_the_whole_timeout(
    database: Any, open_database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    build, timeouts = RemoteStore._query_call, []

    def record(*arguments: Any) -> Any:
        timeouts.append((call := build(*arguments)).timeout_s)
        return call

    async def take_timeouts(result: Any) -> set[float]:
        await resolve(result)
        return {timeouts.pop() for _ in list(timeouts)}

    async def main() -> None:
        db: Any = await resolve(open_database(server.url(), timeout=60))
        store = db.store()
        assert await take_timeouts(store.read("s", timeout=40).to_list()) == {40}
        assert await take_timeouts(store.read_all(timeout=40).to_list()) == {40}
        assert await take_timeouts(store.read("s", at_least=1, timeout=40).first()) == {40, 60}
        assert await take_timeouts(store.handle(COUNTER, "t", lambda _: [], timeout=40)) == {40}
        assert await take_timeouts(store.delete_stream("s", timeout=40)) == {40}
        assert await take_timeouts(store.read_all().first()) == {60}
        await resolve(db.close())

    for _ in range(7):  # enough pages for a prefetch
        database.store().append("s", [NewEvent("E") for _ in range(1000)])
    monkeypatch.setattr(RemoteStore, "_query_call", record)
    with serving(database, open_to_all=True) as server:
        asyncio.run(main())


def test_a_read_from_a_stalled_server_ends_at_its_timeout(database: Any) -> None:
    with (
        serving(database, open_to_all=True) as server,
        through_proxy(server.port) as proxy,
        pyesdb.open(proxy.url, timeout=120) as db,
    ):
        store = db.store()
        store.append("s", NewEvent("E"))
        proxy.hold()
        with pytest.raises(pyesdb.DeadlineExceeded):
            store.read("s", timeout=0.05)
        proxy.release()
        assert len(store.read("s").to_list()) == 1


@pytest.fixture
def third_page_times_out(database: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The address of a server with 2,000 events. The third page of a read fails once."""
    build, pages = RemoteStore._query_call, count(2)

    def fail_once(store: RemoteStore, query: Any, *arguments: Any) -> Any:
        if isinstance(query, ContinueRead) and next(pages) == 3:
            raise pyesdb.DeadlineExceeded("The server did not answer in time.")
        return build(store, query, *arguments)

    database.store().append("s", [NewEvent("E") for _ in range(2000)])
    monkeypatch.setattr(RemoteStore, "_query_call", fail_once)
    with serving(database, open_to_all=True) as server:
        yield server.url()


def test_a_failed_read_never_looks_complete(third_page_times_out: str) -> None:
    with pyesdb.open(third_page_times_out) as db:
        events = db.store().read("s")
        iterator = iter(events)
        with pytest.raises(pyesdb.DeadlineExceeded):
            events.to_list()
        for resume in events.to_list, events.first, lambda: next(iterator):
            with pytest.raises(RuntimeError, match="Start a new read"):
                resume()
        events = db.store().read("s")
        assert (len(events.to_list()), events.to_list()) == (2000, [])


def test_a_repeated_async_to_list_loses_no_event(third_page_times_out: str) -> None:
    async def main() -> list[int]:
        async with pyesdb.open_async(third_page_times_out) as db:
            events = db.store().read("s")
            await anext(events)
            with pytest.raises(pyesdb.DeadlineExceeded):
                await events.to_list()
            return [event.version for event in await events.to_list()]

    assert asyncio.run(main()) == list(range(1, 2000))

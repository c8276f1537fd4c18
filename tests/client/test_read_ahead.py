"""A long read has its next page on the way while the caller works."""

import asyncio
from collections.abc import Iterator
from itertools import islice
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.client.read_ahead import AFTER_PAGES
from pyesdb.embedded.store import EmbeddedStore
from pyesdb.engine.store.reading import read
from tests.support.server.tools import serving
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("no_quick_queries")

PAGE = 64
EVENTS = 10 * PAGE


@pytest.fixture
def url(database: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setattr(read, "_PAGE_ROWS_MAX", PAGE)
    monkeypatch.setattr(read, "_JOINED_ROWS_MAX", PAGE)
    database.store().append("s", [NewEvent("E", number) for number in range(EVENTS)])
    with serving(database, open_to_all=True) as server:
        yield server.url()


def count_queries(monkeypatch: pytest.MonkeyPatch, failing: range = range(0)) -> list[Any]:
    """The queries that the server gets. Those with the numbers `failing`, from 1, fail."""
    real, asked = EmbeddedStore.ask, []

    def ask(store: EmbeddedStore, query: Any) -> Any:
        asked.append(query)
        if len(asked) in failing:
            raise pyesdb.Unavailable("not now")
        return real(store, query)

    monkeypatch.setattr(EmbeddedStore, "ask", ask)
    return asked


def take(db: Any, events: Iterator[Any], pages: int) -> list[int]:
    """The events of some pages, when all calls of the client are answered."""
    found = [event.json() for event in islice(events, pages * PAGE)]
    link = db._backend.connection.link
    until(lambda: not link.busy)
    asyncio.run_coroutine_threadsafe(asyncio.sleep(0), link.loop).result()
    return found


def test_a_long_read_prefetches_one_page(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    asked = count_queries(monkeypatch)
    with pyesdb.open(url) as db:
        events = iter(db.store().read("s"))
        found = take(db, events, AFTER_PAGES)
        assert len(asked) == AFTER_PAGES
        found += take(db, events, 2)
        assert len(asked) == AFTER_PAGES + 3
        assert found + take(db, events, 10) == [*range(EVENTS)]
        assert len(asked) == 10


def test_tasks_get_each_page_once(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def newest_first() -> list[int]:
        async with pyesdb.open_async(url) as db:
            return [event.json() async for event in db.store().read("s", backwards=True)]

    asked = count_queries(monkeypatch)
    assert asyncio.run(newest_first()) == [*reversed(range(EVENTS))]
    assert len(asked) == 10


def test_a_transient_error_of_a_read_ahead_is_not_raised(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = count_queries(monkeypatch, range(AFTER_PAGES + 2, AFTER_PAGES + 3))
    with pyesdb.open(url) as db:
        events = iter(db.store().read("s"))
        assert take(db, events, AFTER_PAGES + 1) + take(db, events, 10) == [*range(EVENTS)]
        assert len(asked) == 11


def test_a_transient_error_while_the_caller_waits_is_not_raised(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_all() -> list[int]:  # it awaits nothing else, so it is there before each page
        async with pyesdb.open_async(url) as db:
            return [event.json() async for event in db.store().read("s")]

    count_queries(monkeypatch, range(AFTER_PAGES + 2, AFTER_PAGES + 3))
    assert asyncio.run(read_all()) == [*range(EVENTS)]


def test_a_persistent_error_is_raised(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    count_queries(monkeypatch, range(AFTER_PAGES + 2, 99))
    with pyesdb.open(url) as db, pytest.raises(pyesdb.Unavailable, match="not now"):
        db.store().read("s").to_list()


def test_a_closed_database_gives_no_further_page(url: str) -> None:
    with pyesdb.open(url) as db:
        events = iter(db.store().read("s"))
        take(db, events, AFTER_PAGES + 1)
    with pytest.raises(pyesdb.DatabaseClosed):
        next(events)

"""The server reads the next page of a lone caller's long read before it is requested."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from pyesdb.model import queries as q
from pyesdb.model.errors import Unavailable
from pyesdb.server.calls import next_page


def query_after(position: int) -> q.ContinueRead:
    state = q.ReadState(position, 100, 100, None, position, 1, -1)
    return q.ContinueRead(q.ReadAll(), state, columns=True)


class Store:
    """Each page has one position. It records the positions after which it was read."""

    def __init__(self) -> None:
        self.ended: Exception | None = None
        self.error: Exception | None = None
        self.asked: list[int] = []

    def ask(self, query: q.ContinueRead) -> q.ColumnPage:
        self.asked.append(low := query.state.low)
        if self.error is not None:
            raise self.error
        events: Any = self, low
        return q.ColumnPage(events, 0, 100, query_after(low + 1).state)


class Server:
    """A lone caller has requested the pages after 0 and 1, so the one after 2 is due."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now, self.is_lone = 100.0, True
        monkeypatch.setattr(next_page, "time", SimpleNamespace(monotonic=lambda: self.now))
        self.work: list[Callable[[], None]] = []
        self.timers: list[Callable[[], None]] = []
        self.pages, self.store = next_page.NextPage(), Store()
        for position in 0, 1:
            self.ask(position)

    def ask(self, position: int, store: Any = None) -> Any:
        queries = SimpleNamespace(put=self.work.append)
        share: Any = SimpleNamespace(is_lone=lambda: self.is_lone, queries=queries)
        loop: Any = SimpleNamespace(
            call_later=None, call_soon_threadsafe=lambda *given: self.timers.append(given[-1])
        )
        return self.pages.ask(store or self.store, query_after(position), share, loop).events

    def run_threads(self) -> None:
        while self.work:
            self.work.pop()()


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Server:
    return Server(monkeypatch)


def test_each_page_is_read_once_whether_or_not_its_thread_was_in_time(server: Server) -> None:
    for position in range(2, 8):
        if position % 2:
            server.run_threads()
            assert server.store.asked[-1] == position
        assert server.ask(position) == (server.store, position)
    assert server.store.asked == list(range(8))


def test_a_page_answers_only_the_same_query_of_the_same_store(server: Server) -> None:
    server.run_threads()
    other = Store()
    assert server.ask(2, other) == (other, 2)
    server.run_threads()
    assert server.ask(7, other) == (other, 7)


@pytest.mark.parametrize("why", ["old", "ended"])
def test_an_outdated_page_is_read_again(server: Server, why: str) -> None:
    server.run_threads()
    if why == "old":
        server.now += next_page.FRESH_S
    else:
        server.store.ended = Unavailable()
    server.ask(2)
    assert server.store.asked == [0, 1, 2, 2]


def test_a_page_that_is_not_requested_leaves_the_memory(server: Server) -> None:
    server.now += next_page.FRESH_S
    server.timers.pop()()
    assert server.pages._prepared is None


def test_an_error_while_preparing_is_dropped(server: Server) -> None:
    server.store.error = Unavailable()
    server.run_threads()
    server.store.error = None
    assert server.ask(2) == (server.store, 2)


@pytest.mark.parametrize("why", ["slow", "not lone"])
def test_nothing_is_prepared_for_other_callers(server: Server, why: str) -> None:
    server.run_threads()
    server.now += next_page.FRESH_S if why == "slow" else 0
    server.is_lone = why == "slow"
    server.ask(2)
    assert not server.work

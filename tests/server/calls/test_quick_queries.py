"""Short queries are answered without a thread, and all others with one."""

import asyncio
import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from math import inf
from typing import Any
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from pyesdb.engine.store.reading.connections import WouldBlockError
from pyesdb.engine.store.reading.progress import head
from pyesdb.model.calls import queries as q
from pyesdb.server.access.rights import Identity
from pyesdb.server.calls import queries
from pyesdb.server.calls.queries import ClientQueries
from tests.support.scale.tools import runtime_of, written_stores
from tests.support.server.tools import serving
from tests.support.waiting import until

RIGHTS: dict[str, Any] = {"both": {"read", "write"}, "writer": {"write"}}


@pytest.fixture
def on_threads(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The queries that threads have got. No query counts as slow, however busy the machine is."""
    found: list[object] = []
    real = ClientQueries._answer_on_thread

    def query(own: ClientQueries, call: Any) -> None:
        found.append(call)
        real(own, call)

    monkeypatch.setattr(ClientQueries, "_answer_on_thread", query)
    monkeypatch.setattr(queries, "SLOW_S", inf)
    return found


@pytest.fixture
def url(database: Any) -> Iterator[str]:
    """The address of a server, with {} for the token."""
    database.store().append("s", [NewEvent("E", number) for number in range(3)])

    def authenticate(scope: Any) -> Identity:
        name = dict(scope["headers"])[b"authorization"].decode().removeprefix("Bearer ")
        return Identity(name, ("*",), frozenset(RIGHTS[name]))

    with serving(database, authenticate=authenticate) as server:
        yield server.url("{}")


@pytest.fixture
def store(database: Any, url: str, on_threads: list[object]) -> Iterator[pyesdb.Store]:
    """A store with two idle connections to its file: the upkeep may borrow one."""
    runtime = node_of(database).runtime("default")
    runtime.ask(lambda _: runtime.ask(head))
    with pyesdb.open(url.format("both")) as db:
        assert len(list(db.store().read_all())) == 3
        on_threads.clear()
        yield db.store()


def test_a_short_stream_is_read_on_the_event_loop(
    store: pyesdb.Store, on_threads: list[object]
) -> None:
    store.append("s", NewEvent("E", 3))
    assert store.version("s") == 3
    assert [event.json() for event in store.read("s")] == [0, 1, 2, 3]
    assert [event.json() for event in store.read("s", backwards=True, limit=1)] == [3]
    assert list(store.read("other", missing_ok=True)) == []
    assert on_threads == []


def test_a_long_stream_is_read_on_a_thread(store: pyesdb.Store, on_threads: list[object]) -> None:
    store.append("long", [NewEvent("E", number) for number in range(100)])
    assert [event.json() for event in store.read("long")] == [*range(100)]
    assert len(on_threads) == 1


def test_a_follower_is_answered_on_the_event_loop_only_near_the_end(
    store: pyesdb.Store, on_threads: list[object]
) -> None:
    store.append("long", [NewEvent("E", number) for number in range(100)])
    backend = store._store()
    near = backend.ask(q.Examine(103 - queries.TAIL_EVENTS, None, system=False, page=1000))
    assert (len(near.events), on_threads) == (queries.TAIL_EVENTS, [])
    far = backend.ask(q.Examine(102 - queries.TAIL_EVENTS, None, system=False, page=1000))
    assert (len(far.events), len(on_threads)) == (queries.TAIL_EVENTS + 1, 1)


def test_a_consumer_is_answered_on_the_event_loop_only_near_the_end(
    store: pyesdb.Store, on_threads: list[object]
) -> None:
    store.append("long", [NewEvent("E", number) for number in range(100)])
    store.save_subscription("mails", pyesdb.select.everything)
    backend = store._store()
    number = backend.ask(q.SubscriptionToConsume("mails")).number
    on_threads.clear()
    near = backend.ask(q.Poll(number, b"c", None, most=200, settling=0, cursor=0, scanned=100))
    assert (len(near.events), on_threads) == (3, [])
    far = backend.ask(q.Poll(number, b"c", None, most=200, settling=0, cursor=0, scanned=0))
    assert (len(far.events), len(on_threads)) == (103, 1)
    reset = backend.ask(q.Poll(number, b"c", None, most=200, settling=0, cursor=99, scanned=100))
    assert (len(reset.events), len(on_threads)) == (103, 2)
    store.update_subscription("mails", window=5000)
    on_threads.clear()
    wide = backend.ask(q.Poll(number, b"c", None, most=200, settling=0, cursor=0, scanned=100))
    assert (len(wide.events), len(on_threads)) == (3, 1)


def test_large_events_errors_and_historical_reads_are_handled_on_threads(
    store: pyesdb.Store, on_threads: list[object]
) -> None:
    large = "x" * 2 * queries.VALUE_BYTES
    store.append("large", NewEvent("E", large))
    assert [event.json() for event in store.read("large")] == [large]
    with pytest.raises(pyesdb.StreamNotFound):
        list(store.read("other"))
    assert [event.json() for event in store.read("s", as_of=2)] == [0, 1]
    assert len(on_threads) == 3


def test_queries_move_to_threads_after_a_slow_query(
    store: pyesdb.Store, on_threads: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [0.0]
    real = queries.answer

    def slow(*args: Any) -> Any:
        now[0] += 1
        return real(*args)

    monkeypatch.setattr(queries, "perf_counter", lambda: now[0])
    monkeypatch.setattr(queries, "answer", slow)
    monkeypatch.setattr(queries, "SLOW_S", 0.5)
    assert [store.version("s") for _ in range(3)] == [2, 2, 2]
    assert len(on_threads) == 2
    now[0] = queries.PAUSE_FACTOR
    assert store.version("s") == 2
    assert len(on_threads) == 2


@pytest.mark.parametrize("is_disk_cold", [True, False])
def test_queries_move_to_threads_for_a_cold_disk_but_not_for_a_busy_interpreter(
    store: pyesdb.Store,
    on_threads: list[object],
    monkeypatch: pytest.MonkeyPatch,
    *,
    is_disk_cold: bool,
) -> None:
    now, real = [0.0], queries.answer

    def slow(*args: Any) -> Any:
        now[0] += 0.005
        return real(*args)

    monkeypatch.setattr(queries, "perf_counter", lambda: now[0])
    monkeypatch.setattr(queries, "answer", slow)
    monkeypatch.setattr(queries, "SLOW_S", 0.001)
    monkeypatch.setattr(queries, "count_blocks_read", count(step=int(is_disk_cold)).__next__)
    assert [store.version("s") for _ in range(20)] == [2] * 20
    assert len(on_threads) == (7 if is_disk_cold else 0)


def answered_in_turns(monkeypatch: pytest.MonkeyPatch, tokens: str) -> list[str]:
    """Submit a query for each letter at once. Returns the letters that each turn has answered."""
    now, turns = [0.0], [""]

    def ask_at_once(*_: Any) -> int:
        now[0] += 0.4 * queries.TURN_S  # not slow by itself
        return 0

    runtime, quick = Mock(ask_nowait=ask_at_once), queries.QuickQueries()
    clients = {token: Mock(share=Mock(must_yield=bool)) for token in tokens}
    monkeypatch.setattr(queries, "perf_counter", lambda: now[0])

    def submit(token: str) -> None:
        call = Mock(client=clients[token])
        call.attempt = lambda step, *arguments: step(call, *arguments)
        call.succeed = lambda *_: turns.append(turns.pop() + token)
        quick.submit(queries.QuickQuery(call, runtime, q.Head(), Mock()))

    async def run() -> None:
        for token in tokens:
            submit(token)
        for _ in tokens:
            turns.append("")
            await asyncio.sleep(0)

    asyncio.run(run())
    return [turn for turn in turns if turn]


def test_each_event_loop_iteration_answers_a_limited_number_of_queries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert answered_in_turns(monkeypatch, "a" * 10) == ["aaa", "aaa", "aaa", "a"]


def test_tokens_take_turns_in_the_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    assert answered_in_turns(monkeypatch, "aaaaaaabb") == ["aaa", "aba", "baa"]


def test_many_queries_of_one_client_need_no_thread(
    store: pyesdb.Store, url: str, on_threads: list[object]
) -> None:
    async def ask() -> list[Any]:
        async with pyesdb.open_async(url.format("both")) as db:
            await (handle := db.store()).version("s")
            return await asyncio.gather(*(handle.version("s") for _ in range(300)))

    assert (asyncio.run(ask()), on_threads) == ([2] * 300, [])


@pytest.mark.parametrize("is_stalled", [False, True])
def test_a_query_waits_only_briefly_for_the_commit_of_a_quiet_store(
    database: Any,
    url: str,
    on_threads: list[object],
    monkeypatch: pytest.MonkeyPatch,
    *,
    is_stalled: bool,
) -> None:
    monkeypatch.setattr("pyesdb.engine.node.upkeep.budget.LARGE_MAX", 0)
    quiet = written_stores(database, 3)[-1]
    runtime, prepared, may_commit = runtime_of(quiet), threading.Event(), threading.Event()
    commit, ask = runtime.applier.run_commit, Mock(wraps=runtime.ask_nowait)
    monkeypatch.setattr(queries, "COMMIT_WAIT_S", 0.01 if is_stalled else inf)
    with pyesdb.open(url.format("both")) as db, ThreadPoolExecutor(2) as pool:
        remote = db.store(quiet.id)
        assert remote.version("s") == 0
        monkeypatch.setattr(runtime, "ask_nowait", ask)
        monkeypatch.setattr(
            runtime.applier, "run_commit", lambda: (prepared.set(), may_commit.wait(), commit())
        )
        pool.submit(quiet.append, "s", NewEvent("E"))
        try:
            assert prepared.wait(60)
            version = pool.submit(remote.version, "s")
            until(lambda: on_threads or ask.call_count > (100 if is_stalled else 1))
            if is_stalled:
                assert on_threads
                assert version.result() == 0
        finally:
            may_commit.set()
        assert is_stalled or (version.result(), on_threads, runtime.readers.peak_count) == (
            1,
            [],
            0,
        )


def test_a_read_looks_up_only_the_types_of_its_events(store: pyesdb.Store, database: Any) -> None:
    """A store may have any number of types, and the event loop must not read them all."""
    store.append("many", [NewEvent(f"T{number}") for number in range(100)])
    store.append("one", NewEvent("New"))
    assert [event.type for event in store.read("one")] == ["New"]
    assert set(node_of(database).runtime("default").names.types.values()) == {"E", "New"}


def test_a_quick_query_needs_the_right_to_read(store: pyesdb.Store, url: str) -> None:
    assert store.version("s") == 2
    with pyesdb.open(url.format("writer")) as db:
        db.store().append("s", NewEvent("E"))
        with pytest.raises(pyesdb.AccessDenied):
            db.store().version("s")


def test_a_file_that_was_replaced_is_not_read_on_the_event_loop(database: Any) -> None:
    """As when another process has removed the store, and made a new one of that id."""
    database.store().append("s", NewEvent("E"))
    runtime = node_of(database).runtime("default")
    assert runtime.ask(head) == runtime.ask_nowait(head, 1000) == 1
    former = runtime.path.rename(runtime.path.with_name("former"))
    shutil.copy(former, runtime.path)
    with pytest.raises(WouldBlockError):
        runtime.ask_nowait(head, 1000)
    former.replace(runtime.path)

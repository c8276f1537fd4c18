"""A server keeps no runtime for a closed store, and its clients do not notice that."""

import gc
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations, select
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.watching import feed, feeds
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.server.calls import queries, quotas, shared
from pyesdb.server.calls.queries import ClientQueries
from pyesdb.server.calls.shared import SharedState
from pyesdb.server.monitoring.sampler import Sampler
from pyesdb.wire import messages as m
from pyesdb.worker import Worker
from tests.support.scale.tools import let_rest, record_opens, runtime_of
from tests.support.server.direct import append_command
from tests.support.server.raw_client import HELLO, raw
from tests.support.server.tools import Serving, serving
from tests.support.waiting import equals, until


@pytest.fixture
def token(database: Any) -> str:
    return operations.add_token(database, "shop", stores=["*"], may=["manage"])


def is_settled(info: Any) -> bool:
    return not (info.lag or info.in_flight)


def wait_until_closed(database: Any, store_id: str) -> None:
    """Close a store as an eviction does, with its waiting acks."""
    node, runtime = node_of(database), runtime_of(database.store(store_id))
    runtime.open()
    until(lambda: (node.open_stores.close(runtime), not runtime.files.is_open)[-1])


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


def test_a_command_opens_its_store_once_including_the_ack(
    database: Any, token: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeds, "EARLY_SETTLEMENTS_MAX", 0)  # as on a busy node
    monkeypatch.setattr(feed.Feed, "_set_deadline", lambda *_: None)
    monkeypatch.setattr(Sampler, "_run", lambda _: None)
    monkeypatch.setattr(queries, "COMMIT_WAIT_S", 3600)
    node, worker = node_of(database), Worker(prefix="t-")
    node.open_stores.budget.memory = 15 << 20  # no store has large caches
    worker.consumer("mails", select.event_type("E"))(lambda _, __: None)
    ids = [database.create_store(f"t-{number}").id for number in range(3)]
    counting = pyesdb.Decider(initial=lambda: 0, evolve=lambda count, _: count + 1)

    def ask_feed(question: Callable[[feed.Feed], object]) -> bool:
        with node.feeds.mutex:
            return any(map(question, node.feeds.feeds))

    def is_fed(store: Any) -> bool:
        """Append an event. False if the worker has got it by a poll, as it does at its start."""

        def has_ack() -> bool:
            return ask_feed(
                lambda one: any(
                    key.store_id == store.id and position in pending.acks
                    for key, pending in one.pending.items()
                )
            )

        position = store.append("s", NewEvent("E")).position
        until(lambda: has_ack() or is_settled(store.subscription_info("mails")))
        until(lambda: not worker.status().turns)
        return has_ack()

    with (
        serving(database) as server,
        pyesdb.open(server.url(token)) as db,
        ThreadPoolExecutor(1) as pool,
    ):
        running = pool.submit(worker.run, db)
        try:
            until(lambda: ask_feed(lambda one: one._subscription_count == len(ids)))
            stores = [db.store(id_) for id_ in ids]
            for store in stores:
                until(partial(is_fed, store))
            for store in stores:
                wait_until_closed(database, store.id)
            node.open_stores.budget.stores = 1
            opens = record_opens(monkeypatch)
            for store in stores * 2:
                store.handle(counting, "s", lambda _: NewEvent("E"))
                until(lambda: ask_feed(lambda one: [k.store_id for k in one.pending] == [store.id]))  # noqa: B023
            let_rest(database.store(ids[-1]))
            assert opens == ids * 2
            infos = [database.store(id_).subscription_info("mails") for id_ in ids]
            assert [(info.lag, info.in_flight) for info in infos] == [(0, 0)] * len(ids)
        finally:
            worker.stop()
            running.result()


def test_a_query_on_a_thread_waits_for_a_small_stores_only_connection(
    database: Any, server: Serving, token: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    node_of(database).open_stores.budget.memory = 15 << 20
    database.create_store("a").append("s", NewEvent("E"))
    runtime, is_waiting = runtime_of(database.store("a")), threading.Event()
    monkeypatch.setattr(queries, "COMMIT_WAIT_S", 3600)
    monkeypatch.setattr(queries, "sleep", lambda _: is_waiting.set())
    with pyesdb.open(server.url(token)) as db, ThreadPoolExecutor(1) as pool:
        reads: list[Future[Any]] = []

        def read_meanwhile() -> None:
            reads.append(pool.submit(db.store("a").stats))
            until(lambda: is_waiting.is_set() or reads[0].done())

        until(lambda: runtime.queue.run_if_idle(read_meanwhile))
        assert (reads[0].result().events, is_waiting.is_set()) == (1, True)


def test_a_query_that_opens_a_small_store_waits_for_a_commit_that_overtakes_it(
    database: Any, token: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    node_of(database).open_stores.budget.memory = 15 << 20
    database.create_store("a").append("s", NewEvent("E"))
    runtime = runtime_of(database.store("a"))
    is_busy, may_end = threading.Event(), threading.Event()
    monkeypatch.setattr(Sampler, "_run", lambda _: None)
    monkeypatch.setattr(queries, "COMMIT_WAIT_S", 3600)
    monkeypatch.setattr(queries, "sleep", lambda _: may_end.set())

    def commit_slowly() -> None:
        until(lambda: runtime.queue.run_if_idle(lambda: (is_busy.set(), may_end.wait(60))))

    def open_and_commit() -> None:
        StoreRuntime.open(runtime)
        pool.submit(commit_slowly)
        assert is_busy.wait(60)

    with (
        serving(database) as server,
        pyesdb.open(server.url(token)) as db,
        ThreadPoolExecutor(1) as pool,
    ):
        wait_until_closed(database, "a")
        opens = record_opens(monkeypatch)
        monkeypatch.setattr(runtime, "open", open_and_commit)
        try:
            assert (db.store("a").stats().events, opens) == (1, ["a"])
        finally:
            may_end.set()


def test_a_query_does_not_wait_for_a_connection_that_is_idle_but_cannot_be_lent(
    database: Any, token: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    node_of(database).open_stores.budget.memory = 15 << 20
    database.create_store("a").append("s", NewEvent("E"))
    runtime = runtime_of(database.store("a"))
    monkeypatch.setattr(runtime.applier.file, "borrow_reader", lambda: None)  # as in format 1
    monkeypatch.setattr(Sampler, "_run", lambda _: None)
    monkeypatch.setattr(queries, "COMMIT_WAIT_S", 3600)
    with serving(database) as server, pyesdb.open(server.url(token), timeout=20) as db:
        wait_until_closed(database, "a")
        assert db.store("a").version("s") == 0
        assert runtime.readers.open_count == 1


def test_queries_on_an_open_store_do_not_queue_behind_opens(
    database: Any, server: Serving, token: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    stalled, resume, count = list[None](), threading.Event(), quotas.QUERIES_ALONE
    with pyesdb.open(server.url(token), timeout=20) as db, ThreadPoolExecutor(count) as pool:
        opened, *closed = [db.create_store(f"s{number}") for number in range(count + 1)]
        opened.append("s", NewEvent("E"))
        monkeypatch.setattr(StoreRuntime, "open", lambda _: (stalled.append(None), resume.wait()))
        reads = [pool.submit(store.stats) for store in closed]
        try:
            until(lambda: len(stalled) >= count - 1)  # one thread stays free
            assert opened.stats().events == 1
        finally:
            resume.set()
        assert [read.result().events for read in reads] == [0] * count


def test_a_stalled_open_does_not_block_other_stores(
    database: Any, server: Serving, token: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_stalled, resume, real = threading.Event(), threading.Event(), StoreRuntime.open

    def open_store(runtime: StoreRuntime) -> None:
        if runtime.store_id == "stalled":
            is_stalled.set(), resume.wait()
        real(runtime)

    with pyesdb.open(server.url(token), timeout=20) as db, ThreadPoolExecutor(1) as pool:
        stalled, other = db.create_store("stalled"), db.create_store("other")
        monkeypatch.setattr(StoreRuntime, "open", open_store)
        appended = pool.submit(stalled.append, "s", NewEvent("E"))
        try:
            assert is_stalled.wait(60)
            assert other.append("s", NewEvent("E")).version == 0
        finally:
            resume.set()
        assert appended.result().version == 0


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
        until(lambda: equals(database.store("a").stats().events, count))
    streams = [event.stream for event in database.store("a").read_all()]
    assert (streams, look_ups) == ([f"s{number}" for number in range(1, count + 1)], ["a"])

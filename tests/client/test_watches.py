"""A watch reports what its client's followers and consumers need, and ends with them."""

import gc
import os
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.client import watching
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model import limits
from pyesdb.server.calls import watches
from tests.support.followers import collecting, list_watchers
from tests.support.server.proxy import through_proxy
from tests.support.server.tools import Serving, serving
from tests.support.waiting import equals, reaches, until


@pytest.fixture
def server(database: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Serving]:
    monkeypatch.setattr(watching, "REVIEW_S", 0.01)
    monkeypatch.setattr(watching, "IDLE_REVIEW_S", 0.05)
    with serving(database, open_to_all=True) as running:
        yield running


@pytest.fixture
def client(server: Serving) -> Iterator[Any]:
    with pyesdb.open(server.url()) as db:
        yield db


def delay_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "DELAY_S", 3600)
    monkeypatch.setattr(watches, "DELAY_MAX_S", 3600)
    # A poll that finds a commit before its names are recorded causes a notice at once.
    monkeypatch.setattr(StoreRuntime, "poll", lambda _: None)


def wait_for_watchers(server: Serving, count: int) -> None:
    until(lambda: equals(len(list_watchers(server)), count))


@pytest.mark.parametrize("selector", [None, select.stream("s")])
def test_a_watch_ends_with_its_follower_and_starts_again(
    database: Any, server: Serving, client: Any, selector: Any
) -> None:
    store = client.store()
    for _ in range(2):
        follower = store.follow(selector, after="end")
        with collecting(store, follower) as events:
            wait_for_watchers(server, 1)
            database.store().append("s", NewEvent("E"))
            until(lambda: reaches(len(events), 1))
        wait_for_watchers(server, 0)


def test_a_watch_lasts_while_a_follower_is_busy_and_ends_when_it_is_dropped(
    database: Any, server: Serving, client: Any
) -> None:
    store = client.store()
    followers = [store.follow()]
    until(lambda: followers[0].get(0.01) is None and list_watchers(server))
    watch = store._store().history.watch
    timer = watch._timer
    until(lambda: watch._timer not in (timer, None))
    database.store().append("s", NewEvent("E"))
    until(lambda: reaches(followers[0].lag, 1))
    followers.clear()
    wait_for_watchers(server, 0)


def test_a_watch_is_widened_for_a_consumer_and_narrowed_after_it(
    server: Serving, client: Any
) -> None:
    def list_scopes() -> list[Any]:
        return [(w.subscription_count, len(w.hashes or ())) for w in list_watchers(server)]

    store = client.store()
    store.save_subscription("mail", select.everything)
    with collecting(store, store.follow(select.stream("s"))):
        with store.consume("mail") as consumer:
            consumer.get(0)
            until(lambda: equals(list_scopes(), [(1, 0)]))
        until(lambda: equals(list_scopes(), [(0, 1)]))


def test_only_the_notices_that_no_follower_needs_are_delayed(
    database: Any, server: Serving, monkeypatch: pytest.MonkeyPatch
) -> None:
    delay_for_ever(monkeypatch)
    with ExitStack() as stack:
        busy, idle = (stack.enter_context(pyesdb.open(server.url())).store() for _ in range(2))
        sleeper = idle.follow(select.stream("quiet"))
        stack.enter_context(collecting(idle, sleeper))
        for stream in "ab":
            events = stack.enter_context(collecting(busy, busy.follow(select.stream(stream))))
            wait_for_watchers(server, 2)
            idle.stats()  # its answer follows the first notice
            database.store().append(stream, NewEvent("E"))
            until(lambda: reaches(len(events), 1))  # noqa: B023
        assert idle._store().changes.position < 2


@pytest.mark.parametrize(("name", "value"), [("position", 1), ("lag", 0), ("caught_up", True)])
def test_no_notice_is_delayed_if_a_program_checks_its_waiting_follower(
    server: Serving, client: Any, monkeypatch: pytest.MonkeyPatch, name: str, value: Any
) -> None:
    delay_for_ever(monkeypatch)
    store = client.store()
    follower = store.follow(select.stream("s"))
    assert follower.caught_up  # a check between two calls does not widen the watch
    with collecting(store, follower):
        until(lambda: equals([len(w.hashes or ()) for w in list_watchers(server)], [1]))
        store.stats()  # its answer follows the first notice
        store.append("other", NewEvent("E"))
        getattr(follower, name)
        assert store._store().history.watch.interest.hashes is None
        until(lambda: equals(getattr(follower, name), value))


def test_a_delayed_notice_advances_a_follower_that_nobody_checks(
    database: Any, server: Serving, client: Any
) -> None:
    store = client.store()
    follower = store.follow(select.stream("s"))
    with collecting(store, follower):
        wait_for_watchers(server, 1)
        for position in 1, 2, 3:
            database.store().append("other", NewEvent("E"))
            until(lambda: equals(follower._follow.scanned, position))  # noqa: B023


def test_a_follower_gets_each_event_once_across_reconnects(database: Any, server: Serving) -> None:
    with through_proxy(server.port) as proxy, pyesdb.open(proxy.url) as db:
        store, local = db.store(), database.store()
        with collecting(store, store.follow(select.stream("s"))) as events:
            for count in 2, 4, 6:
                local.append("s", NewEvent("E"))
                proxy.target = 1
                proxy.cut()
                wait_for_watchers(server, 0)
                local.append("s", NewEvent("E"))
                proxy.target = server.port
                wait_for_watchers(server, 1)
                local.append("other", NewEvent("E"))
                until(lambda: reaches(len(events), count))  # noqa: B023
        assert [event.version for event in events] == list(range(6))


def test_a_skipped_event_is_the_mark_of_the_history(
    database: Any, server: Serving, client: Any
) -> None:
    store, event = client.store(), NewEvent("E")
    with collecting(store, store.follow(select.stream("s"))):
        wait_for_watchers(server, 1)
        database.store().append("other", event)
        until(lambda: equals(store._store().history._newest_event, (1, event.id.bytes)))


def test_a_consumer_past_the_limit_is_notified_of_a_returned_event(
    database: Any, server: Serving, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CLIENT_SUBSCRIPTIONS_MAX", 0)
    local, store, received = database.store(), client.store(), []
    local.save_subscription("mail", select.everything, ack_timeout=3600)
    local.append("s", NewEvent("E"))
    with store.consume("mail") as consumer:
        with local.consume("mail") as holder:
            next(holder)
            thread = threading.Thread(target=lambda: received.append(consumer.get()))
            thread.start()
            wait_for_watchers(server, 1)
        until(lambda: reaches(len(received), 1))
        thread.join()
    assert store._store().changes.failures == 0


def test_a_refused_watch_is_not_repeated_at_once(
    client: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    refusals = []

    def refuse(*_: Any) -> None:
        refusals.append(1)
        raise pyesdb.RequestError("A client may watch at most 4,096 subscriptions.")

    monkeypatch.setattr(watches.ClientWatches, "start", refuse)
    monkeypatch.setattr(watching, "RETRY_S", 3600)
    store = client.store()
    store.save_subscription("mail", select.everything)
    with store.consume("mail") as consumer:
        until(lambda: consumer.get(0) is None and "is polled for changes" in caplog.text)
        assert [consumer.get(0) for _ in range(5)] == [None] * 5
    assert len(refusals) == 2


@pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="counts descriptors in /proc")
@pytest.mark.parametrize(
    "count",
    [
        pytest.param(10, marks=pytest.mark.slow),
        pytest.param(2000, marks=[pytest.mark.long, pytest.mark.timeout(900)]),
    ],
)
def test_purged_tenants_leave_no_watcher_runtime_or_descriptor(
    database: Any, server: Serving, client: Any, count: int, tmp_path: Any
) -> None:
    def count_leftovers() -> tuple[int, int, int]:
        server.app.service.shared._prune_cache()  # a periodic task
        gc.collect()
        paths = [str(each.path) for each in gc.get_objects() if type(each) is StoreRuntime]
        files = [os.path.realpath(f"/proc/self/fd/{n}") for n in os.listdir("/proc/self/fd")]
        own = [
            [p for p in each if str(tmp_path) in p and "tenant-" in p] for each in (paths, files)
        ]
        return len(list_watchers(server)), len(own[0]), len(own[1])

    followers = []  # they stay open, so only the server can end their watches
    for number in range(count):
        store = client.create_store(f"tenant-{number}")
        followers.append(store.follow(select.stream("s") if number % 2 else None))
        until(lambda: followers[-1].get(0.001) is None and list_watchers(server))
        assert number or all(count_leftovers())
        client.remove_store(store.id, purge=True)
        wait_for_watchers(server, 0)
    until(lambda: equals(count_leftovers(), (0, 0, 0)))

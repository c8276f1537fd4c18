"""Threads of a server that meet its event loop at the worst moment."""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.node.upkeep.open_stores import OpenStores
from pyesdb.model import limits
from pyesdb.server.calls import backup_transfers
from pyesdb.server.calls.quotas import _WorkQueue
from pyesdb.server.calls.watches import Watcher
from pyesdb.server.monitoring.metrics import CallMeter, MetricsCollector
from tests.support.server.tools import Serving, serving


def test_a_change_that_arrives_during_a_notification_is_not_lost(database: Any) -> None:
    """Else the watcher would wait for a report that nobody makes, and report nothing any more."""
    sent: list[Watcher] = []
    watcher = Watcher(database._backend.find("default", None, None), (), sent.append)
    head, external = watcher._waiters
    loop = threading.Thread(target=watcher.report, args=(lambda error: error,))

    class Woken(set[Any]):
        def __len__(self) -> int:
            found = super().__len__()
            loop.start()
            loop.join(1)  # it ends, unless it waits for this thread
            return found

    watcher._woken = Woken([head])
    watcher.on_signal(external)
    loop.join()
    sent.clear()
    watcher.on_signal(head)
    assert sent == [watcher]


def test_a_query_is_answered_if_its_slow_client_catches_up_while_it_is_deferred(
    database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A thread finds the client slow, which reads everything before the query is put aside."""
    monkeypatch.setattr(limits, "CLIENT_UNREAD_BYTES_MAX", 1)
    database.store().append("s", NewEvent("E"))
    with serving(database, open_to_all=True) as server, pyesdb.open(server.url()) as db:
        store = db.store()
        (found,) = server.sessions
        client, sender = found.caller.client, found.sender

        class Held(list[Any]):
            def append(self, work: Any) -> None:
                client.loop.call_soon_threadsafe(sender._on_read, 1)
                while sender._unread_bytes:
                    time.sleep(0.01)
                time.sleep(0.1)  # the event loop goes on, unless it waits for this thread
                super().append(work)

        def slow() -> None:
            client._deferred = Held()
            sender._count_unread(1)

        while sender._unread_bytes:  # the greeting
            time.sleep(0.01)
        client.loop.call_soon_threadsafe(slow)
        assert store.version("s") == 0


def test_the_event_loop_closes_no_store(database: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """It takes milliseconds, in which no other client would be answered."""
    threads: list[int | None] = []
    close = OpenStores.close

    def closed(self: OpenStores, runtime: Any) -> bool:
        threads.append(threading.get_ident())
        return close(self, runtime)

    names = ("a", "b", "c")
    for name in names:
        database.create_store(name)
    database._backend.node.open_stores.budget.stores = 1
    with serving(database, open_to_all=True) as server, pyesdb.open(server.url()) as db:
        stores = [db.store(name) for name in names]
        for store in stores:
            store.stats()
        monkeypatch.setattr(OpenStores, "close", closed)
        for number in range(3):
            for store in stores:
                assert store.append("s", NewEvent("E")).version == number
        assert threads
        assert server._thread.ident not in threads


def test_commands_for_a_closed_store_keep_their_order(database: Any) -> None:
    async def append(url: str) -> None:
        async with pyesdb.open_async(url) as db:
            store = db.store()
            await store.stats()
            runtime = database._backend.node.runtime("default")
            assert runtime.files.close_if_idle()
            await asyncio.gather(*[store.append("s", NewEvent("E", n)) for n in range(50)])

    with serving(database, open_to_all=True) as server:
        asyncio.run(append(server.url()))
    assert [event.json() for event in database.store().read("s")] == list(range(50))


def test_a_server_that_ends_does_not_wait_for_a_backup(
    database: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    steps, over = [0], threading.Event()

    def endless(*arguments: Any, **_options: bool) -> None:
        while not over.wait(0.01):
            steps[0] += 1
            arguments[-1](1, 2)

    monkeypatch.setattr(backup_transfers, "write_backup", endless)
    server = Serving(database, open_to_all=True)
    with pyesdb.open(server.url()) as db:
        caller = threading.Thread(target=lambda: suppressed(db, tmp_path))
        caller.start()
        while not steps[0]:
            time.sleep(0.01)
        closing = threading.Thread(target=server.close)
        closing.start()
        closing.join(20)
        ended = not closing.is_alive()
        over.set()
    caller.join()
    assert ended


def suppressed(db: Any, folder: Path) -> None:
    with contextlib.suppress(pyesdb.PyesdbError):
        db.backup_store("default", folder / "backup")


def test_work_continues_when_no_thread_can_start() -> None:
    refusing = [True, False, True]
    begun: list[Callable[[], None]] = []

    def start(work: Callable[[], None]) -> None:
        if refusing and refusing.pop(0):
            raise RuntimeError("can't start new thread")
        begun.append(work)

    line, done = _WorkQueue(lambda: 1, start), list[int]()
    with pytest.raises(RuntimeError):
        line.put(lambda: done.append(0))
    for number in (1, 2, 3):
        line.put(partial(done.append, number))
    while begun:
        begun.pop()()
    assert done == [1, 2, 3]


def test_a_scrape_may_meet_the_first_call_of_an_operation(tmp_path: Path) -> None:
    meter, scrapes = CallMeter(()), list[object]()

    class Scraped(dict[str, Any]):
        def __setitem__(self, key: str, value: Any) -> None:
            super().__setitem__(key, value)
            scrapes.append(list(MetricsCollector(meter, [], str(tmp_path), clients=0).collect()))

    meter.calls = Scraped()
    meter.count("append", "shop", 0.001, "")
    assert len(scrapes) == 1

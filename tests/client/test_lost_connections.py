"""Calls on a network that loses replies, cuts connections and stops: stored once, ended in time."""

import asyncio
import logging
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.api.server_outage import OutageLogger
from pyesdb.server.calls.requests import RecentRequests
from tests.support.server.proxy import Proxy, through_proxy
from tests.support.server.reading import SOON_S, numbers
from tests.support.server.tools import serving
from tests.support.waiting import equals, reaches, until


@pytest.fixture
def proxy(database: Any) -> Iterator[Proxy]:
    with serving(database, open_to_all=True) as server, through_proxy(server.port) as found:
        yield found


@pytest.mark.slow
def test_every_call_takes_effect_once_although_each_reply_is_lost_once(
    proxy: Proxy, database: Any, tmp_path: Path
) -> None:
    with pyesdb.open(proxy.url) as db:
        proxy.losing = True
        store = db.create_store("a", description="one")
        for number in range(10):
            expected = number - 1 if number else pyesdb.StreamState.NO_STREAM
            assert store.append("s", NewEvent("E", number), expected=expected).version == number
        store.append("gone", NewEvent("E"))
        store.delete_stream("gone")
        store.record_snapshot("sum", "s", 5, {"sum": 15})
        store.save_subscription("sub", select.everything, order="none")
        with store.consume("sub") as consumer:
            for _ in range(10):
                event = consumer.get(SOON_S)
                assert event.attempt == 1
                consumer.ack(event)
            consumer.flush()
        db.copy_store("a", "b")
        db.update_store("a", description="two")
        db.remove_store("b")
        db.recover_store("b", as_="c")
        db.backup_store("a", tmp_path / "a.backup")
        assert db.restore_backup(tmp_path / "a.backup", as_="d").version("s") == 9
        assert proxy.lost > 25
    for name in ("a", "c", "d"):
        assert numbers(database.store(name)) == list(range(10))
    assert sorted(database.list_stores()) == ["a", "c", "d", "default"]
    changes = [event.type for event in database.audit(store_id="a")]
    assert changes == ["StoreCreated", "StoreReady", "StoreUpdated"]
    assert list((tmp_path / "data" / "drafts").iterdir()) == []


def test_a_request_that_is_resent_to_another_server_runs_once(
    database: Any, tmp_path: Path
) -> None:
    """As after a server that was killed before it could answer: the catalog knows the request."""
    with (
        serving(database, open_to_all=True) as first,
        serving(database, open_to_all=True) as second,
        through_proxy(first.port) as proxy,
        pyesdb.open(proxy.url) as db,
    ):

        def change_server() -> None:
            proxy.target = second.port if proxy.target == first.port else first.port

        proxy.losing, proxy.on_lost = True, change_server
        db.create_store("a", description="one")
        assert db.update_store("a", description="two").description == "two"
        assert proxy.lost == 2
        db.copy_store("a", "b")
        assert proxy.lost > 2  # a copy also reports its progress
        proxy.lost = 0
        db.remove_store("b")
        assert db.recover_store("b", as_="c").id == "c"
        db.save_template("small", max_append_events=3)
        db.remove_template("small")
        assert proxy.lost == 4
    assert sorted(database.list_stores()) == ["a", "c", "default"]
    changes = [event.type for event in database.audit(store_id="a")]
    assert changes == ["StoreCreated", "StoreReady", "StoreUpdated"]


def test_a_request_that_is_still_running_is_not_started_again() -> None:
    """The catalog does not know it yet."""
    requests, answers = RecentRequests(), []
    first, new = requests.get("client", b"id")
    assert new
    again, new = requests.get("client", b"id")
    assert not new
    again.wait(lambda value, error: answers.append((value, error)), lambda *_: None)
    first.finish(b"done")
    assert answers == [(b"done", None)]


def after_any_byte(proxy: Proxy, database: Any, step: int) -> int:
    """Cut a connection after each number of bytes of an append and its answer."""
    stored = 0
    with pyesdb.open(proxy.url) as db:
        store = db.store()
        store.append("s", NewEvent("E", 0))
        for direction, most in (("up", 260), ("down", 90)):
            for left in range(0, most, step):
                proxy.cuts = iter([(direction, left)])
                proxy.cut()
                stored += 1
                assert store.append("s", NewEvent("E", stored)).version == stored
    assert numbers(database.store()) == list(range(stored + 1))
    return stored


def test_a_call_survives_a_connection_cut_at_sampled_bytes(proxy: Proxy, database: Any) -> None:
    assert after_any_byte(proxy, database, 23) == 16


@pytest.mark.long
def test_a_call_survives_a_connection_cut_at_every_byte(proxy: Proxy, database: Any) -> None:
    assert after_any_byte(proxy, database, 1) == 350


def test_a_call_times_out_with_an_error_that_says_whether_it_was_stored(
    proxy: Proxy, database: Any
) -> None:
    with pyesdb.open(proxy.url) as db:
        store = db.store()
        store.append("s", NewEvent("E", 0))
        proxy.hold()
        began, event = time.monotonic(), NewEvent("E", 1)
        with pytest.raises(pyesdb.OutcomeUnknown) as caught:
            store.append("s", event, timeout=0.3)
        assert time.monotonic() - began < SOON_S / 6
        proxy.release()
        command = caught.value.command_id
        assert store.append("s", event, command_id=command).version == 1
        target, proxy.target = proxy.target, 1  # nothing listens there
        connections = proxy.connections
        proxy.cut()
        until(lambda: proxy.connections > connections)
        with pytest.raises(pyesdb.ConnectionLost, match="nothing was stored"):
            store.append("s", NewEvent("E", 2), timeout=0.3)
        proxy.target = target
        assert store.append("s", NewEvent("E", 2)).version == 2
    assert numbers(database.store()) == [0, 1, 2]


def test_a_slow_network_stores_everything_once(proxy: Proxy, database: Any) -> None:
    proxy.delay_s = 0.02
    with pyesdb.open(proxy.url) as db:
        threads = [
            threading.Thread(target=db.store().append, args=(f"s{n}", [NewEvent("E", n)] * 3))
            for n in range(20)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert len(database.store().read_all().to_list()) == 60


def test_followers_and_consumers_continue_after_an_outage(
    proxy: Proxy, database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is longer than any call may take. It begins while both work on an event: they learn of it
    from their next call, and who waits for an event makes none.
    """
    waiting: set[OutageLogger] = set()
    began = OutageLogger.on_error

    def noted(self: OutageLogger, error: BaseException) -> bool:
        waiting.add(self)
        return began(self, error)

    monkeypatch.setattr(OutageLogger, "on_error", noted)
    cut = threading.Event()
    database.update_store("default", timeout=0.2)
    store = database.store()
    store.save_subscription("sub", select.everything)
    followed: list[int] = []
    consumed: list[tuple[int, int]] = []

    def follow(store: Any) -> None:
        for event in store.follow():
            followed.append(event.json())
            cut.wait(SOON_S)
            if event.json() == 2:
                return

    def consume(store: Any) -> None:
        def handle(event: Any) -> None:
            consumed.append((event.json(), event.attempt))
            cut.wait(SOON_S)
            if event.json() == 2:
                consumer.stop()

        with store.consume("sub") as consumer:
            consumer.run(handle)

    with pyesdb.open(proxy.url) as db:
        threads = [threading.Thread(target=work, args=(db.store(),)) for work in (follow, consume)]
        for thread in threads:
            thread.start()
        store.append("s", NewEvent("E", 0), timeout=SOON_S)
        until(lambda: equals(followed, [0]) and equals(consumed, [(0, 1)]))
        target, proxy.target = proxy.target, 1
        proxy.cut()
        cut.set()
        store.append("s", NewEvent("E", 1), timeout=SOON_S)
        until(lambda: waiting)
        proxy.target = target
        until(lambda: equals(followed, [0, 1]) and reaches(len(consumed), 2))
        store.append("s", NewEvent("E", 2), timeout=SOON_S)
        for thread in threads:
            thread.join(SOON_S)
    assert followed == [0, 1, 2]
    assert consumed == [(0, 1), (1, 1), (2, 1)]


def test_a_lost_connection_is_logged_without_any_call(
    proxy: Proxy, database: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """Once for all who wait, and once when it is back."""
    database.store().save_subscription("sub", select.everything)
    caplog.set_level(logging.INFO, "pyesdb")

    def said(words: str) -> list[str]:
        return [text for text in caplog.messages if words in text]

    with pyesdb.open(proxy.url) as db, db.store().consume("sub") as consumer:
        followers = [db.store().follow() for _ in range(3)]
        threads = [threading.Thread(target=next, args=(each,)) for each in (*followers, consumer)]
        for thread in threads:
            thread.start()
        (known,) = db._backend.connection._histories.values()
        until(lambda: len(known.changes.head.waiting) >= len(followers))
        target, proxy.target = proxy.target, 1
        proxy.cut()
        until(lambda: said("was lost"))
        proxy.target = target
        until(lambda: said(f"Connected to {proxy.url} again"))
        database.store().append("s", NewEvent("E"))
        for thread in threads:
            thread.join(SOON_S)
    assert len(said("was lost")) == len(said("Connected to")) == 1
    assert not said("is waiting for the server")


def test_a_get_with_a_short_timeout_does_not_wait_long_for_the_server(
    proxy: Proxy, database: Any
) -> None:
    """A follower may not say that there is nothing. For a consumer that means: not yet."""
    database.store().save_subscription("sub", select.everything)
    with pyesdb.open(proxy.url) as db:
        follower, consumer = db.store().follow(), db.store().consume("sub")
        assert (follower.get(0), consumer.get(0)) == (None, None)
        proxy.target = 1
        proxy.cut()
        began = time.monotonic()
        with pytest.raises(pyesdb.ConnectionLost):
            follower.get(0.1)
        assert consumer.get(0.1) is None
        assert time.monotonic() - began < SOON_S / 6


def test_waiting_tasks_continue_after_an_outage(proxy: Proxy, database: Any) -> None:
    """The asynchronous half: a follower, a consumer, and a call that was made meanwhile."""
    database.update_store("default", timeout=0.2)
    store = database.store()
    store.save_subscription("sub", select.everything)
    store.append("s", NewEvent("E", 0))

    async def followed(store: Any) -> list[int]:
        async with store.follow() as follower:
            return [(await anext(follower)).json() for _ in range(3)]

    async def consumed(store: Any) -> list[tuple[int, int]]:
        found: list[tuple[int, int]] = []
        async with store.consume("sub") as consumer:
            async for event in consumer:
                async with consumer.handling(event):
                    found.append((event.json(), event.attempt))
                if event.json() == 2:
                    break
        return found

    async def away(db: Any) -> None:
        target, proxy.target = proxy.target, 1
        connections = proxy.connections
        proxy.cut()
        late = asyncio.create_task(db.store().append("s", NewEvent("E", 1), timeout=SOON_S))
        await asyncio.to_thread(until, lambda: proxy.connections > connections + 3)
        proxy.target = target
        assert (await late).version == 1
        await db.store().append("s", NewEvent("E", 2), timeout=SOON_S)

    async def main() -> None:
        async with pyesdb.open_async(proxy.url) as db:
            tasks = [asyncio.create_task(work(db.store())) for work in (followed, consumed)]
            await away(db)
            async with asyncio.timeout(SOON_S):
                assert await tasks[0] == [0, 1, 2]
                assert await tasks[1] == [(0, 1), (1, 1), (2, 1)]

    asyncio.run(main())


@pytest.mark.slow
def test_a_backup_transfer_resumes_after_a_lost_connection(
    proxy: Proxy, database: Any, tmp_path: Path
) -> None:
    database.store().append("s", [NewEvent("E", b"x" * 900_000) for _ in range(4)])
    target = tmp_path / "backup"
    with pyesdb.open(proxy.url) as db:
        proxy.cuts = iter([("down", size) for size in (1_500_000, 50, 900_000, 2_100_000)])
        proxy.cut()
        info = db.backup_store("default", target)
        assert (target.stat().st_size, next(proxy.cuts, None)) == (info.bytes, None)
        proxy.cuts = iter([("up", size) for size in (1_500_000, 50, 900_000, 2_100_000)])
        proxy.cut()
        assert db.restore_backup(target, as_="again").version("s") == 3
        assert next(proxy.cuts, None) is None
        proxy.losing = True  # so each part is sent twice
        assert db.restore_backup(target, as_="twice").version("s") == 3
    assert list((tmp_path / "data" / "drafts").iterdir()) == []
    assert sorted(path.name for path in tmp_path.iterdir()) == ["backup", "data"]


def test_a_backup_leaves_no_file_if_the_server_is_lost(
    proxy: Proxy, database: Any, tmp_path: Path
) -> None:
    database.store().append("s", [NewEvent("E", b"x" * 900_000) for _ in range(4)])
    with pyesdb.open(proxy.url, timeout=3) as db:

        def lose_the_server(done: int, total: int) -> None:
            if done > total * 0.5:  # the first part has come
                proxy.target = 1
                proxy.cut()

        with pytest.raises(pyesdb.ConnectionLost):
            db.backup_store("default", tmp_path / "backup", on_progress=lose_the_server)
    assert [path.name for path in tmp_path.iterdir()] == ["data"]


def test_appends_of_many_tasks_are_sent_in_order_without_waiting_for_the_last_task(
    proxy: Proxy, database: Any
) -> None:
    async def append_all() -> None:
        async with pyesdb.open_async(proxy.url) as db:
            store = db.store()
            await store.append("s", NewEvent("E", 0))

            async def block_the_loop() -> None:
                until(lambda: len(numbers(database.store())) > 1)

            appends = [store.append("s", NewEvent("E", number)) for number in range(1, 81)]
            await asyncio.gather(*appends, block_the_loop())

    asyncio.run(append_all())
    assert numbers(database.store()) == list(range(81))

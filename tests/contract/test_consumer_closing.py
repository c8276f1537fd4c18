"""API "Following and consuming": acks are sent in time, and closing a consumer terminates."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import select
from pyesdb.api.consuming import background
from pyesdb.runtime.concurrency import groups
from pyesdb.runtime.concurrency.signals import SyncWaiter
from tests.support.contract.consuming import SOON_S, seen, taken
from tests.support.contract.leases import until
from tests.support.contract.tools import new_events
from tests.support.waiting import equals


@pytest.fixture
def db(data_dir: Path) -> Iterator[Any]:
    with pyesdb.open(data_dir, durability="os") as found:
        yield found


@pytest.fixture
def sub(db: Any) -> Any:
    """A store with three events, and a subscription to all."""
    db.store().append("s", new_events(3))
    db.store().save_subscription("sub", select.everything, ack_timeout=3600)
    return db.store()


@contextmanager
def held(db: Any) -> Iterator[None]:
    """The store is locked, as by another process."""
    lock, holder = db._backend.node.lock_file("default"), object()
    while not lock.try_acquire(holder):
        pass
    try:
        yield
    finally:
        lock.release(holder)


@pytest.mark.not_on("windows", reason="on Windows, one process at a time opens a directory")
@pytest.mark.not_on(
    "replicated", reason="it holds the leader or the lock file of a local write queue"
)
def test_an_ack_that_was_part_of_a_cancelled_claim_is_sent_in_time(data_dir: Path) -> None:
    async def main() -> None:
        async with pyesdb.open_async(data_dir, durability="os") as db:
            store = db.store()
            await store.append("s", new_events(3))
            await store.save_subscription("sub", select.everything, window=1, ack_timeout=3600)
            async with store.consume("sub") as consumer:
                consumer.ack(await consumer.get(0))
                with held(db):
                    getting = asyncio.ensure_future(consumer.get())
                    while not consumer._steps.unknown:  # noqa: ASYNC110
                        await asyncio.sleep(0.001)
                    getting.cancel()
                    with pytest.raises(asyncio.CancelledError):
                        await getting
                async with asyncio.timeout(SOON_S):  # below, the consumer is not called
                    while (await store.subscription_info("sub")).in_flight:  # noqa: ASYNC110
                        await asyncio.sleep(0.01)

    asyncio.run(main())


def test_closing_by_garbage_collection_under_the_consumers_lock_does_not_block(sub: Any) -> None:
    consumer = sub.consume("sub")
    consumer.ack(consumer.get(0))
    hands = consumer._steps.in_flight
    closing = consumer._steps.close(SyncWaiter())
    next(closing)

    def collect() -> None:
        with hands._mutex:
            closing.close()

    collecting = threading.Thread(target=collect, daemon=True)
    collecting.start()
    collecting.join(SOON_S)
    assert not collecting.is_alive()
    until(lambda: equals(sub.subscription_info("sub").in_flight, 0))


def test_an_interrupted_close_still_sends_acks_and_releases_the_rest(
    sub: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted() -> None:
        raise KeyboardInterrupt

    consumer = sub.consume("sub")
    consumer.ack(taken(consumer, 2)[:1])
    monkeypatch.setattr(consumer._steps, "stop", interrupted)
    with pytest.raises(KeyboardInterrupt):
        consumer.__exit__(None, None, None)
    until(lambda: equals(sub.subscription_info("sub").in_flight, 0))
    with sub.consume("sub") as again:
        assert seen(again) == [(2, 1), (3, 1)]


def test_closing_in_a_forked_child_takes_no_lock_of_the_parent(sub: Any) -> None:
    consumer = sub.consume("sub")
    hands = consumer._steps.in_flight
    with hands._mutex:  # as another thread had it when the process forked
        runtime = consumer._steps.store.runtime
        runtime.end_error = pyesdb.Forked()
        consumer.__exit__(None, None, None)
        runtime.end_error = None


def test_a_consumer_logs_a_frozen_store_only_once(
    db: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(background, "RETRY_S", 0.001)
    monkeypatch.setattr(background, "RETRY_MAX_S", 0.002)
    store = db.create_store("cold")
    store.append("s", new_events(3))
    store.save_subscription("sub", select.everything)
    with store.consume("sub") as consumer:
        words = consumer._steps.background
        tries: list[object] = []
        post = words._post
        monkeypatch.setattr(words, "_post", lambda make: (tries.append(make), post(make)))
        event = consumer.get(0)
        db.freeze_store("cold")
        consumer.ack(event)
        until(lambda: len(tries) > 3)
        assert caplog.text.count("not stored yet") == 1
        db.thaw_store("cold")
        until(lambda: equals(store.subscription_info("sub").in_flight, 2))


def test_a_database_that_waits_for_final_acks_does_not_block_opening_another(
    data_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    waiting, go_on = threading.Event(), threading.Event()
    real = groups.close_members

    def close_members(found: Any) -> None:
        waiting.set()
        assert go_on.wait(SOON_S)
        real(found)

    db = pyesdb.open(data_dir, durability="os")
    store = db.store()
    store.append("s", new_events(3))
    store.save_subscription("sub", select.everything, ack_timeout=3600)
    consumer = store.consume("sub")
    consumer.ack(taken(consumer, 2)[:1])
    monkeypatch.setattr("pyesdb.engine.node.registry.close_members", close_members)
    closing = threading.Thread(target=db.close)
    closing.start()
    assert waiting.wait(SOON_S)
    monkeypatch.undo()
    opening = threading.Thread(target=lambda: pyesdb.open(tmp_path / "other").close())
    opening.start()
    opening.join(SOON_S)
    assert not opening.is_alive()
    go_on.set()
    closing.join()
    with pyesdb.open(data_dir) as db, db.store().consume("sub") as again:
        assert seen(again) == [(2, 1), (3, 1)]


def test_handles_that_close_concurrently_release_their_events(data_dir: Path) -> None:
    handles = [pyesdb.open(data_dir, durability="os") for _ in range(2)]
    for stream in "abc":
        handles[0].store().append(stream, new_events())
    handles[0].store().save_subscription("sub", select.everything, ack_timeout=3600)
    consumers = [db.store().consume("sub", window=1) for db in handles]
    assert [consumer.get(0).position for consumer in consumers] == [1, 2]
    closing = [threading.Thread(target=db.close) for db in handles]
    for thread in closing:
        thread.start()
    for thread in closing:
        thread.join()
    with pyesdb.open(data_dir) as db, db.store().consume("sub") as again:
        assert seen(again) == [(1, 1), (2, 1), (3, 1)]

"""API "Following and consuming": no ack is lost, whatever happens; invalid ones are refused."""

import asyncio
import functools
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb import select
from pyesdb.api.consuming import consumer as steps
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model import commands
from pyesdb.runtime.concurrency.timer import timer
from tests.support.contract.consuming import SOON_S, seen, taken
from tests.support.contract.leases import later, until  # noqa: F401  (a fixture)
from tests.support.contract.threads import MOMENT_S, in_thread
from tests.support.contract.tools import new_events, one, positions
from tests.support.waiting import equals


@pytest.fixture
def sub(own_store: Any) -> Any:
    """A store with six events, in turn of streams "a" and "b", and a subscription to all."""
    for number in range(6):
        own_store.append("ab"[number % 2], one(data=number))
    own_store.save_subscription("sub", select.everything, ack_timeout=3600)
    return own_store


@pytest.fixture
def sync_only(face: Any) -> None:
    """These are about threads."""
    if face.name == "async":
        pytest.skip("about threads, or a signal; the asynchronous half has its own")


# -- ack, ack_until, nack


async def _coroutine(event: Any) -> None:
    raise AssertionError


class _Object:
    async def __call__(self, event: Any) -> None:
        raise AssertionError


HANDLERS = {
    "coroutine function": _coroutine,
    "method": _Object().__call__,
    "object": _Object(),
    "partial": functools.partial(_coroutine),
    "function": lambda event: [_coroutine(event)][0],
}


@pytest.mark.usefixtures("sync_only")
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("handler", HANDLERS.values(), ids=HANDLERS)
def test_a_sync_consumer_refuses_an_async_handler(sub: Any, handler: Any, workers: int) -> None:
    with sub.consume("sub") as consumer, pytest.raises(pyesdb.RequestError, match="open_async"):
        consumer.run(handler, workers=workers)
    with sub.consume("sub") as consumer:
        assert seen(consumer) == [(position, 1) for position in range(1, 7)]


def _generator(event: Any) -> Iterator[None]:
    raise AssertionError
    yield


def test_a_generator_function_is_refused_as_a_handler(sub: Any) -> None:
    with pytest.raises(pyesdb.RequestError, match="generator"):
        sub.consume("sub").run(_generator)
    assert sub.subscription_info("sub").position == 0


@pytest.mark.parametrize("what", [None, 5, "event", [None], "recorded", "of another"])
def test_a_consumer_settles_only_the_events_that_it_delivered(sub: Any, what: Any) -> None:
    with sub.consume("sub") as consumer, sub.consume("sub") as other:
        event = what
        if what == "recorded":
            event = next(iter(sub.read_all()))
        elif what == "of another":
            event = other.get(0)
        entered = False
        for call in (consumer.ack, consumer.ack_until, consumer.nack):
            with pytest.raises(pyesdb.RequestError):
                call(event)
        with pytest.raises(pyesdb.RequestError), consumer.handling(event):
            entered = True
        assert not entered


def test_a_failing_event_is_retried_with_growing_delays(clock: Any, sub: Any) -> None:
    waits: list[int] = []
    with sub.consume("sub") as consumer:
        event = consumer.get(0)
        while len(waits) < 4:
            with consumer.handling(event):
                raise ValueError("an outage")
            others = seen(consumer)  # of the other stream, at once
            assert others == ([] if waits else [(2, 1), (4, 1), (6, 1)])
            waits.append(0)
            while (event := consumer.get(0)) is None:
                clock.move(seconds=0.1)
                waits[-1] += 1
            assert event.position == 1
    assert waits == [1, 2, 4, 8]


@pytest.mark.parametrize("on_poison", ["park_stream", "park_event"])
def test_the_log_says_which_failure_parks_the_event(
    sub: Any, caplog: pytest.LogCaptureFixture, on_poison: str
) -> None:
    sub.update_subscription("sub", max_retries=1, on_poison=on_poison)
    with sub.consume("sub", window=1) as consumer:
        while not sub.subscription_info("sub").parked:
            with consumer.handling(event := consumer.get(SOON_S)):
                if event.position == 1:
                    raise ValueError("No.")
            consumer.flush()
    first, last = (text for text in caplog.messages if "failed in attempt" in text)
    assert first.endswith("failed in attempt 1.")
    assert "is being parked" in last
    assert "replay_parked()" in last
    assert ("later events of its stream wait" in last) == (on_poison == "park_stream")


def test_the_log_reports_no_parking_if_the_handler_has_settled_the_event(
    sub: Any, caplog: pytest.LogCaptureFixture
) -> None:
    sub.update_subscription("sub", max_retries=0)
    with sub.consume("sub") as consumer, consumer.handling(event := consumer.get(SOON_S)):
        consumer.nack(event, "skip")
        raise ValueError("No.")
    assert "failed in attempt 1." in caplog.text
    assert not any("parked" in text for text in caplog.messages)
    assert sub.subscription_info("sub").parked == 0


# -- flush


@pytest.mark.usefixtures("sync_only")
def test_flush_waits_for_acks_that_another_thread_has_just_dequeued(
    sub: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The acks have left the queue, and their command is not created yet."""
    order: list[str] = []
    flushing: list[threading.Thread] = []
    real = commands.with_digest

    def flush() -> None:
        consumer.flush()
        order.append(f"flushed, {sub.subscription_info('sub').in_flight} in flight")

    def with_digest(kind: Any, *args: Any, **more: Any) -> Any:
        if kind is commands.Settle and not flushing:
            flushing.append(in_thread(flush, MOMENT_S))
        return real(kind, *args, **more)

    with sub.consume("sub", window=2) as consumer:
        consumer._steps.background.stop()  # not the timer: by this flush
        consumer.ack(taken(consumer, 2))
        monkeypatch.setattr(commands, "with_digest", with_digest)
        consumer.flush()
        flushing[0].join(SOON_S)
    assert order == ["flushed, 0 in flight"]


@pytest.mark.not_on(
    "server", reason="it changes parts of the engine, which a server has in its own process"
)
@pytest.mark.usefixtures("sync_only")
def test_flush_resends_acks_that_failed_meanwhile(
    sub: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Words that come back unstored at any moment are stored when it returns."""
    with sub.consume("sub", window=2) as consumer:
        consumer.ack(taken(consumer, 2))
        hands, looked = consumer._steps.in_flight, threading.Event()
        posted: list[Any] = []
        monkeypatch.setattr(consumer._steps.store.runtime, "post", posted.append)
        until(lambda: posted)
        flushing = threading.Thread(target=lambda: (looked.set(), consumer.flush()))
        flushing.start()
        assert looked.wait(SOON_S)
        assert hands.unsent_count == 0
        posted[0].error = pyesdb.Unavailable("not now")
        posted[0].on_done(posted[0])
        flushing.join(SOON_S)
        assert not flushing.is_alive()
        assert sub.subscription_info("sub").in_flight == 0


# -- time


@pytest.mark.usefixtures("sync_only")
def test_acks_are_sent_later_if_their_thread_cannot_start(
    sub: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    real = threading.Thread.start
    refused: list[str] = []

    def start(thread: threading.Thread) -> None:
        if thread.name == "pyesdb-acks":
            refused.append(thread.name)
            raise RuntimeError("can't start new thread")
        real(thread)

    until(lambda: not timer().is_running)
    with sub.consume("sub", window=2) as consumer:
        monkeypatch.setattr(threading.Thread, "start", start)
        first, second = taken(consumer, 2)
        consumer.ack(first)
        assert refused
        assert "no thread" in caplog.text
        monkeypatch.setattr(threading.Thread, "start", real)
        consumer.ack(second)
        until(lambda: equals(sub.subscription_info("sub").in_flight, 0))


def test_a_batch_that_outlasts_its_leases_can_still_be_acknowledged(
    sub: Any,
    later: Any,  # noqa: F811
) -> None:
    with sub.consume("sub", window=4) as consumer:
        batch = taken(consumer, 4)
        consumer.ack(batch[0])
        consumer.flush()
        later.seconds += 4000
        assert consumer.get(0).position == 5  # a call that notices what is late
        consumer.ack_until(batch[2])
        consumer.flush()
        assert sub.subscription_info("sub").in_flight == 2
        consumer.ack_until(batch[2])  # already settled: does not affect the others
        consumer.flush()
        assert sub.subscription_info("sub").in_flight == 2


@pytest.mark.not_on(
    "replicated", reason="it holds the leader or the lock file of a local write queue"
)
@pytest.mark.not_on(
    "server", reason="it changes parts of the engine, which a server has in its own process"
)
@pytest.mark.parametrize("tick_s", [0, 0.25])
def test_a_get_with_a_short_timeout_does_not_wait_for_a_busy_write_queue(
    db: Any, monkeypatch: pytest.MonkeyPatch, tick_s: float
) -> None:
    if tick_s:  # a coarse clock, as on Windows
        clock = SimpleNamespace(monotonic=lambda: time.monotonic() // tick_s * tick_s)
        monkeypatch.setattr(steps, "time", clock)
        monkeypatch.setattr(steps, "_TICK_S", tick_s)
    monkeypatch.setattr(steps, "_GRACE_S", 0.01)
    store = db.create_store("busy", timeout=100)  # a call that waited so long would get the event
    store.append("s", one())
    store.save_subscription("sub", select.everything)
    held, go_on = threading.Event(), threading.Event()
    with store.consume("sub") as consumer:
        runtime = _runtime(consumer)

        def hold() -> None:
            held.set()
            go_on.wait(SOON_S)

        def lead() -> None:
            while not runtime.queue.run_if_idle(hold):  # the previous leader may not have left yet
                pass

        holder = threading.Thread(target=lead)
        holder.start()
        assert held.wait(SOON_S)
        assert consumer.get(0.01) is None
        assert holder.is_alive()
        go_on.set()
        holder.join()
        assert positions(taken(consumer, 1)) == [1]


@pytest.mark.parametrize(("is_acked", "wanted"), [(True, (2, 1)), (False, (1, 2))])
def test_a_nonblocking_get_waits_for_acks_that_the_background_is_storing(
    sub: Any, monkeypatch: pytest.MonkeyPatch, is_acked: bool, wanted: tuple[int, int]
) -> None:
    sub.update_subscription("sub", window=1)
    held: list[Any] = []
    with sub.consume("sub") as consumer, monkeypatch.context() as patch:
        (first,) = taken(consumer, 1)
        backend = _store(consumer)
        post, use = backend.post, steps.ConsumerSteps._apply_poll

        def send_after_the_poll(*args: Any) -> None:
            use(*args)
            while held:
                post(*held.pop())

        patch.setattr(backend, "post", lambda *args: held.append(args))
        if is_acked:
            consumer.ack(first)
        else:
            consumer.nack(first, delay=0)
        until(lambda: held)
        patch.setattr(steps, "_GRACE_S", 0.05)
        assert consumer.get(0) is None  # the wait for the batch is bounded
        patch.setattr(steps, "_GRACE_S", SOON_S)
        patch.setattr(steps.ConsumerSteps, "_apply_poll", send_after_the_poll)
        found = consumer.get(0)
    assert found is not None
    assert (found.position, found.attempt) == wanted


def _store(consumer: Any) -> Any:
    found = consumer._steps
    return getattr(found, "_target", found).store


def _runtime(consumer: Any) -> Any:
    return _store(consumer).runtime


# -- the end


def test_closing_the_database_stores_pending_acks_and_releases_unsettled_events(
    open_db: Any, data_dir: Any
) -> None:
    db = open_db(data_dir, durability="os")
    db.store().append("s", new_events(100))
    db.store().save_subscription("sub", select.everything, ack_timeout=3600)
    consumer = db.store().consume("sub")
    got = taken(consumer, 7)
    consumer.ack(got[:5])
    db.close()
    for call in (consumer.get, lambda: consumer.ack(got[5]), lambda: consumer.nack(got[6])):
        with pytest.raises(pyesdb.DatabaseClosed):
            call()
    with open_db(data_dir) as db:
        assert db.store().subscription_info("sub").in_flight == 0
        with db.store().consume("sub") as consumer:
            found = taken(consumer, 2)
            assert [(event.position, event.attempt) for event in found] == [(6, 1), (7, 1)]


def test_closing_one_handle_releases_its_events_to_the_others(
    open_db: Any, data_dir: Any, caplog: pytest.LogCaptureFixture
) -> None:
    db, other = open_db(data_dir, durability="os"), open_db(data_dir)
    db.store().append("s", new_events(3))
    db.store().save_subscription("sub", select.everything, ack_timeout=3600)
    consumer = db.store().consume("sub")
    consumer.ack(consumer.get(0))
    db.close()
    with other.store().consume("sub") as again:
        assert positions(taken(again, 2)) == [2, 3]
    consumer.__exit__(None, None, None)
    assert caplog.text == ""


def test_a_removed_store_delivers_nothing(db: Any) -> None:
    store = db.create_store("short")
    store.append("s", new_events(3))
    store.save_subscription("sub", select.everything)
    with store.consume("sub") as consumer:
        consumer.get(0)
        db.remove_store("short")
        with pytest.raises(pyesdb.StoreRemoved):
            consumer.get(0)


@pytest.mark.not_on(
    "server", reason="it changes parts of the engine, which a server has in its own process"
)
@pytest.mark.usefixtures("sync_only")
@pytest.mark.parametrize("kind", ["Settle", "Gone"])
def test_an_interrupted_exit_stores_pending_acks_and_releases_unsettled_events(
    sub: Any, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    consumer = sub.consume("sub")
    consumer._steps.background.stop()
    consumer._steps.background.stopped = False
    consumer.ack(taken(consumer, 2))
    runtime = consumer._steps.store.runtime
    real = runtime.submit

    def submit(command: Any, timeout_s: float) -> Any:
        if type(command).__name__ == kind:
            raise KeyboardInterrupt
        return real(command, timeout_s)

    monkeypatch.setattr(runtime, "submit", submit)
    with pytest.raises(KeyboardInterrupt):
        consumer.__exit__(None, None, None)
    monkeypatch.undo()
    until(lambda: equals(sub.subscription_info("sub").in_flight, 0))
    with sub.consume("sub") as consumer:
        assert seen(consumer) == [(3, 1), (4, 1), (5, 1), (6, 1)]


@pytest.mark.not_on("windows", reason="on Windows, one process at a time opens a directory")
@pytest.mark.not_on(
    "replicated", reason="it holds the leader or the lock file of a local write queue"
)
@pytest.mark.not_on(
    "server", reason="it changes parts of the engine, which a server has in its own process"
)
def test_flush_and_close_have_a_deadline(
    sub: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The store is locked, as by another process, and the timer has queued an ack."""
    consumer = sub.consume("sub")
    event = consumer.get(0)
    runtime = _runtime(consumer)
    lock, holder = runtime.files._lock, object()
    until(lambda: lock.try_acquire(holder))
    monkeypatch.setattr(runtime, "config", replace(runtime.config, timeout=0.03))
    consumer.ack(event)  # not before: it could be stored already
    hands = getattr(consumer._steps, "_target", consumer._steps).in_flight
    until(lambda: hands.pending_acks()[1])
    with pytest.raises(pyesdb.DeadlineExceeded, match="none is lost"):
        consumer.flush()
    consumer.__exit__(None, None, None)
    assert "closed before its last acks" in caplog.text
    lock.release(holder)
    until(lambda: equals(sub.subscription_info("sub").in_flight, 0))
    with sub.consume("sub") as again:
        assert seen(again)[0] == (2, 1)


def test_closing_the_consumer_of_a_removed_subscription_logs_no_warning(
    sub: Any, caplog: pytest.LogCaptureFixture
) -> None:
    with sub.consume("sub") as consumer:
        consumer.ack(taken(consumer, 2)[:1])
        sub.remove_subscription("sub")
    assert caplog.text == ""


def test_an_ack_for_a_removed_subscription_ends_the_consumer_without_a_warning(
    sub: Any, caplog: pytest.LogCaptureFixture
) -> None:
    with sub.consume("sub") as consumer:
        event = consumer.get(0)
        sub.remove_subscription("sub")
        consumer.ack(event)
        until(lambda: consumer._steps.background.stopped)
        with pytest.raises(pyesdb.SubscriptionRemoved):
            consumer.get(0)
    assert caplog.text == ""


@pytest.mark.not_on(
    "server", reason="it changes parts of the engine, which a server has in its own process"
)
@pytest.mark.usefixtures("sync_only")
def test_closing_during_a_claim_of_another_thread_leaves_nothing_in_flight(
    sub: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    consumer = sub.consume("sub")
    closing: list[threading.Thread] = []
    runtime = consumer._steps.store.runtime
    real = runtime.submit

    def submit(command: Any, timeout_s: float) -> Any:
        if isinstance(command, commands.Claim) and not closing:  # created but not applied
            closing.append(in_thread(lambda: consumer.__exit__(None, None, None), MOMENT_S))
        return real(command, timeout_s)

    monkeypatch.setattr(runtime, "submit", submit)
    assert consumer.get(0) is None
    closing[0].join(SOON_S)
    assert sub.subscription_info("sub").in_flight == 0
    with sub.consume("sub") as again:
        assert again.get(0).attempt == 1


@pytest.mark.not_on(
    "processes",
    reason="it patches or inspects the engine in this process, which does not own the store",
)
def test_a_failing_notification_does_not_undo_a_commit(
    sub: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with sub.consume("sub", window=1) as consumer:
        consumer.ack(consumer.get(0))
        monkeypatch.setattr("pyesdb.engine.store.runtime.notify_consumers", lambda *_: 1 / 0)
        consumer.flush()
        assert sub.append("a", one()).position == 7
        monkeypatch.undo()
    assert "ZeroDivisionError" in caplog.text


# -- loops


def test_a_blocked_event_loop_does_not_delay_the_events_of_a_thread(tmp_path: Any) -> None:
    """Its task had polled, found nothing, and was waiting on behalf of all."""
    with pyesdb.open(tmp_path / "db", durability="os") as db:
        store = db.store()
        store.save_subscription("sub", select.everything)
        paused, go_on = threading.Event(), threading.Event()

        def pause() -> None:
            paused.set()
            go_on.wait(SOON_S)

        async def main() -> None:
            twin = await pyesdb.open_async(tmp_path / "db")
            async with twin, twin.store().consume("sub") as consumer:
                getting = asyncio.ensure_future(consumer.get())
                while not consumer._steps._is_idle:  # noqa: ASYNC110  (it waits for all)
                    await asyncio.sleep(0.001)
                pause()
                getting.cancel()

        loop = threading.Thread(target=asyncio.run, args=(main(),))
        loop.start()
        try:
            assert paused.wait(SOON_S)
            with store.consume("sub") as consumer:
                found: list[Any] = []
                getting = in_thread(lambda: found.append(consumer.get(SOON_S)), MOMENT_S)
                store.append("s", one())
                getting.join(5)
                consumer.stop()
                getting.join()
                assert found[0] is not None
        finally:
            go_on.set()
            loop.join()


def test_a_cancelled_exit_stores_pending_acks_and_releases_unsettled_events(
    tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = StoreRuntime.submit_async

    async def submit_async(self: Any, command: Any, *args: Any) -> Any:
        if isinstance(command, commands.Settle):
            await asyncio.sleep(3600)
        return await real(self, command, *args)

    async def main() -> None:
        async with pyesdb.open_async(tmp_path / "db", durability="os") as db:
            store = db.store()
            await store.append("s", new_events(6))
            await store.save_subscription("sub", select.everything, ack_timeout=3600)
            consumer = store.consume("sub")
            found = [await consumer.get(0) for _ in range(2)]
            monkeypatch.setattr(StoreRuntime, "submit_async", submit_async)
            consumer.ack(found)
            leaving = asyncio.ensure_future(consumer.__aexit__(None, None, None))
            await asyncio.sleep(0)
            leaving.cancel()
            with pytest.raises(asyncio.CancelledError):
                await leaving
            monkeypatch.undo()
            end = time.monotonic() + SOON_S
            while (info := await store.subscription_info("sub")).in_flight:
                assert time.monotonic() < end, info
            async with store.consume("sub") as again:
                event = await again.get(0)
                assert (event.position, event.attempt) == (3, 1)

    asyncio.run(main())


def test_many_long_reasons_are_stored_in_several_commands(own_store: Any) -> None:
    own_store.append("s", [one() for _ in range(600)])
    own_store.save_subscription("sub", select.everything, order="none", window=600)
    with own_store.consume("sub") as consumer:
        consumer._steps.background.stop()
        for event in taken(consumer, 600):
            consumer.nack(event, "park", reason="x" * 2000)
        consumer.flush()
    assert own_store.subscription_info("sub").parked == 600

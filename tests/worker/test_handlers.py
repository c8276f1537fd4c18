"""A handler that hangs, times out or is cancelled affects only its own event."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.worker import AsyncWorker, Defer
from pyesdb.worker.consumers import calls, detaching
from tests.support.waiting import equals, reaches
from tests.support.worker.harness import Harness, result_of


class Hanging:
    """A handler that hangs for the events of type `Hang`, until it is released."""

    def __init__(self, rig: Harness) -> None:
        self.rig, self.release, self.calls = rig, threading.Event(), list[int]()

    def __call__(self, store: Any, event: Any) -> Any:
        if event.type != "Hang":
            return self.rig.note(store, event)
        self.calls.append(event.position)
        return self._wait() if self.rig.is_async else self.release.wait()

    async def _wait(self) -> None:
        while not self.release.is_set():  # noqa: ASYNC110  (another thread sets it)
            await asyncio.sleep(0.01)


@contextmanager
def hanging(rig: Harness, worker: Any, **options: Any) -> Iterator[Hanging]:
    handler = worker.consumer("notes", select.everything, **options)(Hanging(rig))
    with rig.running(worker):
        try:
            yield handler
        finally:
            handler.release.set()


@pytest.fixture(autouse=True)
def detach_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(detaching, "SLOW_S", 0.05)


def parked(store: Any) -> int:
    return sum(info.parked for info in store.subscriptions())


def test_a_hanging_handler_blocks_only_its_own_stream(rig: Harness) -> None:
    store, worker = rig.db.create_store("t-1"), rig.worker()
    store.append("a", [NewEvent("Hang"), NewEvent("E")])
    store.append("b", NewEvent("E"))
    with hanging(rig, worker, ack_timeout=3600) as handler:
        rig.until(lambda: rig.handled)
        store.append("a", NewEvent("E"))
        store.append("c", NewEvent("E"))
        rig.until(lambda: ("t-1", 5) in rig.handled and equals(len(worker.status().turns), 1))
        handler.release.set()
        rig.until(lambda: reaches(len(rig.handled), 4))
    assert (handler.calls, [position for _, position in rig.handled]) == ([1], [3, 5, 2, 4])
    assert result_of(worker.lag("notes")) == 0


def test_a_handler_that_outlasts_its_lease_is_called_once(local: Harness) -> None:
    store, worker = local.db.create_store("t-1"), local.worker()
    store.append("a", NewEvent("Hang"))
    with hanging(local, worker, ack_timeout=0.5, max_retries=1) as handler:
        local.until(lambda: parked(store) or len(handler.calls) > 1)
        assert handler.calls == [1]
        store.append("a", NewEvent("E"))
        handler.release.set()
        local.until(lambda: local.handled and not worker.status().failures)
    assert (handler.calls, parked(store)) == ([1], 0)


def failures(worker: Any) -> int:
    return sum(failure.count for failure in worker.status().failures)


@pytest.mark.parametrize("result", [None, Defer(timedelta(days=1))], ids=["ack", "defer"])
def test_the_result_of_a_handler_is_applied_although_its_lease_has_expired(
    local: Harness, result: Defer | None
) -> None:
    store, worker, release = local.db.create_store("t-1"), local.worker(), threading.Event()
    store.append("a", NewEvent("E"))

    @worker.consumer("notes", select.everything, ack_timeout=0.5, max_retries=2)
    def note(store: Any, event: Any) -> Defer | None:
        local.note(store, event)
        release.wait()
        return result

    with local.running(worker):
        local.until(lambda: parked(store) or failures(worker) >= 3)
        release.set()
        local.until(lambda: not worker.lag("notes", local.db))
    info = store.subscription_info("notes")
    assert (len(local.handled), info.parked, info.deferred) == (1, 0, result is not None)


def test_a_running_call_blocks_its_stream_even_after_its_event_is_parked(local: Harness) -> None:
    store, worker = local.db.create_store("t-1"), local.worker()
    store.append("a", NewEvent("Hang"))
    with hanging(local, worker, ack_timeout=0.5, max_retries=0, on_poison="park_event") as handler:
        local.until(lambda: parked(store))
        store.append("a", NewEvent("E"))
        store.append("b", NewEvent("E"))
        local.until(lambda: local.handled)
        handler.release.set()
        local.until(lambda: reaches(len(local.handled), 2))
    assert [position for _, position in local.handled] == [3, 2]


def test_hanging_handlers_of_one_store_cannot_occupy_all_threads(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks, detach = list[int](), detaching.SlowCallDetacher._detach_slow_calls
    monkeypatch.setattr(
        detaching.SlowCallDetacher,
        "_detach_slow_calls",
        lambda self: checks.append(1) or detach(self),
    )
    store, worker = local.db.create_store("t-1"), local.worker(concurrency=4)
    for stream in "abcdef":
        store.append(stream, NewEvent("Hang"))
    with hanging(local, worker, ack_timeout=3600) as handler:
        local.until(lambda: len(handler.calls) >= 3)
        checks.clear()
        local.until(lambda: len(checks) > 5 or len(handler.calls) > 3)
        assert len(handler.calls) == 3
        local.db.create_store("t-2").append("a", NewEvent("E"))
        local.until(lambda: local.handled)


def test_a_timeout_fails_the_attempt_and_frees_the_thread(rig: Harness) -> None:
    store, worker = rig.db.create_store("t-1"), rig.worker(concurrency=1)
    store.append("a", NewEvent("Hang"))
    with hanging(rig, worker, timeout=0.05, max_retries=1) as handler:
        rig.until(lambda: parked(store))
        [event], status = store.parked("notes"), worker.status()
        assert event.reason == "DeadlineExceeded: The handler did not return within 0.05 s."
        assert (status.failures[0].count, len(status.abandoned)) == (2, 0 if rig.is_async else 2)
        store.append("b", NewEvent("E"))
        rig.until(lambda: rig.handled)
        handler.release.set()
        rig.until(lambda: not worker.status().abandoned)
    assert next(store.parked("notes")).event.position == 1


def test_run_until_idle_raises_when_a_handler_times_out(local: Harness) -> None:
    worker, handler = local.worker(), Hanging(local)
    worker.consumer("notes", select.everything, timeout=0.01)(handler)
    local.db.create_store("t-1").append("a", NewEvent("Hang"))
    with pytest.raises(pyesdb.DeadlineExceeded, match="did not return"):
        worker.run_until_idle()
    handler.release.set()
    assert worker.lag("notes") == 1


def test_abandoned_threads_are_limited(local: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "ABANDONED_MAX", 1)
    store, worker = local.db.create_store("t-1"), local.worker()
    store.append("a", NewEvent("Hang"))

    def is_waiting() -> bool:
        return any(turn.duration.total_seconds() > 0.3 for turn in worker.status().turns)

    with hanging(local, worker, timeout=0.01) as handler:
        local.until(lambda: len(handler.calls) > 2 or (len(handler.calls) == 2 and is_waiting()))
        assert (len(handler.calls), len(worker.status().abandoned)) == (2, 1)
        worker.stop()  # the limit does not keep the worker from ending
        local.until(lambda: not worker.status().stores)


def test_a_handler_with_a_timeout_reuses_its_thread_and_propagates_errors(local: Harness) -> None:
    worker, threads = local.worker(), list[threading.Thread]()

    @worker.consumer("notes", select.everything, timeout=600)
    def note(store: Any, event: Any) -> None:
        threads.append(threading.current_thread())
        if event.position == 3:
            raise KeyError

    local.db.create_store("t-1").append("a", [NewEvent("E") for _ in range(3)])
    with pytest.raises(KeyError):
        worker.run_until_idle()
    assert threads == [threads[0]] * 3
    threads[0].join()
    for timeout in 0, -1, "soon", float("nan"):
        with pytest.raises(pyesdb.RequestError, match="timeout"):
            worker.consumer("other", select.everything, timeout=timeout)


def test_a_coroutine_that_ignores_its_timeout_is_reported(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calls, "CANCEL_S", 0.01)
    store, worker = local.db.create_store("t-1"), AsyncWorker(local.target, prefix="t-")

    @worker.consumer("notes", select.everything, timeout=0.01, max_retries=0)
    async def note(store: Any, event: Any) -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await asyncio.Event().wait()

    store.append("a", NewEvent("E"))
    with local.running(worker):
        local.until(lambda: parked(store))
        assert [call.store_id for call in worker.status().abandoned] == ["t-1"]


async def await_cancelled_task(*_: Any) -> None:
    task = asyncio.create_task(asyncio.Event().wait())
    task.cancel()
    await task


async def cancel_own_task(*_: Any) -> None:
    task = asyncio.current_task()
    assert task is not None
    task.cancel()


def raise_cancelled(*_: Any) -> None:
    raise asyncio.CancelledError


@pytest.mark.parametrize(
    ("is_async", "handler"),
    [
        (True, await_cancelled_task),
        (True, cancel_own_task),
        (True, raise_cancelled),
        (False, raise_cancelled),
    ],
)
def test_a_cancelled_handler_fails_only_its_event(
    local: Harness, handler: Any, *, is_async: bool
) -> None:
    local.is_async = is_async
    store, worker, counts = local.db.create_store("t-1"), local.worker(), local.projection()
    worker.consumer("notes", select.event_type("Bad"), max_retries=0)(handler)
    counts.on("Bad")(raise_cancelled)
    worker.projection(counts, into=local.into)
    store.append("a", NewEvent("Bad"))
    with local.running(worker):
        local.until(lambda: parked(store) and equals(len(worker.status().failures), 2))
        assert all("CancelledError" in failure.error for failure in worker.status().failures)
        local.db.create_store("t-2").append("a", NewEvent("E"))
        local.until(lambda: local.count("t-2"))


def test_cancelling_the_worker_cancels_its_handler_and_counts_no_attempt(local: Harness) -> None:
    store, worker = local.db.create_store("t-1"), AsyncWorker(local.target, prefix="t-")
    store.append("a", NewEvent("E"))
    began, ended = asyncio.Event(), list[int]()

    @worker.consumer("notes", select.everything, max_retries=0)
    async def note(store: Any, event: Any) -> None:
        began.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(event.position)

    async def cancel() -> None:
        run = asyncio.create_task(worker.run())
        await began.wait()
        run.cancel()
        await asyncio.wait([run])
        assert (run.cancelled(), ended) == (True, [1])

    asyncio.run(cancel())
    with store.consume("notes") as consumer:
        assert next(consumer).attempt == 1


def test_a_single_consumer_also_retries_a_cancelled_handler() -> None:
    async def attempts() -> list[int]:
        async with pyesdb.open_async(":memory:") as db:
            store, seen = db.store(), list[int]()
            await store.append("a", NewEvent("E"))
            await store.save_subscription("notes", select.everything)
            consumer = store.consume("notes")

            def note(event: Any) -> Any:
                seen.append(event.attempt)
                return await_cancelled_task() if event.attempt == 1 else consumer.stop()

            await consumer.run(note)
            return seen

    assert asyncio.run(attempts()) == [1, 2]

"""The thread that applies the entries of all stores, and the threads that take over."""

import threading
import time
from collections.abc import Iterator
from functools import partial
from queue import SimpleQueue

import pytest

from pyesdb.engine.node.cluster.periods import call_later
from pyesdb.runtime.concurrency import relay as module
from pyesdb.runtime.concurrency.relay import Relay, gather
from tests.support.waiting import equals, until

WAIT_S = 15


@pytest.fixture
def relay() -> Iterator[Relay]:
    relay = Relay("relay")
    yield relay
    relay.shutdown()


@pytest.fixture
def gate(relay: Relay) -> Iterator[threading.Event]:
    """Blocks jobs until the test ends."""
    gate = threading.Event()
    yield gate
    gate.set()


def test_one_thread_runs_quick_jobs_and_answers_them_together(
    relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "PATIENCE_S", 60.0)
    answers: SimpleQueue[list[int]] = SimpleQueue()
    relay.submit_all([partial(gather, answers.put, [number]) for number in range(100)])
    assert [answers.get(), answers.get()] == [list(range(64)), list(range(64, 100))]
    monkeypatch.undo()


def test_a_blocked_job_delays_no_other_answer(relay: Relay, gate: threading.Event) -> None:
    answers: SimpleQueue[list[str]] = SimpleQueue()

    def answer_without_the_turn() -> None:
        until(lambda: not relay._is_watched)
        gather(answers.put, ["own"])
        gate.wait()

    relay.submit_all([partial(gather, answers.put, ["earlier"]), answer_without_the_turn])
    assert sorted(answers.get(timeout=WAIT_S) + answers.get(timeout=WAIT_S)) == ["earlier", "own"]


@pytest.mark.slow
def test_many_blocked_jobs_delay_the_next_job_by_only_a_few_steps(
    relay: Relay, gate: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[int] = []
    check = relay._grow_if_stalled
    monkeypatch.setattr(relay, "_grow_if_stalled", lambda step: steps.append(step) or check(step))
    relay.submit_all([gate.wait] * 100)
    assert relay.call(abs, -1).result(WAIT_S) == 1
    assert len(steps) < 20


@pytest.mark.slow
def test_slow_jobs_are_spread_over_several_threads(
    relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "THREADS_MAX", 1)  # no thread is added for a lack of progress
    threads: set[int] = set()

    def slow() -> None:
        threads.add(threading.get_ident())
        time.sleep(0.01)

    relay.submit_all([slow] * 300)
    relay.call(abs, 0).result()
    assert len(threads) >= 8


def test_a_thread_that_was_blocked_leaves_the_queue_to_the_thread_that_replaced_it(
    relay: Relay, gate: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "LATE_S", 3600.0)
    began, resumed = threading.Event(), threading.Event()
    relay.submit(gate.wait)
    relay.call(abs, 0).result()
    until(lambda: equals(relay._worker_count, 1))
    with relay._mutex:
        monkeypatch.setattr(relay, "_grow_if_stalled", lambda _: 0)
    relay.submit(lambda: began.set() or resumed.wait())
    last = relay.call(resumed.is_set)
    began.wait()
    gate.set()
    until(lambda: equals(relay._worker_count, 1))
    resumed.set()
    assert last.result()
    monkeypatch.undo()


def test_an_idle_relay_has_no_thread(relay: Relay, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "LINGER_S", 0.001)
    for number in range(2):
        assert relay.call(abs, number).result() == number
        until(lambda: not any(thread.name.startswith("relay") for thread in threading.enumerate()))


def test_a_failure_stops_no_other_job(relay: Relay, caplog: pytest.LogCaptureFixture) -> None:
    relay.submit(int, "x")
    failed, last = relay.call(int, "y"), relay.call(int, "1")
    relay.shutdown()
    assert isinstance(failed.exception(0), ValueError)
    assert last.result(0) == 1
    assert caplog.messages == ["A job of the thread relay failed."]
    caplog.clear()
    with pytest.raises(RuntimeError):
        relay.submit(int)


def test_a_blocked_store_delays_no_change_of_another_period(gate: threading.Event) -> None:
    def block() -> None:
        gate.wait()

    for delay_s in 0.0, 0.001:
        done = threading.Event()
        call_later(delay_s, block)
        call_later(delay_s, done.set)
        assert done.wait(WAIT_S)

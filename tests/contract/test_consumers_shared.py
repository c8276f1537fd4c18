"""API "Following and consuming": threads that share a consumer, and consumers in one process."""

import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import msgspec
import pytest

from pyesdb import Append, select
from pyesdb.api.consuming.claims import ClaimSizer
from tests.support.contract.consuming import SOON_S, seen, taken
from tests.support.contract.threads import MOMENT_S, in_thread
from tests.support.contract.tools import new_events, one


@pytest.fixture
def sub(own_store: Any) -> Any:
    """A store with six events, in turn of streams "a" and "b", and a subscription to all."""
    for number in range(6):
        own_store.append("ab"[number % 2], one(data=number))
    own_store.save_subscription("sub", select.everything)
    return own_store


@pytest.fixture
def threads_only(face: Any) -> None:
    """These are about threads."""
    if face.name == "async":
        pytest.skip("the driver's tasks are gone at once; see test_async_consuming")


def at_submit(monkeypatch: pytest.MonkeyPatch, consumer: Any, kind: str, act: Any) -> None:
    """Call `act` once, when a command of that kind is applied and its call has not returned."""
    runtime = consumer._steps.store.runtime
    submit, waiting = runtime.submit, [act]

    def submitted(command: Any, timeout_s: float) -> Any:
        outcome = submit(command, timeout_s)
        if type(command).__name__ == kind and waiting:
            waiting.pop()()
        return outcome

    monkeypatch.setattr(runtime, "submit", submitted)


@pytest.mark.not_on(
    "server", reason="it changes parts of the engine, which a server has in its own process"
)
@pytest.mark.usefixtures("threads_only")
def test_a_flush_during_a_claim_delivers_nothing_twice(
    sub: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    handed: list[int] = []

    def flush() -> None:  # and take what it has found
        consumer.flush()
        handed.extend(position for position, _ in seen(consumer))

    with sub.consume("sub") as consumer:
        at_submit(monkeypatch, consumer, "Claim", lambda: in_thread(flush))
        handed.extend(position for position, _ in seen(consumer))
        assert handed == [1, 2, 3, 4, 5, 6]


@pytest.mark.not_on(
    "server", reason="it changes parts of the engine, which a server has in its own process"
)
@pytest.mark.usefixtures("threads_only")
def test_flush_waits_for_acks_that_another_thread_is_sending(
    sub: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    order: list[str] = []
    flushing: list[threading.Thread] = []

    def flush() -> None:
        consumer.flush()
        order.append("flushed")

    def meanwhile() -> None:
        flushing.append(in_thread(flush, MOMENT_S))
        order.append("stored")

    with sub.consume("sub") as consumer:
        consumer._steps.background.stop()  # not the timer: by this flush
        consumer.ack(taken(consumer, 2))
        at_submit(monkeypatch, consumer, "Settle", meanwhile)
        consumer.flush()
        flushing[0].join(SOON_S)
        assert order == ["stored", "flushed"]


@pytest.mark.usefixtures("threads_only")
def test_a_full_consumer_does_not_keep_events_from_another(sub: Any) -> None:
    with sub.consume("sub", window=1) as full, sub.consume("sub") as other:
        full.get(0)
        waiting = in_thread(full.get, MOMENT_S)
        assert other.get(SOON_S).position == 2
        full.stop()
        waiting.join(SOON_S)


@pytest.mark.usefixtures("threads_only")
def test_each_of_three_waiting_threads_gets_one_of_three_events(store: Any) -> None:
    store.save_subscription("sub", select.everything)
    found: list[int] = []
    with store.consume("sub") as left, store.consume("sub") as right:
        waiting = [
            in_thread(
                lambda c=consumer: found.extend(e.position for e in [c.get()] if e), MOMENT_S / 4
            )
            for consumer in (left, left, right)
        ]
        store.append_many([Append("a", [one()]), Append("b", [one()])])
        while len(found) < 2 and any(thread.is_alive() for thread in waiting):
            waiting[0].join(0.01)
        store.append("c", one())
        for thread in waiting:
            thread.join(SOON_S)
        assert sorted(found) == [1, 2, 3]


@pytest.mark.usefixtures("threads_only")
def test_the_event_of_a_dead_thread_is_redelivered_before_its_successors(
    clock: Any, sub: Any
) -> None:
    sub.update_subscription("sub", ack_timeout=10)
    handed: list[int] = []
    with sub.consume("sub") as consumer:
        in_thread(lambda: handed.append(consumer.get(0).position))

        def rest() -> None:  # a thread that may have the id of the ended one
            for event in iter(lambda: consumer.get(0), None):
                handed.append(event.position)
                consumer.ack_until(event)

        in_thread(rest)
        assert handed == [1, 2, 4, 6]
        clock.move(seconds=10)
        assert seen(consumer) == [(1, 2), (3, 1), (5, 1)]


def test_an_event_whose_lease_expired_during_a_suspend_is_not_delivered(
    clock: Any, sub: Any
) -> None:
    sub.update_subscription("sub", ack_timeout=10)
    with sub.consume("sub") as sleeper, sub.consume("sub") as other:
        assert sleeper.get(0).position == 1
        clock.move(seconds=10)  # of which the process's own clock knows nothing
        assert {position for position, _ in seen(other)} == {1, 2, 3, 4, 5, 6}
        other.flush()
        assert sleeper.get(0) is None


@pytest.mark.usefixtures("threads_only")
def test_an_event_of_another_stream_is_not_delayed_by_a_parked_stream(sub: Any) -> None:
    with sub.consume("sub") as consumer:
        consumer.nack(consumer.get(0), "park")
        assert [position for position, _ in seen(consumer)] == [2, 4, 6]
        sub.append("a", one())
        assert consumer.get(0) is None
        consumer._steps._backoff_until *= 1_000_000  # as if it waited for long
        sub.append("b", one())
        event = consumer.get(MOMENT_S)
        assert (event.stream, event.position) == ("b", 8)


@pytest.mark.not_on(
    "server", reason="it changes parts of the engine, which a server has in its own process"
)
@pytest.mark.usefixtures("threads_only")
def test_events_after_a_parked_event_are_skipped_in_large_steps(
    sub: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(4):
        sub.append("a", new_events(1000))
    sub.append("z", one())
    with sub.consume("sub") as consumer:
        consumer.nack(consumer.get(0), "park")
        runtime = consumer._steps.store.runtime
        submit, commands = runtime.submit, list[Any]()

        def submitted(command: Any, timeout_s: float) -> Any:
            commands.append(command)
            return submit(command, timeout_s)

        monkeypatch.setattr(runtime, "submit", submitted)
        assert [position for position, _ in seen(consumer)] == [2, 4, 6, 4007]
        assert len(commands) < 25


def test_the_size_of_a_claim_is_limited_by_bytes(sub: Any) -> None:
    (event,) = sub.read("a", limit=1)
    small, large = ClaimSizer(), ClaimSizer()
    for _ in range(20):
        small.on_received([event] * small.events)
        small.on_delivered(30.0)
        large.on_received([_sized(event, 1 << 20)] * large.events)
        large.on_delivered(30.0)
    assert small.events == 1000
    assert large.events == 4


def _sized(event: Any, size: int) -> Any:
    return msgspec.structs.replace(event, data=b" " * size)


FORK = """
import os, sys, pyesdb
store = pyesdb.open(sys.argv[1]).store()
store.append("s", [pyesdb.NewEvent("T") for _ in range(5)])
store.save_subscription("sub", pyesdb.select.everything)
consumer = store.consume("sub")
first = consumer.get(0)
if os.fork() == 0:
    try:
        print(consumer.get(0), flush=True)
    except pyesdb.Forked as error:
        print(error.code, flush=True)
    os._exit(0)
os.wait()
with consumer:
    print(first.position, consumer.get(0).position)
"""


@pytest.mark.slow
@pytest.mark.not_on(
    "windows", reason="it needs forks, modes of files, or another feature that Windows lacks"
)
def test_a_forked_child_gets_no_events_from_its_parents_consumer(tmp_path: Path) -> None:
    found = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", FORK, str(tmp_path / "db")],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert found.stdout.split() == ["forked", "1", "2"], found.stderr

"""`batch` and `parallel` keep each stream's order, and `after` skips only the past."""

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.api.sync import consumer as consumers
from pyesdb.worker import Defer, Worker
from pyesdb.worker.consumers import detaching
from pyesdb.worker.jobs.fed_claims import FedClaims
from tests.support.waiting import equals, reaches
from tests.support.worker.feeds import is_claiming
from tests.support.worker.harness import Harness, result_of

pytestmark = pytest.mark.slow


class Broker:
    """A handler that records its calls. Events of type `Hang` wait for `release`; `Bad` fails."""

    def __init__(self, rig: Harness) -> None:
        self.release = threading.Event()
        self.calls: list[list[Any]] = []
        self.running: list[list[Any]] = []
        self.done: list[Any] = []
        self.most_at_once = 0
        self.overlaps: list[str] = []
        self.result: Callable[[list[Any]], Any] = lambda _: None
        self._is_async, self._mutex = rig.is_async, threading.Lock()

    def __call__(self, _store: Any, argument: Any) -> Any:
        events = list(argument) if isinstance(argument, list) else [argument]
        if self._is_async:
            return self._send_async(events)
        with self._sending(events):
            while self._hangs(events):
                self.release.wait()
            time.sleep(0.001)
        return self.result(events)

    async def _send_async(self, events: list[Any]) -> Any:
        with self._sending(events):
            await asyncio.sleep(0.001)
            while self._hangs(events):  # noqa: ASYNC110  (another thread releases it)
                await asyncio.sleep(0.01)
        return self.result(events)

    def _hangs(self, events: list[Any]) -> bool:
        return any(event.type == "Hang" for event in events) and not self.release.is_set()

    @contextmanager
    def _sending(self, events: list[Any]) -> Iterator[None]:
        with self._mutex:
            busy = {event.stream for call in self.running for event in call}
            self.overlaps += [event.stream for event in events if event.stream in busy]
            self.calls.append(events)
            self.running.append(events)
            self.most_at_once = max(self.most_at_once, len(self.running))
        try:
            yield
            if any(event.type == "Bad" for event in events):
                raise ValueError("refused")
            self.done += events
        finally:
            with self._mutex:
                self.running[:] = [call for call in self.running if call is not events]

    @property
    def batches(self) -> list[list[int]]:
        return [[event.position for event in call] for call in self.calls]

    def check_order(self) -> None:
        """Each stream's events were handled once, in order, and one call at a time."""
        versions: dict[str, list[int]] = {}
        for event in self.done:
            versions.setdefault(event.stream, []).append(event.version)
        assert versions == {stream: list(range(len(seen))) for stream, seen in versions.items()}
        assert self.overlaps == []


@contextmanager
def outbox(
    rig: Harness, worker: Any, broker: Broker | None = None, **options: Any
) -> Iterator[Broker]:
    broker = broker or Broker(rig)
    worker.consumer("outbox", select.everything, **{"ack_timeout": 3600, **options})(broker)
    with rig.running(worker):
        try:
            yield broker
        finally:
            broker.release.set()


@pytest.fixture(autouse=True)
def never_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(detaching, "SLOW_S", 3600)
    monkeypatch.setattr(consumers, "_RETRY_MAX_S", 0.01)


def fill(store: Any, streams: Any, kind: str = "E") -> None:
    for stream in streams:
        store.append(stream, NewEvent(kind))


def info_of(store: Any) -> Any:
    return store.subscription_info("outbox")


def is_settled(store: Any) -> bool:
    return any(not (info.lag or info.in_flight) for info in store.subscriptions())


def wait_for_feed(rig: Harness, worker: Any) -> None:
    rig.until(lambda: is_claiming(rig.local_db, "t-1") and not worker.status().busy)


# -- batch


def test_a_backlog_is_delivered_in_full_batches_and_a_new_event_without_delay(rig: Harness) -> None:
    store = rig.db.create_store("t-1")
    store.append("a", [NewEvent("E") for _ in range(1250)])
    with outbox(rig, rig.worker(), batch=600) as broker:
        rig.until(lambda: reaches(len(broker.done), 1250))
        fill(store, "a")
        rig.until(lambda: reaches(len(broker.done), 1251))
    assert [len(batch) for batch in broker.batches] == [600, 600, 50, 1]
    broker.check_order()
    assert is_settled(store)


@pytest.mark.parametrize("is_live", [False, True], ids=["backlog", "live"])
def test_only_the_failing_event_of_a_batch_counts_attempts(rig: Harness, *, is_live: bool) -> None:
    store, worker = rig.db.create_store("t-1"), rig.worker()
    appends = [
        pyesdb.Append("a", [NewEvent("E"), NewEvent("Bad"), NewEvent("E")]),
        pyesdb.Append("b", [NewEvent("E"), NewEvent("E")]),
    ]
    if not is_live:
        store.append_many(appends)
    with outbox(rig, worker, batch=10, max_retries=2) as broker:
        if is_live:
            wait_for_feed(rig, worker)
            store.append_many(appends)
        rig.until(lambda: reaches(len(broker.done), 3) and info_of(store).parked)
        store.append("c", [NewEvent("E"), NewEvent("E")])
        rig.until(lambda: reaches(len(broker.done), 5))
    assert (broker.batches[0], broker.batches[-1]) == ([1, 2, 3, 4, 5], [6, 7])
    assert sorted(broker.batches[1:-1]) == [[1], [2], [2], [2], [4], [5]]
    assert [(one.event.position, one.attempts) for one in store.parked("outbox")] == [(2, 3)]
    assert {event.attempt for event in broker.done} == {1}
    broker.check_order()


def test_after_an_outage_the_retries_come_in_batches_again(local: Harness) -> None:
    store, broker, is_up = local.db.create_store("t-1"), Broker(local), threading.Event()
    fill(store, [f"s{number}" for number in range(30)])
    sent: list[int] = []

    def send(events: list[Any]) -> None:
        if min(event.attempt for event in events) == 10:
            is_up.set()
        if not is_up.is_set():
            raise ConnectionError
        sent.append(len(events))

    broker.result = send
    with outbox(local, local.worker(), broker, batch=30):
        local.until(lambda: reaches(sum(sent), 30))
    assert (info_of(store).parked, max(sent) > 1) == (0, True)


def test_a_delayed_event_does_not_hide_an_outage(
    clock: Any, local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumers, "_OUTAGE_ATTEMPT", 2)
    store, broker = local.db.create_store("t-1"), Broker(local)
    fill(store, "a")
    clock.move(hours=2)

    def send(_events: list[Any]) -> None:
        fill(store, [f"s{len(broker.calls)}"])  # the worker defers this event without a call
        raise ConnectionError

    def has_ended() -> bool:
        clock.move(seconds=0.02)
        return len(broker.calls) >= 8 or bool(broker.calls and info_of(store).parked)

    broker.result = send
    with outbox(local, local.worker(), broker, delay=3600, max_retries=2):
        local.until(has_ended)
    assert info_of(store).parked == 0


def test_a_batch_that_times_out_is_repeated_event_by_event(rig: Harness) -> None:
    store = rig.db.create_store("t-1")
    fill(store, "a", "Hang")
    fill(store, "b")
    with outbox(rig, rig.worker(), batch=5, timeout=0.3, max_retries=0) as broker:
        rig.until(lambda: is_settled(store) and info_of(store).parked)
        assert broker.batches == [[1, 2], [1], [2]]


def test_defer_applies_to_the_whole_batch(local: Harness) -> None:
    store, broker = local.db.create_store("t-1"), Broker(local)
    fill(store, "aab")
    broker.result = lambda events: None if events[0].last_reason else Defer(timedelta(0))
    with outbox(local, local.worker(), broker, batch=5):
        local.until(lambda: reaches(len(broker.done), 6))
    assert Counter((event.position, event.last_reason) for event in broker.done) == {
        (position, reason): 1 for position in (1, 2, 3) for reason in ("", "deferred")
    }


def test_a_batch_handler_that_returns_a_list_is_an_error(local: Harness) -> None:
    store, worker = local.db.create_store("t-1"), local.worker()
    fill(store, "ab")
    worker.consumer("outbox", select.everything, batch=5)(lambda *_: [None, Defer(timedelta(1))])
    with pytest.raises(pyesdb.RequestError, match="a list with Defer") as raised:
        worker.run_until_idle()
    assert "and 1 more" in raised.value.__notes__[0]
    assert info_of(store).lag == 2


def test_a_batch_has_only_the_events_whose_delay_has_passed(clock: Any, local: Harness) -> None:
    store, worker, broker = local.db.create_store("t-1"), local.worker(), Broker(local)
    worker.consumer("outbox", select.everything, batch=5, delay=3600)(broker)
    fill(store, "ab")
    clock.move(hours=2)
    fill(store, "cd")
    worker.run_until_idle()
    clock.move(hours=2)
    worker.run_until_idle()
    assert broker.batches == [[1, 2], [3, 4]]


@dataclass
class Paid:
    cents: int


def test_a_batch_handler_for_a_class_gets_bodies_and_may_modify_its_list(local: Harness) -> None:
    types, bodies = pyesdb.EventTypes(), list[Paid]()
    types.add(Paid, name="Paid")
    store, worker = local.db.create_store("t-1"), local.worker(types=types)
    store.append(
        "a", [NewEvent("Paid", {"cents": 1}), NewEvent("E"), NewEvent("Paid", {"cents": 2})]
    )

    @worker.consumer("outbox", Paid, batch=5)
    def send(_store: Any, events: list[Any]) -> None:
        while events:
            bodies.append(events.pop().body)

    worker.run_until_idle()
    assert (bodies, is_settled(store)) == ([Paid(2), Paid(1)], True)


# -- parallel


@pytest.mark.parametrize("is_live", [False, True], ids=["backlog", "live"])
def test_the_parallel_option_limits_how_many_streams_run_at_once(
    rig: Harness, *, is_live: bool
) -> None:
    store, worker = rig.db.create_store("t-1"), rig.worker(concurrency=6)
    appends = [pyesdb.Append(stream, [NewEvent("Hang"), NewEvent("E")]) for stream in "abcdef"]
    if not is_live:
        store.append_many(appends)
    with outbox(rig, worker, parallel=4) as broker:
        if is_live:
            wait_for_feed(rig, worker)
            store.append_many(appends)
        rig.until(lambda: len(broker.running) >= 4 and len(worker.status().turns) >= 4)
        broker.release.set()
        rig.until(lambda: reaches(len(broker.done), 12))
    assert (broker.most_at_once, is_settled(store)) == (4, True)
    broker.check_order()


@pytest.mark.parametrize("batch", [None, 7])
def test_streams_keep_their_order_under_failures(rig: Harness, batch: int | None) -> None:
    store, broker, failed = rig.db.create_store("t-1"), Broker(rig), set[int]()

    def fail_once(events: list[Any]) -> None:
        if unlucky := {event.position for event in events if event.position % 23 == 0} - failed:
            failed.update(unlucky if len(events) == 1 else ())
            for event in events:
                broker.done.remove(event)
            raise ValueError("planned")

    broker.result = fail_once
    fill(store, "abcde" * 30)
    with outbox(rig, rig.worker(concurrency=5), broker, parallel=4, batch=batch):
        fill(store, "abcde" * 30)
        rig.until(lambda: len(broker.done) >= 300 and is_settled(store))
    broker.check_order()
    assert {event.position for event in broker.done if event.attempt > 1} == failed != set()


@pytest.mark.parametrize(
    ("lanes", "warns"), [([3], True), ([2, 2], True), ([2], False), ([2, 1, 1], False)], ids=str
)
def test_a_worker_warns_if_one_store_can_take_all_threads(
    local: Harness, caplog: pytest.LogCaptureFixture, lanes: list[int], *, warns: bool
) -> None:
    worker = local.worker(concurrency=3)
    for number, parallel in enumerate(lanes):
        worker.consumer(f"c{number}", select.everything, parallel=parallel)(local.note)
    with local.running(worker):
        local.until(lambda: worker.status().ready)
    assert caplog.text.count(f"Raise concurrency above {sum(lanes)}") == warns


def test_parallel_batches_divide_the_streams(local: Harness) -> None:
    store = local.db.create_store("t-1")
    fill(store, "abc" * 4, "Hang")
    with outbox(local, local.worker(), parallel=3, batch=4) as broker:
        local.until(lambda: equals(len(broker.running), 3))
        assert sorted(broker.batches) == [[1, 4, 7, 10], [2, 5, 8, 11], [3, 6, 9, 12]]


def test_without_ordering_the_events_of_one_stream_run_in_parallel(local: Harness) -> None:
    fill(local.db.create_store("t-1"), "aaa", "Hang")
    with outbox(local, local.worker(), parallel=3, order="none") as broker:
        local.until(lambda: equals(len(broker.running), 3))


def test_stop_finishes_the_calls_and_returns_the_other_events(rig: Harness) -> None:
    store, worker = rig.db.create_store("t-1"), rig.worker()
    fill(store, "abcde", "Hang")
    with outbox(rig, worker, parallel=2) as broker:
        rig.until(lambda: equals(len(broker.running), 2))
        worker.stop()
        rig.until(lambda: not worker.status().ready)
    assert (len(broker.done), info_of(store).in_flight, info_of(store).lag) == (2, 0, 3)


def test_a_cancelled_worker_returns_the_events_of_its_parallel_calls(local: Harness) -> None:
    store, local.is_async = local.db.create_store("t-1"), True
    fill(store, "abc", "Hang")
    worker, broker = local.worker(), Broker(local)
    worker.consumer("outbox", select.everything, parallel=2, ack_timeout=3600)(broker)

    async def cancel() -> None:
        run = asyncio.create_task(worker.run())
        while len(broker.running) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        run.cancel()
        await asyncio.wait([run])

    asyncio.run(cancel())
    assert (info_of(store).in_flight, info_of(store).lag) == (0, 3)


def test_run_until_idle_waits_for_all_parallel_calls(rig: Harness) -> None:
    store, worker, broker = rig.db.create_store("t-1"), rig.worker(), Broker(rig)
    fill(store, "abc" * 20)
    worker.consumer("outbox", select.everything, parallel=3)(broker)
    result_of(worker.run_until_idle())
    assert (len(broker.done), is_settled(store)) == (60, True)
    fill(store, "a", "Bad")
    with pytest.raises(ValueError, match="refused"):
        result_of(worker.run_until_idle())
    assert (info_of(store).lag, info_of(store).in_flight) == (1, 0)


def test_the_feed_delivers_events_to_batches_and_parallel_calls(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, worker, fed, take = (
        local.db.create_store("t-1"),
        local.worker(),
        [],
        FedClaims.take_chosen,
    )
    monkeypatch.setattr(FedClaims, "take_chosen", lambda *a: fed.append(take(*a)) or fed[-1])
    with outbox(local, worker, parallel=2, batch=100) as broker:
        while not any(len(events) == 100 for events in fed):
            wait_for_feed(local, worker)
            count = len(broker.done) + 100
            store.append("a", [NewEvent("E") for _ in range(100)])
            local.until(lambda: reaches(len(broker.done), count))  # noqa: B023
            assert count < 1000


# -- slow calls

SHAPES = [{"batch": 2}, {"parallel": 2}, {"batch": 2, "parallel": 2}]


@pytest.mark.parametrize("options", SHAPES, ids=str)
def test_a_hanging_stream_does_not_fill_the_window(
    local: Harness, monkeypatch: pytest.MonkeyPatch, options: dict[str, int]
) -> None:
    monkeypatch.setattr(detaching, "SLOW_S", 0.05)
    store = local.db.create_store("t-1")
    fill(store, "a", "Hang")
    fill(store, "a" * 20 + "b")
    with outbox(local, local.worker(), window=8, **options) as broker:
        local.until(lambda: broker.done)
        assert [event.stream for event in broker.done] == ["b"]
        broker.release.set()
        local.until(lambda: reaches(len(broker.done), 22))
    broker.check_order()
    assert {event.attempt for event in broker.done} == {1}


@pytest.mark.parametrize("options", SHAPES, ids=str)
def test_a_call_that_outlasts_its_lease_is_not_repeated(
    local: Harness, monkeypatch: pytest.MonkeyPatch, options: dict[str, int]
) -> None:
    monkeypatch.setattr(detaching, "SLOW_S", 0.05)
    store = local.db.create_store("t-1")
    count = options.get("batch", 1)
    fill(store, "ab"[:count], "Hang")
    with outbox(local, local.worker(), ack_timeout=0.5, max_retries=1, **options) as broker:
        local.until(
            lambda: broker.calls and (reaches(info_of(store).parked, count) or broker.calls[1:])
        )
        broker.release.set()
        local.until(lambda: is_settled(store) and not info_of(store).parked)
    assert len(broker.calls) == 1


# -- after


def test_a_start_time_skips_earlier_events_but_not_new_stores(clock: Any, rig: Harness) -> None:
    old, worker = rig.db.create_store("t-old"), rig.worker()
    fill(old, "aa")
    worker.consumer("outbox", select.everything, after=clock.now)(rig.note)
    clock.move(seconds=1)
    fill(old, "a")
    fill(rig.db.create_store("t-new"), "a")
    assert result_of(worker.lag("outbox")) == 2
    result_of(worker.run_until_idle())
    assert sorted(rig.handled) == [("t-new", 1), ("t-old", 3)]


def test_a_consumer_with_a_future_start_time_begins_at_that_time(local: Harness) -> None:
    store = local.db.create_store("t-1")
    start = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=2)
    fill(store, "a")
    with outbox(local, local.worker(), after=start) as broker:
        local.until(store.subscriptions)  # an append that spans the start is on neither side
        local.until(lambda: fill(store, "a") or broker.done)
    assert min(event.created for event in broker.done) > start
    assert broker.done[0].position == len(store.read_all(as_of=start).to_list()) + 1


@pytest.mark.parametrize("kind", ["consumer", "schedule"])
def test_a_start_time_from_the_clock_is_refused(local: Harness, kind: str) -> None:
    def declare(after: datetime) -> None:
        what = select.everything if kind == "consumer" else "0 3 * * *"
        getattr(local.worker(), kind)("outbox", what, after=after)

    with pytest.raises(pyesdb.RequestError, match="move at each start"):
        declare(datetime.now(UTC).replace(microsecond=1))
    declare(datetime.now(UTC).replace(microsecond=0))
    declare(datetime.now(UTC).replace(microsecond=1) - timedelta(hours=1))


def test_a_future_start_time_delays_only_new_subscriptions(clock: Any, local: Harness) -> None:
    running, new, worker = (
        local.db.create_store("t-1"),
        local.db.create_store("t-2"),
        local.worker(),
    )
    running.save_subscription("old", select.everything)
    after = clock.now + timedelta(days=1)
    worker.consumer("outbox", select.everything, after=after, replaces="old")(local.note)
    for handled in ([("t-1", 1)], [("t-1", 1), ("t-1", 2), ("t-2", 2)]):
        fill(running, "a")
        fill(new, "a")
        worker.run_until_idle()
        assert sorted(local.handled) == handled
        clock.move(days=2)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"batch": 0}, "batch must be"),
        ({"batch": True}, "batch must be"),
        ({"batch": 1001}, "batch must be"),
        ({"parallel": "2"}, "parallel must be"),
        ({"parallel": 21}, "Raise concurrency"),
        ({"batch": 100, "window": 99}, "raise window"),
        ({"batch": 1000, "parallel": 20}, "Lower batch or parallel\\."),
        ({"after": datetime(2030, 1, 1)}, "time zone"),  # noqa: DTZ001
        ({"after": "2030-01-01"}, "or a datetime"),
    ],
    ids=str,
)
def test_wrong_arguments_are_refused_at_once(options: dict[str, Any], message: str) -> None:
    with pytest.raises((pyesdb.RequestError, pyesdb.InvalidConfig), match=message):
        Worker(concurrency=20).consumer("outbox", select.everything, **options)

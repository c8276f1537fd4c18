"""Which requests an overload starts, queues and refuses."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

import pyesdb
from pyesdb.server.calls.overload import MISSES, MODEST_CALLS, OVERLOAD_S, SURPLUS, OverloadDetector
from pyesdb.server.gateway.admission import RUNNING_MIN, Admission, Ticket
from pyesdb.server.monitoring.rejections import RejectionCounter
from tests.support.server.overload import PATIENCE_S, StoppedClock, begin_overload, stopped
from tests.support.server.process_group import one_id_for_each

__all__ = ["stopped"]
STORE, OF_OTHER_PROCESS = one_id_for_each(2, "shop")


class Requests:
    """The numbered requests of one token. Each runs until the test finishes it."""

    def __init__(self, runner: asyncio.Runner) -> None:
        self._runner, self.rejections = runner, RejectionCounter()
        self.overload = OverloadDetector(self.rejections, "app")
        self.crowding = 0.0
        self.admission = Admission(
            self.overload, 2, lambda writes: asyncio.sleep(0), lambda: self.crowding
        )
        self.tasks: list[asyncio.Task[None]] = []
        self.started: dict[int, asyncio.Event] = {}
        self.refused: list[int] = []

    async def _request(
        self, n: int, store: str = STORE, timeout_s: float | None = PATIENCE_S, writes: bool = True
    ) -> None:
        try:
            with Ticket(self.admission, timeout_s) as ticket:
                await ticket.wait(store, writes=writes)
                await self.started.setdefault(n, asyncio.Event()).wait()
        except pyesdb.Unavailable:
            self.refused.append(n)

    def settle(self) -> None:
        for _ in range(3):
            self._runner.run(asyncio.sleep(0))

    def send(self, count: int, **options: Any) -> None:
        for _ in range(count):
            request = self._request(len(self.tasks), **options)
            self.tasks.append(self._runner.get_loop().create_task(request))
        self.settle()

    def finish_running(self) -> int:
        running = [event for event in self.started.values() if not event.is_set()]
        for event in running:
            event.set()
        self.settle()
        return len(running)

    def give_up(self, clock: StoppedClock, gap_s: float) -> None:
        for task in self.tasks:
            task.cancel()
            self.settle()
            clock.now += gap_s


@pytest.fixture
def requests(stopped: StoppedClock) -> Iterator[Requests]:
    with asyncio.Runner() as runner:
        yield (requests := Requests(runner))
    assert (requests.admission.in_flight, requests.admission.queued) == (0, 0)


def test_a_burst_that_fits_into_its_timeouts_is_not_queued(
    requests: Requests, stopped: StoppedClock
) -> None:
    for _ in range(2):
        requests.send(500)
        stopped.now += 0.99 * PATIENCE_S
        assert requests.finish_running() == 500
    assert requests.rejections.totals.total() == 0


@pytest.mark.parametrize(
    ("count", "waited_s", "gap_s", "is_overload"),
    [
        (MODEST_CALLS + MISSES, 2, 0.3, True),
        (MODEST_CALLS, 1000, 0.3, False),
        (100, 0.1, 0, False),
        (100, 1000, 0, False),
    ],
    ids=["overload", "modest client", "hasty client", "pause or crash"],
)
def test_an_overload_begins_when_many_callers_have_waited_in_vain(
    requests: Requests,
    stopped: StoppedClock,
    count: int,
    waited_s: float,
    gap_s: float,
    is_overload: bool,
) -> None:
    requests.send(count, timeout_s=None)
    stopped.now += waited_s
    requests.give_up(stopped, gap_s)
    assert requests.overload.is_active == is_overload
    assert requests.rejections.totals["timeout"] == (count if waited_s > 1 else 0)


@pytest.mark.parametrize(("answers_per_miss", "is_overload"), [(30, False), (10, False), (1, True)])
def test_misses_begin_an_overload_only_as_a_real_share_of_the_ended_calls(
    requests: Requests, stopped: StoppedClock, answers_per_miss: int, is_overload: bool
) -> None:
    requests.admission.in_flight += (job_calls := MODEST_CALLS + 1)
    for _ in range(2 * MISSES):
        requests.send(answers_per_miss, timeout_s=None)
        requests.send(1, timeout_s=None)
        stopped.now += 0.6
        requests.tasks[-1].cancel()
        requests.finish_running()
    requests.admission.in_flight -= job_calls
    assert requests.overload.is_active == is_overload


def test_old_answers_do_not_hide_an_overload(requests: Requests, stopped: StoppedClock) -> None:
    for _ in range(10_000):
        requests.overload.record_answer()
    requests.send(MODEST_CALLS + MISSES, timeout_s=None)
    stopped.now += 60
    requests.give_up(stopped, 0.3)
    assert requests.overload.is_active


@pytest.mark.parametrize("timeout_s", [PATIENCE_S, None])
def test_a_request_is_refused_after_half_of_its_timeout_or_of_the_usual_patience(
    requests: Requests, stopped: StoppedClock, timeout_s: float | None
) -> None:
    for waited_s, count in (0, 40), (0.49 * PATIENCE_S, 1), (0.02 * PATIENCE_S, 1):
        assert requests.refused == []
        stopped.now += waited_s
        begin_overload(requests.overload)
        requests.send(count, timeout_s=timeout_s)
    assert requests.refused == list(range(MODEST_CALLS, 40))
    requests.finish_running()
    assert list(requests.started) == [*range(MODEST_CALLS), 40, 41]
    assert +requests.rejections.totals == {"overload": 40 - MODEST_CALLS}


@pytest.mark.parametrize(
    ("refused", "timeout_s", "goes_on"),
    [(SURPLUS, PATIENCE_S, True), (SURPLUS - 1, PATIENCE_S, False), (SURPLUS, None, False)],
    ids=["many are refused", "few are refused", "the timeouts are guessed"],
)
def test_an_overload_goes_on_only_while_the_refused_requests_would_surely_be_late(
    requests: Requests, stopped: StoppedClock, refused: int, timeout_s: float | None, goes_on: bool
) -> None:
    begin_overload(requests.overload)
    requests.send(MODEST_CALLS + refused, timeout_s=timeout_s)
    stopped.now += PATIENCE_S / 2
    begin_overload(requests.overload)
    stopped.now += 0.9 * OVERLOAD_S
    requests.send(1, timeout_s=timeout_s)
    assert len(requests.refused) == refused
    stopped.now += 0.9 * OVERLOAD_S
    assert requests.overload.is_active == goes_on
    stopped.now += 0.2 * OVERLOAD_S
    assert not requests.overload.is_active


@pytest.mark.parametrize(("refused_of_five", "goes_on"), [(2, False), (3, True)])
def test_started_calls_offset_the_refused_ones(
    requests: Requests, stopped: StoppedClock, refused_of_five: int, goes_on: bool
) -> None:
    begin_overload(requests.overload)
    for n in range(3000):
        stopped.now += OVERLOAD_S / 1000
        requests.overload.record_decision(is_refused=n % 5 < refused_of_five)
    assert requests.overload.is_active == goes_on


def test_early_refusals_do_not_prolong_an_overload(
    requests: Requests, stopped: StoppedClock
) -> None:
    """The requests may all fit into their timeouts, although they take most connections."""
    requests.crowding = 0.9
    begin_overload(requests.overload)
    requests.send(3 * SURPLUS, timeout_s=OVERLOAD_S)
    ends_at = stopped.now + OVERLOAD_S
    stopped.now += 0.2 * OVERLOAD_S
    requests.finish_running()
    assert len(requests.refused) > 2 * SURPLUS
    stopped.now = ends_at
    assert not requests.overload.is_active


def test_after_an_overload_the_queued_requests_start_in_order(
    requests: Requests, stopped: StoppedClock
) -> None:
    begin_overload(requests.overload)
    requests.send(60)
    stopped.now += OVERLOAD_S + PATIENCE_S / 2
    requests.send(10)
    while requests.finish_running():
        pass
    assert list(requests.started) == list(range(70))
    requests.send(100)
    assert requests.finish_running() == 100


def test_more_requests_run_at_once_only_while_they_are_quick(
    requests: Requests, stopped: StoppedClock
) -> None:
    begin_overload(requests.overload)
    requests.send(400)
    assert [requests.finish_running() for _ in range(7)][-1] > MODEST_CALLS
    for _ in range(3):
        stopped.now += PATIENCE_S / 4
        requests.finish_running()
    assert requests.finish_running() == RUNNING_MIN


def test_a_request_that_waits_for_its_client_loses_its_place(requests: Requests) -> None:
    begin_overload(requests.overload, patience_s=0)
    requests.send(MODEST_CALLS + 1)
    while not (requests.refused or MODEST_CALLS in requests.started):
        requests.settle()
    assert requests.finish_running() == MODEST_CALLS + 1


@pytest.mark.parametrize("other", [{"writes": False}, {"store": OF_OTHER_PROCESS}])
def test_a_stalled_disk_or_process_blocks_no_other_requests(requests: Requests, other: Any) -> None:
    begin_overload(requests.overload)
    requests.send(40)
    requests.send(1, **other)
    assert list(requests.started) == [*range(MODEST_CALLS), 40]


def test_a_stalled_store_blocks_no_other_store(requests: Requests, stopped: StoppedClock) -> None:
    requests.send(40)
    stopped.now += PATIENCE_S
    requests.give_up(stopped, 0.3)
    requests.send(40)
    requests.send(1, store=one_id_for_each(2, "healthy")[0])
    assert list(requests.started) == [*range(40 + MODEST_CALLS), 80]

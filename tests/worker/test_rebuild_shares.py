"""The schedule admits only as many rebuilds as leave room for other work."""

from dataclasses import replace
from math import inf
from typing import Any

import pytest

from pyesdb import select
from pyesdb.model.results import StoreReport, WatchedStore
from pyesdb.projections import Projection
from pyesdb.worker import Worker
from pyesdb.worker.scheduling.rebuild_shares import Rebuild
from pyesdb.worker.scheduling.schedule import Schedule

LARGE = Rebuild(None, None, is_large=True, is_urgent=True, is_sqlite=False)
QUIET = Rebuild(None, None, is_large=False, is_urgent=False, is_sqlite=False)
URGENT = Rebuild(None, None, is_large=False, is_urgent=True, is_sqlite=False)


class Jobs:
    """A schedule with 40 idle stores, whose turns end only when a test ends them."""

    def __init__(self, threads: int, *, has_consumer: bool = False) -> None:
        worker = Worker()
        projection = Projection("orders")
        projection.on("E")(print)
        worker.projection(projection, into="unused.db")
        if has_consumer:
            worker.consumer("mails", select.everything)(lambda _store, _event: None)
        self.schedule = Schedule(worker.plans.values(), threads, lambda _: 1)
        stores = [WatchedStore(f"t-{number}", 1, "running") for number in range(40)]
        self.schedule.update(StoreReport(b"", complete=True, stores=stores), 0)
        while running := self.take_all():
            for job in running:
                self.end(job)
        self.idle: list[Any] = [tenant.projections[0] for tenant in self.schedule.tenants()]

    def take_all(self) -> list[Any]:
        jobs: list[Any] = []
        while isinstance(turn := self.schedule.take(1), list):
            assert len(turn) == 1
            jobs += turn
        return jobs

    def end(self, job: Any) -> None:
        job.model = None
        self.schedule.end_turn(job, 1, inf)

    def request(self, rebuild: Rebuild | None, count: int) -> list[Any]:
        """End a turn of some stores with this request. Return the jobs that begin a turn."""
        for _ in range(count):
            job = self.idle.pop()
            assert self.schedule.begin_turn(job, 1)
            job.model = rebuild
            self.schedule.end_turn(job, 1, 1)
        return self.take_all()


@pytest.mark.parametrize(
    ("threads", "has_consumer", "expected"),
    [
        (8, False, [4, 2, 1, 1]),
        (8, True, [3, 2, 1, 1]),
        (16, False, [8, 6, 1, 1]),
        (4, False, [1, 1, 1, 1]),
        (2, False, [1, 1, 0, 0]),
        (1, False, [1, 0, 0, 0]),
    ],
    ids=str,
)
def test_each_kind_of_work_gets_its_share(
    threads: int, has_consumer: bool, expected: list[int]
) -> None:
    jobs = Jobs(threads, has_consumer=has_consumer)
    assert [len(jobs.request(kind, 10)) for kind in (LARGE, QUIET, URGENT, None)] == expected


def test_rebuilds_leave_threads_for_other_work() -> None:
    jobs = Jobs(8)
    assert len(jobs.request(URGENT, 20)) == 7
    assert len(jobs.request(None, 1)) == 1


def test_rebuilds_leave_connections_of_their_own_read_model() -> None:
    jobs = Jobs(8)
    assert len(jobs.request(replace(LARGE, model="pool", connections=4), 8)) == 1
    assert len(jobs.request(replace(URGENT, model="pool", connections=4), 8)) == 2
    assert len(jobs.request(replace(URGENT, model="file", connections=1), 8)) == 1


def test_small_stores_without_new_events_get_a_quarter_of_the_threads_in_sqlite() -> None:
    jobs = Jobs(16)
    running = jobs.request(replace(QUIET, is_sqlite=True), 8)
    others = replace(LARGE, is_sqlite=True), replace(URGENT, is_sqlite=True), QUIET
    assert [len(running), *(len(jobs.request(kind, 3)) for kind in others)] == [4, 3, 3, 3]
    jobs.end(running[0])
    assert len(jobs.take_all()) == 1


@pytest.mark.parametrize("threads", [1, 2, 3, 8])
def test_every_waiting_rebuild_gets_its_turn(threads: int) -> None:
    jobs = Jobs(threads)
    running = [job for kind in (LARGE, QUIET, URGENT) for job in jobs.request(kind, 10)]
    ended = 0
    while running:
        assert not jobs.schedule.is_idle()
        jobs.end(running.pop(0))
        ended += 1
        running += jobs.take_all()
    assert (ended, jobs.schedule.is_idle()) == (30, True)


def test_a_waiting_store_is_not_polled_but_a_new_event_makes_it_urgent() -> None:
    jobs = Jobs(8)
    waiting = jobs.idle[-10]
    assert len(jobs.request(QUIET, 10)) == 6
    assert jobs.schedule.next_time() == inf
    jobs.schedule.add_work([waiting], 1)
    assert jobs.take_all() == [waiting]


def test_the_last_turn_of_a_removed_store_waits_for_no_rebuild() -> None:
    jobs = Jobs(8)
    waiting = jobs.idle[-10]
    jobs.request(LARGE, 10)
    gone = WatchedStore(waiting.tenant.store_id, 1, "gone")
    jobs.schedule.update(StoreReport(b"", complete=False, stores=[gone]), 1)
    assert jobs.take_all() == [waiting]

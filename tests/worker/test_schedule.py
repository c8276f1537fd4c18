"""The order of turns, with a clock that the tests pass in."""

from math import inf
from types import SimpleNamespace
from typing import Any

from pyesdb.model.calls.queries import Reached
from pyesdb.model.results import StoreReport, WatchedStore
from pyesdb.worker.declaration import ProjectionPlan
from pyesdb.worker.jobs.state import Job
from pyesdb.worker.scheduling.schedule import BACKLOG_EVERY, OPEN_MAX, OPEN_S, Closing, Schedule

PLAN: Any = SimpleNamespace(name="notes")


def report(schedule: Schedule, *store_ids: str, complete: bool = False) -> None:
    stores = [WatchedStore(store_id, 1, "running") for store_id in store_ids]
    schedule.update(StoreReport(b"", complete, stores), 0)


def started(*store_ids: str) -> Schedule:
    schedule = Schedule([PLAN], 8, lambda _: 1)
    report(schedule, *store_ids, complete=True)
    return schedule


def take(schedule: Schedule, now: float = 0) -> Job:
    jobs = schedule.take(now)
    assert isinstance(jobs, list)
    return jobs[0]


def test_a_change_during_a_turn_causes_another_turn_after_it() -> None:
    schedule = started("a")
    job = take(schedule)
    report(schedule, "a")
    assert schedule.take(0) is None
    schedule.end_turn(job, 0, inf)
    schedule.end_turn(take(schedule), 0, inf)
    assert schedule.take(0) is None


def test_a_job_gets_a_turn_when_it_is_due() -> None:
    schedule = started("a")
    for _ in range(500):
        schedule.end_turn(take(schedule), 0, 1.5)
        report(schedule, "a")
    schedule.end_turn(take(schedule), 0, 1.0)
    assert len(schedule._timers) < 200
    assert (schedule.next_time(), schedule.take(0.9)) == (1.0, None)
    schedule.end_turn(take(schedule, 1.0), 1.0, inf)
    assert schedule.take(1.5) is None


def test_changes_do_not_shorten_the_pause_of_a_failed_job() -> None:
    schedule = started("a")
    job = take(schedule)
    report(schedule, "a")
    schedule.end_turn(job, 0, 1.0, paused=True)
    report(schedule, "a")
    assert schedule.take(0.9) is None
    assert schedule.take(1.0) == [job]


def test_changed_stores_go_first_but_the_backlog_advances() -> None:
    schedule = started(*"abcdefgh")
    report(schedule, *"efgh", "new")
    order = [take(schedule).tenant.store_id for _ in range(BACKLOG_EVERY + 2)]
    assert order == ["new", "e", "f", "a", "g", "h"]


def test_a_complete_report_removes_the_stores_that_it_does_not_list() -> None:
    schedule = started("a", "b")
    report(schedule, "b", complete=True)
    assert (schedule.status(0).stores, take(schedule).tenant.is_removed) == (1, True)


def test_known_progress_is_discarded_after_a_newer_report() -> None:
    schedule = started("a")
    tenant = take(schedule).tenant
    tenant.progress = tenant.report_count, Reached(7, 3)
    assert tenant.current_progress() == Reached(7, 3)
    tenant.entry = 8  # the replica lags
    assert tenant.current_progress() is None
    report(schedule, "a")
    assert tenant.current_progress() is None


def test_open_stores_are_limited_in_number_and_closed_after_a_while() -> None:
    schedule = started(*map(str, range(OPEN_MAX + 1)))
    for _ in range(OPEN_MAX + 1):
        job = take(schedule)
        job.tenant.is_open = True
        schedule.end_turn(job, 0, inf)
    first = schedule.take(0)
    assert isinstance(first, Closing)
    assert (first.store_id, schedule.take(0), schedule.next_time()) == ("0", None, OPEN_S)
    assert all(isinstance(schedule.take(OPEN_S), Closing) for _ in range(OPEN_MAX))
    assert schedule.next_time() == inf


def test_a_scheduled_check_survives_a_turn_and_does_not_shorten_a_pause() -> None:
    schedule = started("a")
    job = take(schedule)
    schedule.set_due([job], 0.9)
    schedule.end_turn(job, 0, inf)
    assert (schedule.take(0.8), schedule.take(0.9)) == (None, [job])
    schedule.end_turn(job, 1.0, 5.0, paused=True)
    schedule.set_due([job], 2.0)
    assert (schedule.take(4.9), schedule.take(5.0)) == (None, [job])


def test_a_timer_that_fires_during_a_turn_is_not_lost() -> None:
    schedule = started("a")
    schedule.end_turn(take(schedule), 0, 1.0)
    report(schedule, "a")
    job = take(schedule)
    assert schedule.take(1.0) is None
    schedule.end_turn(job, 0.99, 1.0)
    assert schedule.take(1.0) == [job]


def test_a_changed_store_that_needs_several_turns_does_not_wait_for_the_scan() -> None:
    schedule, order = started(*"abcdefgh"), ""
    report(schedule, "h")
    for _ in range(6):
        schedule.end_turn(job := take(schedule), 0, 0)
        order += job.tenant.store_id
    assert order == "hhahbh"


def test_held_stores_are_busy_and_a_changed_one_is_released_ahead_of_the_others() -> None:
    schedule = Schedule([PLAN], 8, lambda _: 1, holds=True)
    report(schedule, *"abcd", complete=True)
    assert (schedule.take(0), schedule.status(0).busy, schedule.is_idle()) == (None, 4, False)
    report(schedule, "b")
    for tenant in schedule.list_held(9):
        schedule.release(tenant, tenant.jobs, 0, is_changed=tenant.store_id == "d")
    assert [take(schedule).tenant.store_id for _ in range(4)] == list("bdac")


def test_a_scan_that_has_waited_for_a_lock_stays_behind_the_changed_stores() -> None:
    schedule = Schedule([ProjectionPlan("counts", PLAN, str, "model")], 8, lambda _: 1)
    report(schedule, *"abcd", complete=True)
    for _ in "abcd":
        schedule.end_turn(take(schedule), 0, 1.0, blocked=True)
    assert take(schedule, 1.0).tenant.store_id == "a"
    report(schedule, "d")
    assert take(schedule, 1.0).tenant.store_id == "d"

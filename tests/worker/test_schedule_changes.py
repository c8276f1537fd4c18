"""A schedule changes its times, skips missed ticks, or runs on request. No period runs twice."""

from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb import operations, select
from pyesdb.api.for_workers import store_backend
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping.shipper import Shipper
from pyesdb.model import commands as c
from pyesdb.model.calls import validation
from pyesdb.model.cron import Cron
from pyesdb.model.ticks import IN_UTC, ScheduledTick, append_tick, replace_tick, to_series
from pyesdb.server.access.rights import required_rights
from pyesdb.testing import FrozenClock, frozen_clock
from pyesdb.worker import ScheduleState, Tick, Worker
from pyesdb.worker.schedules import Recurrence
from tests.support.cli.fixtures import run_here
from tests.support.cluster.served import Served
from tests.support.scale.fixtures import not_replayed  # noqa: F401  (files are replaced)
from tests.support.summaries import close_stores, run_until_quiet
from tests.support.waiting import reaches
from tests.support.worker.harness import Harness, result_of

DAILY, MONTHLY, YEARLY = "0 3 * * *", "0 3 1 * *", "0 3 1 11 *"
STREAM = "$schedule:billing"


@pytest.fixture(autouse=True)
def clock() -> Iterator[FrozenClock]:
    with frozen_clock(at("01-10 00:00")) as frozen:  # a Thursday
        yield frozen


def at(text: str) -> datetime:
    return datetime.fromisoformat(f"2030-{text}Z")


class Billing:
    """The store t-a, whose schedule has its first tick."""

    def __init__(self, rig: Harness, cron: str, **options: Any) -> None:
        self.rig = rig
        self.store = rig.db.create_store("t-a")
        self.ticks: list[Tick] = []
        assert self.run(cron, **options) == []

    def declare(self, cron: str, name: str = "billing", **options: Any) -> Any:
        """`cron` may end with a zone."""

        async def handle_async(_: Any, tick: Tick) -> None:
            self.ticks.append(tick)

        expression, _, tz = cron.partition(" in ")
        worker = self.rig.worker()
        register = worker.schedule(name, expression, tz=tz or "UTC", **options)
        register(handle_async if self.rig.is_async else lambda _, tick: self.ticks.append(tick))
        return worker

    def run(self, cron: str, **options: Any) -> list[str]:
        """Run a new worker until it is idle, and return the local times of its ticks."""
        count = len(self.ticks)
        result_of(self.declare(cron, **options).run_until_idle())
        return [f"{tick.due:%m-%d %H:%M}" for tick in self.ticks[count:]]

    def run_now(self, cron: str = DAILY, **options: Any) -> Tick:
        worker = self.declare(cron, **options)
        return result_of(worker.run_now(options.get("name", "billing"), store_id="t-a"))

    def fail_once(self, cron: str, **options: Any) -> None:
        """Let a worker fail in the handler of the due tick, after it has appended the successor."""
        worker = self.rig.worker()
        worker.schedule("billing", cron, **options)(lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            worker.run_until_idle()

    def park(self, cron: str, **options: Any) -> None:
        """Let the first due tick fail for good. `run_until_idle` would count no attempt."""
        is_first = iter([True])

        def handle(_: Any, tick: Tick) -> None:
            if next(is_first, False):
                raise ValueError("The provider is down.")
            self.ticks.append(tick)

        worker = self.rig.worker()
        worker.schedule("billing", cron, max_retries=0, **options)(handle)
        with self.rig.running(worker):
            self.rig.until(lambda: self.store.subscription_info("billing").parked)
        self.run(cron, **options)

    def has_distinct_effects(self) -> bool:
        return len({tick.effect_id("invoice") for tick in self.ticks}) == len(self.ticks)


# -- a changed expression or zone


@pytest.mark.parametrize(
    ("before", "after", "until", "times"),
    [
        (MONTHLY, "0 4 1 * *", "03-02", ["02-01 04:00", "03-01 04:00"]),
        (MONTHLY, "0 2 1 * *", "03-02", ["02-01 02:00", "03-01 02:00"]),
        (MONTHLY, "0 3 L * *", "03-02", ["02-28 03:00"]),
        (MONTHLY, MONTHLY + " in America/Lima", "03-02", ["02-01 03:00", "03-01 03:00"]),
        ("0 0 1 * * in Asia/Tokyo", "0 0 1 * *", "03-02", ["02-01 00:00", "03-01 00:00"]),
        ("0 3 * * FRI", "0 3 * * SUN", "01-21", ["01-13 03:00", "01-20 03:00"]),
        ("0 1 * * *", "0 23 * * *", "01-12", ["01-10 23:00", "01-11 23:00"]),
        ("0 3 * * 1-5", "0 21 * * 1-5", "01-13", ["01-10 21:00", "01-11 21:00"]),
        ("0 3,15 * * *", "0 2,14 * * *", "01-11", ["01-10 02:00", "01-10 14:00"]),
        (DAILY, MONTHLY, "02-02", ["02-01 03:00"]),  # January's time precedes the beginning
    ],
)
def test_the_pending_tick_moves_within_its_period(
    local: Harness, clock: FrozenClock, before: str, after: str, until: str, times: list[str]
) -> None:
    billing = Billing(local, before)
    assert billing.run(after) == []
    clock.set(at(f"{until} 00:00"))
    assert billing.run(after) == times
    assert billing.has_distinct_effects()


@pytest.mark.parametrize(
    ("before", "after", "day", "expected"),
    [
        (MONTHLY, "0 3 30 * *", "2030-02-01", "2030-03-30"),  # its week has 30 January
        (MONTHLY, "0 3 29 * *", "2030-02-01", "2030-03-29"),
        ("0 3 10 * *", "0 3 31 * *", "2030-04-10", "2030-05-31"),  # 31 March is nearer
        ("0 3 1 1 *", "0 3 31 12 *", "2030-01-01", "2030-12-31"),  # its week begins in 2029
        ("0 3 31 12 *", "0 3 1 1 *", "2030-12-31", "2030-01-01"),  # its week ends in 2031
        ("0 3 * * FRI", "0 3 * * WED", "2030-02-01", "2030-01-30"),
    ],
)
def test_no_tick_moves_to_a_neighbouring_period(
    before: str, after: str, day: str, expected: str
) -> None:
    due = datetime.fromisoformat(f"{day} 03:00Z")
    assert Cron("billing", before, "UTC").find_last(due) == due
    assert f"{Cron('billing', after, 'UTC').find_in_period(due.date()):%Y-%m-%d}" == expected


@pytest.mark.usefixtures("not_replayed")
@pytest.mark.parametrize("options", [{}, {"after": at("01-01 12:00")}])
@pytest.mark.parametrize("is_removed", [False, True])
def test_a_restored_store_loses_no_period_of_a_changed_schedule(
    local: Harness, clock: FrozenClock, options: dict[str, Any], *, is_removed: bool
) -> None:
    billing = Billing(local, MONTHLY, **options)
    local.db.backup_store("t-a", local.folder / "backup")
    clock.set(at("03-10 00:00"))
    if is_removed:
        local.db.remove_store("t-a")
    local.db.restore_backup(local.folder / "backup", as_="t-a", replace=not is_removed)
    assert billing.run("0 4 1 * *", **options) == ["02-01 04:00", "03-01 04:00"]


def test_a_moved_tick_keeps_its_effect_ids_and_is_not_early(
    rig: Harness, clock: FrozenClock
) -> None:
    billing = Billing(rig, DAILY)
    clock.set(at("01-10 04:00") - timedelta(microseconds=1))
    assert billing.run("0 4 * * *") == []
    clock.set(at("01-10 04:00"))
    assert billing.run("0 4 * * *") == ["01-10 04:00"]
    unmoved = Tick("billing", "t-a", at("01-10 03:00"))
    assert billing.ticks[0].effect_id("invoice") == unmoved.effect_id("invoice")


@pytest.mark.parametrize(
    ("before", "after", "until", "times"),
    [
        (DAILY, "0 3 11 * *", "02-12", ["02-11 03:00"]),
        # this zone's next day begins before the previous tick
        (
            "0 23 * * * in Etc/GMT+1",
            "0 0 * * * in Asia/Tokyo",
            "01-13",
            ["01-12 00:00", "01-13 00:00"],
        ),
        # the same moments, so the successor of the moved tick would have its effect ids
        ("0 23 * * *", "0 0 * * * in Europe/Berlin", "01-13", ["01-12 00:00", "01-13 00:00"]),
    ],
)
def test_a_moved_tick_follows_the_previous_one(
    local: Harness, clock: FrozenClock, before: str, after: str, until: str, times: list[str]
) -> None:
    billing = Billing(local, before)
    clock.set(at("01-12 00:30"))
    assert billing.run(before)[-1].startswith("01-11")
    clock.set(at(f"{until} 00:00"))
    assert billing.run(after) == times
    assert billing.has_distinct_effects()


def test_a_later_after_moves_the_pending_tick(local: Harness, clock: FrozenClock) -> None:
    billing = Billing(local, DAILY)
    clock.set(at("01-13 12:00"))
    assert billing.run(DAILY, after=at("01-12 12:00")) == ["01-13 03:00"]


def test_a_retry_does_not_move_to_the_time_of_its_successor(
    local: Harness, clock: FrozenClock
) -> None:
    billing = Billing(local, DAILY)
    clock.set(at("01-10 03:00"))
    billing.fail_once(DAILY)
    clock.set(at("02-02 00:00"))
    assert billing.run(MONTHLY) == ["01-10 03:00", "02-01 03:00"]


@pytest.mark.parametrize(
    ("cron", "times"),
    [("0 4 1 * *", ["02-01 04:00"]), ("0 20 L * *", ["01-31 20:00"]), (MONTHLY, ["02-01 03:00"])],
)
def test_a_tick_without_an_offset_moves_to_the_nearest_time(
    local: Harness, clock: FrozenClock, cron: str, times: list[str]
) -> None:
    billing = Billing(local, MONTHLY)
    tick = ScheduledTick(at("02-01 03:00"), to_series("billing"), IN_UTC)
    store_backend(billing.store).submit(replace_tick(STREAM, 0, 1, tick))
    clock.set(at("02-02 00:00"))
    assert billing.run(cron) == times


@pytest.mark.parametrize("before", [YEARLY, MONTHLY])
def test_a_start_replaces_a_distant_tick(rig: Harness, clock: FrozenClock, before: str) -> None:
    billing = Billing(rig, before)
    assert billing.run(DAILY) == []
    info = billing.store.subscription_info("billing")
    assert (info.deferred, info.next_deferred) == (1, at("01-10 03:00"))
    clock.set(at("01-12 00:00"))
    assert billing.run(DAILY) == ["01-10 03:00", "01-11 03:00"]
    assert billing.store.verify().ok


@pytest.mark.parametrize("has_run", [False, True])
@pytest.mark.parametrize(
    ("before", "after", "until", "times"),
    [
        ("0 3 1 2 *", "0 3 1 2,8 *", "12-01", ["08-01 03:00"]),
        ("0 3 1 2,5 *", MONTHLY, "05-02", ["03-01 03:00", "04-01 03:00", "05-01 03:00"]),
        ("0 3 1 2,4 *", MONTHLY, "04-02", ["03-01 03:00", "04-01 03:00"]),
        ("0 3 1 2,4 *", "0 3 2 * * in Asia/Tokyo", "04-03", ["03-02 03:00", "04-02 03:00"]),
        (MONTHLY, "0 3 1,15 * *", "03-02", ["02-15 03:00", "03-01 03:00"]),
        (MONTHLY, "0 3 15 * *", "03-16", ["03-15 03:00"]),  # only moved
    ],
)
def test_a_more_frequent_schedule_skips_no_run(
    local: Harness,
    clock: FrozenClock,
    before: str,
    after: str,
    until: str,
    times: list[str],
    *,
    has_run: bool,
) -> None:
    clock.set(at("01-10 00:00" if has_run else "02-10 00:00"))
    billing = Billing(local, before)
    clock.set(at("02-10 00:00"))
    assert len(billing.run(before)) == has_run
    close_stores(local.db)
    assert billing.run(after) == []
    clock.set(at(f"{until} 00:00"))
    assert billing.run(after) == times
    assert billing.has_distinct_effects()


def test_a_replacement_does_not_repeat_the_previous_period(
    local: Harness, clock: FrozenClock
) -> None:
    billing = Billing(local, "0 3 1 2,5 *")
    clock.set(at("02-10 00:00"))
    assert billing.run("0 3 1 2,5 *") == ["02-01 03:00"]
    assert billing.run("0 3 15 * *") == []
    clock.set(at("04-16 00:00"))
    assert billing.run("0 3 15 * *") == ["03-15 03:00", "04-15 03:00"]


@pytest.mark.parametrize(
    ("before", "after", "times"),
    [
        ("UTC", "0 3 16 * *", ["04-16 03:00"]),
        ("America/Lima", "0 3 16 * * in America/Lima", ["04-16 03:00"]),
        ("Asia/Tokyo", "0 3 16 * * in Asia/Tokyo", ["04-16 03:00"]),
        ("UTC", "0 3 1,15 * *", ["03-15 03:00", "04-01 03:00", "04-15 03:00"]),
    ],
)
def test_a_start_does_not_repeat_the_period_of_a_tick_without_an_offset(
    local: Harness, clock: FrozenClock, before: str, after: str, times: list[str]
) -> None:
    """February is short, so the time that is nearest to 1 March is in February."""
    cron = Cron("billing", MONTHLY, before)
    march = ScheduledTick(cron.find_next(at("02-10 00:00")), to_series("billing"), IN_UTC)
    april = replace(march, due=cron.find_next(march.due))
    billing = Billing(local, f"{MONTHLY} in {before}")
    store_backend(billing.store).submit(replace_tick(STREAM, 0, 1, march))
    clock.set(march.due)
    store_backend(billing.store).submit(append_tick(STREAM, 1, april))
    assert billing.run(f"{MONTHLY} in {before}") == ["03-01 03:00"]
    assert billing.run(after) == []
    clock.set(at("04-17 00:00"))
    assert billing.run(after) == times


def test_a_start_does_not_repeat_the_period_of_a_moved_tick(
    local: Harness, clock: FrozenClock
) -> None:
    billing = Billing(local, DAILY)
    clock.set(at("02-02 00:00"))
    assert billing.run(MONTHLY) == ["02-01 03:00"]  # its stored time is in January
    assert billing.run("0 3 15 * *") == []
    clock.set(at("03-16 00:00"))
    assert billing.run("0 3 15 * *") == ["03-15 03:00"]


@pytest.mark.parametrize(
    ("before", "after", "runs_at", "due"),
    [
        (MONTHLY, "0 9 15 * * in America/New_York", "02-15 14:00", "02-15 14:00"),
        (DAILY, MONTHLY, "02-01 03:00", "02-01 03:00"),
        (DAILY, "0 4 * * *", "01-10 04:00", "01-10 04:00"),
        ("0 3 28 * *", "0 3 20 * *", "01-28 03:00", "01-20 03:00"),  # it runs late
    ],
)
def test_the_state_has_the_real_times_of_a_moved_tick(
    rig: Harness, clock: FrozenClock, before: str, after: str, runs_at: str, due: str
) -> None:
    def read_state() -> ScheduleState:
        close_stores(rig.local_db)
        return result_of(billing.declare(after).schedule_states("billing"))["t-a"]

    billing = Billing(rig, before)
    billing.run(after)
    assert read_state() == ScheduleState(next_due=at(runs_at))
    clock.set(at(runs_at))
    billing.run(after)
    assert [tick.due for tick in billing.ticks] == [at(due)] == [read_state().last_due]


def test_a_start_opens_a_closed_store_for_its_distant_tick(local: Harness) -> None:
    billing = Billing(local, YEARLY)
    close_stores(local.db)
    run_until_quiet(local, billing.declare(DAILY))
    assert billing.store.subscription_info("billing").next_deferred == at("01-10 03:00")


def test_a_start_recalls_a_tick_that_another_release_has_moved_far(
    local: Harness, clock: FrozenClock
) -> None:
    billing = Billing(local, DAILY)
    clock.set(at("01-11 12:00"))
    assert billing.run(YEARLY) == []
    assert billing.run(DAILY) == ["01-10 03:00", "01-11 03:00"]


@pytest.mark.parametrize("before", ["0 5 12 1 *", "0 3 12 1 *", "0 5 * * SAT", DAILY])
def test_a_reset_runs_no_replaced_tick(local: Harness, clock: FrozenClock, before: str) -> None:
    billing = Billing(local, before)
    billing.run(DAILY)
    billing.run_now()
    billing.run(DAILY)
    billing.store.reset_subscription("billing", after=0)
    clock.set(at("01-12 12:00"))
    assert billing.run(DAILY) == ["01-10 00:00", "01-10 03:00", "01-11 03:00", "01-12 03:00"]


def waits_for(worker: Worker, due: str) -> bool:
    status = worker.status()
    return bool(status.schedules) and status.schedules[0].next_due == at(due) and not status.busy


@pytest.mark.parametrize("previous", [YEARLY, "0 3 10 * *"], ids=["defers", "appends"])
def test_a_running_worker_skips_no_time_because_of_the_previous_release(
    local: Harness, clock: FrozenClock, previous: str
) -> None:
    billing = Billing(local, DAILY)
    worker = billing.declare(DAILY)
    with local.running(worker):
        local.until(lambda: waits_for(worker, "01-10 03:00"))
        for day in 10, 11:
            clock.set(at(f"01-{day} 03:00"))  # the running worker sleeps for real hours
            billing.run(previous)
            billing.store.append("s", pyesdb.NewEvent("E"))
            local.until(partial(waits_for, worker, f"01-{day + 1} 03:00"))
    assert [tick.due for tick in billing.ticks] == [at("01-10 03:00"), at("01-11 03:00")]


@pytest.mark.parametrize("other", [YEARLY, MONTHLY, "0 4 * * *", "0 1,2 * * *"])
def test_two_running_releases_do_not_replace_a_tick_in_turns(local: Harness, other: str) -> None:
    billing = Billing(local, YEARLY)
    workers = [billing.declare(DAILY), billing.declare(other)]
    due = "01-10 01:00" if "1,2" in other else "01-10 03:00"
    with local.running(workers[0]):
        local.until(lambda: waits_for(workers[0], "01-10 03:00"))
        with local.running(workers[1]):
            local.until(lambda: all(waits_for(worker, due) for worker in workers))
    assert billing.store.stats().position == 2 + ("1,2" in other)


def test_a_worker_does_not_recall_a_tick_that_it_has_moved_far_itself(
    local: Harness, clock: FrozenClock
) -> None:
    billing = Billing(local, "0 0 * * * in Pacific/Kiritimati")
    clock.set(at("01-10 10:00"))
    assert billing.run("30 23 * * * in Pacific/Pago_Pago") == []
    info = billing.store.subscription_info("billing")
    assert (info.next_deferred, billing.store.stats().position) == (at("01-12 10:30"), 1)


@pytest.mark.parametrize(
    ("before", "after", "due"),
    [
        ("0 5 * * FRI", DAILY, "01-11 05:00"),
        ("0 3 20 2,5,8,11 *", "0 3 15 * *", "02-20 03:00"),
    ],
)
def test_a_worker_does_not_recall_a_tick_that_waits_for_its_stored_time(
    local: Harness, monkeypatch: pytest.MonkeyPatch, before: str, after: str, due: str
) -> None:
    """An equal tick would wait as long, so the worker would replace it without end."""

    async def fail(*_: Any) -> None:
        raise Killed

    billing = Billing(local, before)
    close_stores(local.db)
    monkeypatch.setattr(Recurrence, "_replace", fail)
    assert billing.run(after) == []
    assert billing.store.subscription_info("billing").next_deferred == at(due)


def test_a_replacement_by_the_previous_release_does_not_repeat_a_moved_run(
    local: Harness, clock: FrozenClock
) -> None:
    billing, monthly = Billing(local, DAILY), "0 5 10 * *"
    clock.set(at("01-10 05:00"))
    assert billing.run(monthly) == ["01-10 05:00"]
    assert billing.run(DAILY) == []
    close_stores(local.db)
    clock.set(at("02-11 00:00"))
    assert billing.run(monthly) == ["02-10 05:00"]


class Killed(BaseException):
    """Ends a worker between two of its steps."""


ZONES = "UTC", "Europe/Berlin", "America/Los_Angeles", "Asia/Kolkata", "Pacific/Auckland"
PERIODS: dict[str, tuple[list[str], int, Callable[[datetime], int]]] = {
    "month": (["1 * *", "1 * *", "15 * *", "L * *"], 31, lambda due: due.year * 12 + due.month),
    "week": (["* * MON", "* * THU", "* * SUN"], 7, lambda due: (due.toordinal() - 1) // 7),
    "day": (["* * *"], 1, lambda due: due.toordinal()),
}
"""The expressions' last three fields, the period's days, and the number of a time's period."""


@pytest.mark.parametrize("period", PERIODS)
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=pytest.mark.long if seed else pytest.mark.slow)
        for seed in range(10)
    ],
)
def test_each_period_runs_once_while_releases_move_it(
    clock: FrozenClock, monkeypatch: pytest.MonkeyPatch, period: str, seed: int
) -> None:
    """Either of two releases takes each step, mostly near a due time, and may be killed in it."""
    random = Random(f"{period} {seed}")
    days, length, to_number = PERIODS[period]
    periods: dict[object, int] = {}
    risk = 0.0

    def maybe_die() -> None:
        if random.random() < risk:
            raise Killed

    def bill(_: Any, tick: Tick) -> None:
        maybe_die()
        assert tick.due <= clock.now
        number = to_number(tick.due)
        assert periods.setdefault(tick.effect_id("invoice"), number) == number
        maybe_die()

    async def append_or_die(*args: Any) -> bool:
        maybe_die()
        return await append(*args)

    def release() -> tuple[Cron, Worker]:
        hour = random.choice([0, 2, 23, random.randrange(24)])
        expression = f"{random.choice([0, 30])} {hour} {random.choice(days)}"
        zone = random.choice(ZONES)
        worker = Worker(prefix="shop", concurrency=1)
        worker.schedule("billing", expression, tz=zone, max_retries=1000)(bill)
        return Cron("billing", expression, zone), worker

    append = Recurrence._append
    monkeypatch.setattr(Recurrence, "_append", append_or_die)
    clock.set(
        at(random.choice(["03-03 00:00", "03-24 00:00", "10-20 00:00"]))
    )  # clocks change soon
    releases = [release(), release()]
    with pyesdb.open(":memory:") as db:
        db.create_store("shop")
        releases[0][1].run_until_idle(db)
        risk = 0.15
        for _ in range(40):
            if random.random() < 0.4:
                releases = [releases[1], release()]
            due = random.choice(releases)[0].find_next(clock.now).astimezone(UTC)
            shift = timedelta(seconds=random.choice([-3600, -1, 0, 0, 1, 3600]))
            outage = timedelta(days=length * random.uniform(0, 3) * (random.random() < 0.1))
            clock.set(max(clock.now, due + shift + outage))
            for _, worker in random.choices(releases, k=random.choice([1, 2])):
                with suppress(Killed):
                    worker.run_until_idle(db)
        risk = 0.0
        clock.move(days=2 * length + 2)
        cron, worker = releases[1]
        worker.run_until_idle(db)
    numbers = list(periods.values())
    assert len(numbers) >= 10
    assert {later - earlier for earlier, later in pairwise(sorted(numbers))} == {1}
    assert max(numbers) == to_number(cron.find_last(clock.now))


# -- missed ticks


@pytest.mark.parametrize(
    ("cron", "until", "times"),
    [
        ("*/15 * * * *", "01-20 00:20", ["01-20 00:15"]),
        (DAILY, "01-10 03:00", ["01-10 03:00"]),
        (DAILY, "01-11 03:00", ["01-11 03:00"]),
        (DAILY, "01-20 02:59", ["01-19 03:00"]),
        ("30 2 * * * in Europe/Berlin", "10-27 01:10", ["10-27 02:30"]),  # in the repeated hour
    ],
)
def test_missed_last_runs_only_the_newest_tick(
    rig: Harness, clock: FrozenClock, cron: str, until: str, times: list[str]
) -> None:
    billing = Billing(rig, cron, missed="last")
    clock.set(at(until))
    assert billing.run(cron, missed="last") == times
    [tick] = billing.ticks
    assert tick.effect_id("mail") == Tick("billing", "t-a", tick.due).effect_id("mail")
    assert billing.store.subscription_info("billing").deferred == 1
    assert len(list(billing.store.read_all(system=True))) <= 3  # no event for each missed time


def test_missed_last_still_retries_a_tick_that_has_begun(
    local: Harness, clock: FrozenClock
) -> None:
    billing = Billing(local, DAILY, missed="last")
    clock.set(at("01-10 03:00"))
    billing.fail_once(DAILY, missed="last")
    clock.set(at("01-15 12:00"))
    assert billing.run(DAILY, missed="last") == ["01-10 03:00", "01-15 03:00"]


def test_missed_last_replays_a_tick_that_was_parked_after_an_outage(
    local: Harness, clock: FrozenClock
) -> None:
    billing = Billing(local, DAILY)
    clock.set(at("01-11 12:00"))
    billing.park(DAILY)
    billing.store.replay_parked("billing")
    assert billing.run(DAILY, missed="last") == ["01-10 03:00"]


def test_a_skipped_tick_stays_skipped_after_a_kill(
    local: Harness, clock: FrozenClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    billing, append = Billing(local, DAILY, missed="last"), Recurrence._append

    async def append_and_die(*args: Any) -> bool:
        await append(*args)
        raise Killed

    clock.set(at("01-11 12:00"))
    with monkeypatch.context() as patch, pytest.raises(Killed):  # noqa: PT012
        patch.setattr(Recurrence, "_append", append_and_die)
        billing.run(DAILY, missed="last")
    assert billing.declare(DAILY).schedule_states("billing")["t-a"].outcome is None
    assert billing.run(DAILY, missed="last") == ["01-11 03:00"]


# -- a run on request


def test_run_now_adds_one_tick_and_leaves_the_pending_one(rig: Harness, clock: FrozenClock) -> None:
    billing = Billing(rig, DAILY)
    for _ in range(2):
        tick = billing.run_now()
        assert billing.run(DAILY) == ["01-10 00:00"]
        assert billing.ticks[-1].effect_id("invoice") == tick.effect_id("invoice")
    clock.set(at("01-11 03:00"))
    assert billing.run(DAILY) == ["01-10 03:00", "01-11 03:00"]
    pending = Tick("billing", "t-a", at("01-10 03:00"))
    assert billing.ticks[2].effect_id("invoice") == pending.effect_id("invoice")
    assert billing.has_distinct_effects()
    assert billing.store.verify().ok


@pytest.mark.parametrize("is_scavenged", [False, True])
def test_many_runs_on_request_do_not_hide_the_previous_tick(
    local: Harness, clock: FrozenClock, *, is_scavenged: bool
) -> None:
    billing = Billing(local, DAILY)
    clock.set(at("01-11 12:00"))
    assert billing.run(DAILY) == ["01-10 03:00", "01-11 03:00"]
    for _ in range(12):
        billing.run_now()
        billing.run(DAILY)
    if is_scavenged:
        billing.store.scavenge()
    close_stores(local.db)
    clock.set(at("02-12 00:00"))
    assert billing.run("0 3 11 * *") == ["02-11 03:00"]


def test_run_now_reaches_a_running_worker(rig: Harness) -> None:
    billing = Billing(rig, DAILY)
    worker = billing.declare(DAILY)
    with rig.running(worker):
        rig.until(lambda: worker.status().schedules and worker.status().schedules[0].next_due)
        billing.run_now()
        rig.until(lambda: reaches(len(billing.ticks), 1))


@pytest.mark.parametrize("options", [{}, {"missed": "last"}])
def test_an_extra_tick_neither_moves_nor_is_skipped(
    local: Harness, clock: FrozenClock, options: dict[str, Any]
) -> None:
    billing = Billing(local, DAILY)
    billing.run_now()
    clock.set(at("01-11 03:30"))
    assert billing.run("0 4 * * *", **options) == ["01-10 00:00", "01-10 04:00"]


def test_missed_last_skips_no_extra_tick(local: Harness, clock: FrozenClock) -> None:
    billing = Billing(local, DAILY)
    clock.set(at("01-10 12:00"))
    billing.run_now()
    clock.set(at("01-12 12:00"))
    assert billing.run(DAILY, missed="last") == ["01-10 12:00", "01-12 03:00"]


@pytest.mark.slow
def test_a_cluster_replaces_a_tick_and_runs_one_now(served: Served, tmp_path: Path) -> None:
    with pyesdb.open(served.url(1), timeout=60) as db:
        billing = Billing(Harness(db, served.url(0), tmp_path, is_async=False), YEARLY)
        assert billing.run(DAILY) == []
        billing.run_now()
        assert billing.run(DAILY) == ["01-10 00:00"]
        info = billing.store.subscription_info("billing")
        assert (info.deferred, info.next_deferred) == (1, at("01-10 03:00"))


def test_run_now_follows_a_renaming(local: Harness, clock: FrozenClock) -> None:
    billing = Billing(local, DAILY)
    renamed: dict[str, Any] = {"name": "invoices", "replaces": "billing"}
    with pytest.raises(pyesdb.ConflictError, match="has not begun"):
        billing.run_now(**renamed)
    billing.run(DAILY, **renamed)
    billing.run_now(**renamed)
    clock.set(at("01-11 03:00"))
    assert billing.run(DAILY, **renamed) == ["01-10 00:00", "01-10 03:00", "01-11 03:00"]


def test_run_now_is_refused_while_a_tick_is_unfinished(local: Harness, clock: FrozenClock) -> None:
    billing = Billing(local, DAILY)
    clock.set(at("01-10 03:00"))
    with billing.store.consume("billing") as consumer:
        consumer.get(timeout=60)
        with pytest.raises(pyesdb.ConflictError, match=r"unfinished tick.*No tick was added"):
            billing.run_now()
    assert billing.run(DAILY) == ["01-10 03:00"]
    billing.run_now()
    with pytest.raises(pyesdb.ConflictError, match="unfinished tick"):
        billing.run_now()
    assert billing.run(DAILY) == ["01-10 03:00"]


@pytest.mark.parametrize("on_poison", ["park_event", "park_stream"])
def test_run_now_is_refused_until_a_parked_tick_is_replayed(
    local: Harness, clock: FrozenClock, on_poison: str
) -> None:
    billing = Billing(local, DAILY, on_poison=on_poison)
    clock.set(at("01-10 09:00"))
    billing.park(DAILY, on_poison=on_poison)
    with pytest.raises(pyesdb.ConflictError, match=r"at position 1\. No tick.*Replay or discard"):
        billing.run_now()
    billing.store.replay_parked("billing")
    assert billing.run(DAILY) == ["01-10 03:00"]
    billing.run_now()
    assert billing.run(DAILY) == ["01-10 09:00"]


@pytest.mark.parametrize(("way", "times"), [("replay", ["01-10 03:00"]), ("discard", [])])
def test_an_operator_gets_past_an_old_parked_tick(
    local: Harness, clock: FrozenClock, command: Callable[..., Any], way: str, times: list[str]
) -> None:
    billing = Billing(local, DAILY)
    clock.set(at("01-10 09:00"))
    billing.park(DAILY)
    clock.set(at("02-10 09:00"))
    billing.run(DAILY)
    billing.store.scavenge()
    close_stores(local.db)
    worker, run_now = billing.declare(DAILY), ["--run-now", "billing", "--store", "t-a"]
    refusal = command(worker, *run_now)
    assert (refusal.code != 0, "Replay or discard" in " ".join(refusal.err.split())) == (True, True)
    status = command(worker, "--status", "--store", "t-a")
    assert "pyesdb sub replay billing --all --store t-a" in status.out + status.err
    options = ["--store", "t-a", "--data", str(local.target), *["--yes"] * (way == "discard")]
    assert run_here("sub", way, "billing", "--all", *options).code == 0
    assert billing.run(DAILY) == times
    assert command(worker, *run_now).code == 0
    assert billing.run(DAILY) == ["02-10 09:00"]


def test_run_now_leaves_a_tick_that_is_already_due(local: Harness, clock: FrozenClock) -> None:
    billing = Billing(local, DAILY)
    clock.set(at("01-10 03:00"))
    billing.run_now()
    assert billing.run(DAILY) == ["01-10 03:00", "01-10 03:00"]
    assert billing.has_distinct_effects()


def test_a_restore_replays_replaced_ticks(local: Harness, clock: FrozenClock) -> None:
    billing, url = Billing(local, YEARLY), (local.folder / "bucket").as_uri()
    with closing(Shipper(node_of(local.db), url)) as shipper, pyesdb.open(":memory:") as target:
        shipper.ship()
        billing.run(DAILY)
        billing.run_now()
        shipper.ship()
        operations.restore_store(target, "t-a", url=url)
        clock.set(at("01-10 03:00"))
        billing.declare(DAILY).run_until_idle(target)
        assert target.store("t-a").subscription_info("billing").deferred == 1
    assert [tick.due for tick in billing.ticks] == [at("01-10 00:00"), at("01-10 03:00")]


@pytest.mark.parametrize(
    "limit", [{"max_event_bytes": 64}, {"max_append_bytes": 64}, {"max_append_events": 1}]
)
def test_no_limit_on_appends_stops_a_schedule(
    rig: Harness, clock: FrozenClock, limit: dict[str, Any]
) -> None:
    billing = Billing(rig, DAILY)
    rig.db.update_store("t-a", **limit)
    billing.run_now()
    clock.set(at("01-10 03:00"))
    assert billing.run(DAILY) == ["01-10 00:00", "01-10 03:00"]
    with pytest.raises(pyesdb.LimitExceeded):
        billing.store.append("s", [pyesdb.NewEvent("E", {"text": "x" * 64})] * 2)


def test_extra_ticks_count_for_no_quota(local: Harness) -> None:
    billing = Billing(local, DAILY)
    event = pyesdb.NewEvent("E")
    plain = local.db.create_store("plain")
    plain.append("s", event)
    local.db.update_store("t-a", max_bytes=plain.stats().bytes)
    billing.run_now()
    billing.store.append("s", event)
    with pytest.raises(pyesdb.LimitExceeded, match="max_bytes"):
        billing.store.append("s", pyesdb.NewEvent("E"))


def test_run_now_names_a_wrong_schedule_or_store(local: Harness) -> None:
    worker = Billing(local, DAILY).declare(DAILY)
    worker.consumer("notes", select.everything)(local.note)
    local.db.create_store("unserved")
    local.db.create_store("t-new")
    local.db.freeze_store("t-a")
    for name, store_id, error in [
        ("notes", "t-a", pyesdb.RequestError),
        ("unknown", "t-a", pyesdb.RequestError),
        ("billing", None, pyesdb.RequestError),
        ("billing", "unserved", pyesdb.RequestError),
        ("billing", "t-missing", pyesdb.StoreNotFound),
        ("billing", "t-new", pyesdb.ConflictError),
        ("billing", "t-a", pyesdb.StoreFrozen),
    ]:
        with pytest.raises(error):
            worker.run_now(name, store_id=store_id)
    with pytest.raises(
        pyesdb.RequestError, match=r"no schedule named 'biling'\. It has: billing\."
    ):
        worker.run_now("biling", store_id="t-a")
    with pytest.raises(pyesdb.ConflictError, match="'billing' has not begun in store 't-new'"):
        worker.run_now("billing", store_id="t-new")


def test_the_command_runs_a_schedule_now(rig: Harness, command: Callable[..., Any]) -> None:
    billing = Billing(rig, DAILY)
    worker = billing.declare(DAILY + " in Europe/Berlin")
    assert "--run-now needs --store" in command(worker, "--run-now", "billing").err
    result = command(worker, "--run-now", "billing", "--store", "t-a")
    assert result.out == "added a tick of billing to t-a, due at 2030-01-10 01:00 CET\n"
    assert command(worker, "--run-now", "billing", "--store", "t-a").code != 0
    assert billing.run(DAILY) == ["01-10 00:00"]


def test_only_ticks_of_one_schedule_replace_a_tick() -> None:
    tick = ScheduledTick(at("01-10 03:00"), to_series("billing"))
    good = replace_tick(STREAM, 0, 1, tick, tick)
    validation.admit(good)
    other = append_tick("$schedule:other", 0, tick).appends
    for bad in [
        replace_tick("billing", 0, 1, tick),
        replace_tick(STREAM, 0, 1, tick, tick, tick),
        replace_tick(STREAM, 0, 1),
        replace(good, appends=good.appends[:1] + other),
        replace(good, begins=(STREAM,)),
        replace(good, created=(1, 1)),
        replace(good, appends=(c.stream_append(STREAM, 0, []),)),
    ]:
        with pytest.raises(pyesdb.InvalidEvent):
            validation.admit(replace(bad, digest=c.recompute_digest(bad)))
    with pytest.raises(pyesdb.RequestError, match="position"):
        validation.admit(replace(good, position=1 << 63))


def test_replacing_a_tick_needs_the_rights_of_a_consumer() -> None:
    command = replace_tick(STREAM, 0, 1, ScheduledTick(at("01-10 03:00"), to_series("billing")))
    assert required_rights(command, "t-a") == [("write", "t-a"), ("read", "t-a")]


def test_no_tick_replaces_the_deferred_event_of_a_consumer(local: Harness) -> None:
    store, worker = local.db.create_store("t-a"), local.worker()
    store.append("order", pyesdb.NewEvent("E"))
    worker.consumer("billing", select.everything)(lambda *_: timedelta(days=3))
    worker.run_until_idle()
    tick = ScheduledTick(at("01-10 03:00"), to_series("billing"))
    with pytest.raises(pyesdb.ConditionFailed):
        store_backend(store).submit(replace_tick(STREAM, -1, 1, tick))
    assert store.subscription_info("billing").deferred == 1

"""A schedule calls its handler once for each store and due time."""

import json
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from math import inf
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from zoneinfo import ZoneInfo

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.api.for_workers import store_backend
from pyesdb.engine.machine import claiming_new
from pyesdb.engine.node.upkeep.commit_detector import CommitDetector
from pyesdb.model import commands as c
from pyesdb.model.calls import validation
from pyesdb.model.ticks import ScheduledTick, append_tick, to_series
from pyesdb.operations.cleanup import find_idle_stores
from pyesdb.projections import Projection
from pyesdb.server.access.rights import Identity
from pyesdb.testing import FrozenClock, frozen_clock
from pyesdb.transfer import SourceConflict, copy_events, import_tenants
from pyesdb.worker import ScheduleStatus, Tick, Worker, scan
from pyesdb.worker.consumers import turns
from pyesdb.worker.consumers.polling import Poller
from pyesdb.worker.jobs.stores import TenantStores
from pyesdb.worker.schedules import Recurrence
from tests.support.cluster.served import Served
from tests.support.scale.fixtures import not_replayed  # noqa: F401  (files are replaced)
from tests.support.server.tools import serving
from tests.support.summaries import close_stores, is_quiet, run_until_quiet
from tests.support.waiting import equals, reaches, until
from tests.support.worker.harness import Harness, result_of

DAILY = "0 3 * * *"


@pytest.fixture(autouse=True)
def clock() -> Iterator[FrozenClock]:
    """Stands at 2030-01-01 00:00 UTC."""
    with frozen_clock() as frozen:
        yield frozen


@pytest.fixture
def visited(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The stores that the jobs of workers use."""
    store_ids, open_store = list[str](), TenantStores.open

    def record(stores: TenantStores, tenant: Any) -> Any:
        store_ids.append(tenant.store_id)
        return open_store(stores, tenant)

    monkeypatch.setattr(TenantStores, "open", record)
    # A watch that has just started also reports the files that this process has just written.
    monkeypatch.setattr(CommitDetector, "iter_changed", lambda *_: iter(()))
    return store_ids


def january(day: int, hour: int = 3) -> datetime:
    return datetime(2030, 1, day, hour, tzinfo=UTC)


class Ticks(list[Tick]):
    """Declares schedules, and collects their ticks. It fails on the days in `failing`."""

    def __init__(self, rig: Harness) -> None:
        self.rig = rig
        self.failing: set[int] = set()

    def declare(self, cron: str = DAILY, name: str = "billing", **options: Any) -> Any:
        def handle(_: Any, tick: Tick) -> None:
            if tick.due.day in self.failing:
                raise ValueError("The provider is down.")
            self.append(tick)

        async def handle_async(store: Any, tick: Tick) -> None:
            handle(store, tick)

        worker = self.rig.worker()
        worker.schedule(name, cron, **options)(handle_async if self.rig.is_async else handle)
        return worker

    def run(self, cron: str = DAILY, name: str = "billing", **options: Any) -> list[int]:
        """Run a new worker until it is idle, and return the days of its ticks."""
        count = len(self)
        result_of(self.declare(cron, name, **options).run_until_idle())
        return [tick.due.day for tick in self[count:]]


def start(
    rig: Harness, cron: str = DAILY, *, tz: str = "UTC", **settings: Any
) -> tuple[Ticks, Any]:
    """Create the store t-a, and give it its first tick."""
    store, ticks = rig.db.create_store("t-a", **settings), Ticks(rig)
    assert ticks.run(cron, tz=tz) == []
    return ticks, store


# -- due times


def test_each_store_gets_its_ticks_in_order_and_none_early(
    rig: Harness, clock: FrozenClock
) -> None:
    ticks, _ = start(rig)
    clock.set(january(1) - timedelta(microseconds=1))
    assert ticks.run() == []
    clock.set(january(1))
    rig.db.create_store("t-b")
    assert ticks.run() == [1]
    clock.set(january(4))
    ticks.run()
    days = {id_: [tick.due.day for tick in ticks if tick.store == id_] for id_ in ("t-a", "t-b")}
    assert days == {"t-a": [1, 2, 3, 4], "t-b": [2, 3, 4]}
    assert len({tick.effect_id(name) for tick in ticks for name in ("mail", "invoice")}) == 14


@pytest.mark.parametrize(
    ("cron", "begin", "hours", "times"),
    [
        ("30 2 * * *", "03-30 00:00", 72, ["30 02:30 CET", "31 03:00 CEST", "01 02:30 CEST"]),
        ("30 2 * * *", "10-26 00:00", 50, ["26 02:30 CEST", "27 02:30 CEST", "28 02:30 CET"]),
        ("30 * * * *", "10-27 00:00", 3, ["27 02:30 CEST", "27 02:30 CET", "27 03:30 CET"]),
        ("30 2 * * *", "10-27 01:10", 25, ["28 02:30 CET"]),  # begins in the repeated hour
    ],
)
def test_a_change_of_daylight_saving_time_loses_and_repeats_no_tick(
    local: Harness, clock: FrozenClock, cron: str, begin: str, hours: int, times: list[str]
) -> None:
    clock.set(datetime.fromisoformat(f"2030-{begin}Z"))
    ticks, _ = start(local, cron, tz="Europe/Berlin")
    clock.move(hours=hours)
    ticks.run(cron, tz="Europe/Berlin")
    assert [f"{tick.due:%d %H:%M %Z}" for tick in ticks] == times
    assert len({tick.effect_id("mail") for tick in ticks}) == len(times)


@pytest.mark.parametrize(
    ("cron", "days"),
    [
        ("@weekly", [6, 13, 20]),
        ("0 0 * * SAT-SUN", [5, 6, 12, 13, 19, 20]),
        ("0 0 * * sun-sun", [6, 13, 20]),
        ("0 0 * * 0-SUN", [6, 13, 20]),
        ("0 0 */2 * MON", [7]),
        ("0 0 2 * MON", [2, 7, 14]),
    ],
)
def test_the_days_of_an_expression_in_a_zone_object(
    local: Harness, clock: FrozenClock, cron: str, days: list[int]
) -> None:
    zone: Any = ZoneInfo("Asia/Tokyo")
    ticks, _ = start(local, cron, tz=zone)
    clock.set(january(20))
    assert ticks.run(cron, tz=zone) == days
    assert {f"{tick.due:%H:%M %Z}" for tick in ticks} == {"00:00 JST"}


def test_after_gives_a_store_the_ticks_since_its_creation(
    local: Harness, clock: FrozenClock
) -> None:
    local.db.create_store("t-a")
    clock.set(january(3, 12))
    local.db.create_store("t-b")
    clock.set(january(4))
    ticks = Ticks(local)
    ticks.run(after=january(2, 0))
    assert sorted((t.store, t.due.day) for t in ticks) == [
        ("t-a", 2),
        ("t-a", 3),
        ("t-a", 4),
        ("t-b", 4),
    ]
    assert ticks.run(name="later", after=january(6, 0)) == []
    clock.set(january(6))
    assert ticks.run(name="later", after=january(6, 0)) == [6, 6]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"cron": "@reboot"}, "five fields"),
        ({"cron": "0 0 3 * * *"}, "five fields"),
        ({"cron": timedelta(days=1)}, "five fields"),
        ({"cron": "0 24 * * *"}, "Bad hour"),
        ({"cron": "0 0 30 2 *"}, "Bad day-of-month"),
        ({"cron": "0 0 */20 * 1#2"}, "never due"),
        ({"tz": "Berlin"}, "time zone 'Berlin' is unknown"),
        ({"tz": "Europe"}, "time zone 'Europe' is unknown"),
        ({"tz": "a/" * 1000 + "a"}, "time zone 'a/a/.* is unknown"),
        ({"tz": ""}, "time zone '' is unknown"),
        ({"tz": None}, "time zone None is unknown"),
        ({"after": datetime(2030, 1, 1)}, "after"),  # noqa: DTZ001
        ({"missed": "none"}, "missed"),
        ({"batch": 10}, "batch"),
        ({"name": ""}, "name of a schedule"),
    ],
)
def test_a_bad_declaration_is_refused_at_once(options: dict[str, Any], text: str) -> None:
    with pytest.raises(pyesdb.RequestError, match=text):
        Worker().schedule(**{"name": "billing", "cron": DAILY, **options})


# -- failures


@pytest.mark.parametrize(
    ("on_poison", "days"), [("park_event", [2, 3, 1]), ("park_stream", [1, 2, 3])]
)
def test_a_parked_tick_shows_in_the_status_and_ends_nothing(
    rig: Harness, clock: FrozenClock, on_poison: str, days: list[int]
) -> None:
    ticks, store = start(rig)
    ticks.failing = {1}
    clock.set(january(3))
    worker = ticks.declare(max_retries=0, on_poison=on_poison)
    with rig.running(worker):
        rig.until(lambda: store.subscription_info("billing").parked and is_quiet(worker))
        rig.until(lambda: reaches(len(ticks), days.index(1)))
        [entry] = result_of(ticks.declare(on_poison=on_poison).behind("billing"))
        assert "The provider is down" in entry.error
        ticks.failing = set()
        store.replay_parked("billing")
        rig.until(lambda: reaches(len(ticks), 3))
        healthy = (ScheduleStatus("billing", january(4), 0),)
        rig.until(lambda: equals(worker.status().schedules, healthy))
    assert [tick.due.day for tick in ticks] == days
    assert store.stats().position == 4


def test_by_default_ticks_continue_after_one_that_is_already_parked(
    rig: Harness, clock: FrozenClock
) -> None:
    ticks, store = start(rig)
    ticks.failing = {1}
    clock.set(january(3))
    worker = ticks.declare(max_retries=0, on_poison="park_stream")
    with rig.running(worker):
        rig.until(lambda: store.subscription_info("billing").parked and is_quiet(worker))
    assert ticks == []
    assert ticks.run(max_retries=0) == [2, 3]
    assert store.subscription_info("billing").parked == 1


def test_a_replay_just_after_an_empty_poll_repeats_no_tick(
    local: Harness, clock: FrozenClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    ticks, store = start(local)
    clock.set(january(3))
    ticks.failing = {1}
    worker = ticks.declare(max_retries=0, on_poison="park_stream")
    with local.running(worker):
        local.until(lambda: store.subscription_info("billing").parked and is_quiet(worker))
    ticks.failing = set()
    read_info, read_version = pyesdb.Store.subscription_info, Recurrence.read_version

    def replay_and_read_info(store: pyesdb.Store, name: str) -> Any:
        store.replay_parked(name)
        return read_info(store, name)

    def prepare_replay(recurrence: Recurrence, store: Any) -> Any:
        monkeypatch.setattr(pyesdb.Store, "subscription_info", replay_and_read_info)
        return read_version(recurrence, store)

    monkeypatch.setattr(Recurrence, "read_version", prepare_replay)
    store.append("wakes-the-worker", NewEvent("E"))
    with local.running(ticks.declare(max_retries=0, on_poison="park_stream")):
        local.until(lambda: any(tick.due.day == 3 for tick in ticks))
    assert [tick.due.day for tick in ticks] == [1, 2, 3]


@pytest.mark.parametrize("until_idle", [False, True])
def test_a_discard_just_before_an_empty_poll_does_not_end_a_schedule(
    local: Harness, clock: FrozenClock, monkeypatch: pytest.MonkeyPatch, *, until_idle: bool
) -> None:
    ticks, store = start(local)
    clock.set(january(1))
    with store.consume("billing") as consumer:  # the tick has no successor yet
        consumer.nack(consumer.get(timeout=60), "park")
    store.append("wakes-the-worker", NewEvent("E"))
    read_version, poll = Recurrence.read_version, Poller._poll

    def discard_and_poll(poller: Poller, job: Any, **options: Any) -> Any:
        if store.discard_parked("billing") and not until_idle:
            until(lambda: job.must_poll)  # the poll consumes this notice
        return poll(poller, job, **options)

    def prepare_discard(recurrence: Recurrence, store: Any) -> Any:
        monkeypatch.setattr(Poller, "_poll", discard_and_poll)
        return read_version(recurrence, store)

    monkeypatch.setattr(Recurrence, "read_version", prepare_discard)
    if until_idle:
        assert ticks.run(on_poison="park_stream") == [1]
        return
    with local.running(ticks.declare(on_poison="park_stream")):
        local.until(lambda: store.subscription_info("billing").next_deferred == january(2))


def test_a_tick_that_another_worker_has_just_claimed_is_not_appended_again(
    local: Harness, clock: FrozenClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    ticks, _ = start(local)
    poll, lost_polls = Poller._poll, [inf, inf]

    async def lose_claim(poller: Poller, job: Any, **options: Any) -> float:
        wait_s = await poll(poller, job, **options)
        return lost_polls.pop() if lost_polls else wait_s

    monkeypatch.setattr(Poller, "_poll", lose_claim)
    assert ticks.run(max_retries=1) == []
    assert not lost_polls
    clock.set(january(1))
    assert ticks.run() == [1]


def test_a_failing_tick_holds_the_later_ones_back(local: Harness, clock: FrozenClock) -> None:
    ticks, _ = start(local)
    ticks.failing = {1}
    clock.set(january(2))
    worker = ticks.declare()
    with local.running(worker):
        local.until(lambda: worker.status().schedules and worker.status().schedules[0].failing)
        assert "The provider is down" in worker.status().failures[0].error
    assert ticks == []
    ticks.failing = set()
    clock.move(hours=1)
    assert ticks.run() == [1, 2]


def test_the_command_shows_the_next_time_and_a_late_tick(
    local: Harness, clock: FrozenClock, command: Callable[..., Any]
) -> None:
    local.db.create_store("t-a")
    ticks = Ticks(local)
    worker = ticks.declare(tz="Europe/Berlin")
    assert [entry.lag for entry in worker.behind("billing")] == [1]
    assert "(0 3 * * *, Europe/Berlin) waits for a worker" in command(worker, "--status").out
    worker.run_until_idle()
    document = json.loads(command(worker, "--status", "--json").out)
    assert (document["name"], document["store"], document["lag"]) == ("billing", "t-a", 0)
    assert datetime.fromisoformat(document["next_due"]) == january(1, 2)
    output = command(ticks.declare("0 9 * * *", tz="Europe/Berlin"), "--status").out
    assert "all stores are up to date" in output
    assert (
        "schedule billing (0 9 * * *, Europe/Berlin) is next due at 2030-01-01 09:00 CET" in output
    )
    clock.set(january(1))
    assert [entry.lag for entry in worker.behind("billing")] == [1]
    close_stores(local.db)
    assert [entry.lag for entry in worker.behind("billing")] == [1]
    local.db.store("t-a").update_subscription("billing", max_retries=1)
    assert [entry.lag for entry in ticks.declare(max_retries=2).behind("billing")] == [1]


def test_the_command_fails_while_a_tick_is_retried(
    local: Harness, clock: FrozenClock, command: Callable[..., Any]
) -> None:
    ticks, store = start(local)
    clock.set(january(1))
    with store.consume("billing") as consumer:
        event = consumer.get(timeout=60)
        assert command(ticks.declare(), "--status").code == 0  # a first attempt does not count
        consumer.nack(event, reason="The provider is down.", delay=60)
    result = command(ticks.declare(), "--status")
    assert (result.code, "and fails in 1 store" in result.out) == (1, True)
    document = json.loads(command(ticks.declare(), "--status", "--json").out)
    assert ("The provider is down" in document["error"], document["next_due"]) == (True, None)


def test_next_ticks_has_the_running_stores(rig: Harness, clock: FrozenClock) -> None:
    ticks, _ = start(rig)
    rig.db.freeze_store("t-a")
    clock.set(january(2))
    rig.db.create_store("t-b")
    ticks.run()
    worker = ticks.declare()
    assert result_of(worker.next_ticks("billing")) == {"t-b": january(3)}
    rig.db.thaw_store("t-a")
    close_stores(rig.local_db)
    assert result_of(worker.next_ticks("billing")) == {"t-a": january(1), "t-b": january(3)}
    worker.consumer("notes", select.everything)(rig.note)
    with pytest.raises(pyesdb.RequestError, match="no schedule named"):
        result_of(worker.next_ticks("notes"))


@pytest.mark.parametrize("after", [0, "end"])
def test_a_reset_does_not_end_a_schedule(local: Harness, clock: FrozenClock, after: Any) -> None:
    ticks, store = start(local)
    store.reset_subscription("billing", after=after)
    close_stores(local.db)
    clock.set(january(2))
    assert ticks.run() == [1, 2]


def test_a_frozen_store_gets_its_ticks_after_the_thaw(rig: Harness, clock: FrozenClock) -> None:
    ticks, _ = start(rig)
    rig.db.freeze_store("t-a")
    clock.set(january(2))
    assert ticks.run() == []
    rig.db.thaw_store("t-a")
    assert ticks.run() == [1, 2]


@pytest.mark.slow
def test_a_schedule_needs_only_the_rights_of_a_consumer(local: Harness, clock: FrozenClock) -> None:
    local.db.create_store("t-a")
    clock.set(january(2))
    identity = Identity("worker", ("t-*",), frozenset({"read", "write"}))
    with serving(local.db, authenticate=lambda _: identity) as server:
        ticks = Ticks(Harness(local.db, server.url(), local.folder, is_async=False))
        assert ticks.run(after=january(1, 0)) == [1, 2]
        assert ticks.declare().next_ticks("billing") == {"t-a": january(3)}


@pytest.mark.slow
def test_a_cluster_runs_a_schedule(served: Served, tmp_path: Path, clock: FrozenClock) -> None:
    with pyesdb.open(served.url(1), timeout=60) as db:
        rig = Harness(db, served.url(0), tmp_path, is_async=False)
        stores, ticks = [db.create_store(f"t-{number}") for number in range(3)], Ticks(rig)
        served.nodes.catch_up()
        clock.set(january(3))  # a cluster's log ignores this clock, so the ticks must be past
        first, second = [ticks.declare(after=january(1, 0)) for _ in range(2)]
        with rig.running(first), Harness(db, None, tmp_path, is_async=False).running(second):
            rig.until(lambda: reaches(len(ticks), 9))
            waiting = (ScheduleStatus("billing", january(4), 0),)
            rig.until(lambda: equals(first.status().schedules, waiting))
        for store in stores:
            assert [tick.due.day for tick in ticks if tick.store == store.id] == [1, 2, 3]


# -- deploys


@pytest.mark.parametrize("is_deferred", [True, False])
def test_a_renamed_schedule_keeps_its_ticks_and_effect_ids(
    local: Harness, clock: FrozenClock, *, is_deferred: bool
) -> None:
    ticks, store = start(local)
    if not is_deferred:  # as if no worker had claimed the tick yet
        store.reset_subscription("billing", after=0)
    clock.set(january(3))
    assert ticks.run(name="invoices", replaces="billing") == [1, 2, 3]
    assert ticks[2].effect_id("mail") == Tick("billing", "t-a", january(3)).effect_id("mail")
    assert ticks[2].effect_id("mail") != Tick("invoices", "t-a", january(3)).effect_id("mail")
    clock.set(january(4))
    assert ticks.run(name="invoices") == [4]
    assert [info.name for info in store.subscriptions()] == ["invoices"]


def test_a_removed_schedule_needs_no_discard_pending(local: Harness) -> None:
    _, store = start(local)
    assert local.worker().remove_consumer("billing") == ["t-a"]
    assert store.subscriptions() == []


def test_a_new_subscription_gets_no_earlier_ticks(local: Harness, clock: FrozenClock) -> None:
    ticks, store = start(local)
    clock.set(january(2))
    ticks.run()
    store.remove_subscription("billing")
    clock.set(january(9, 0))
    assert ticks.run(after=january(1, 0)) == []
    clock.set(january(9))
    assert ticks.run(after=january(1, 0)) == [9]


@pytest.mark.parametrize("options", [{"name": "timers"}, {"replaces": "timers"}])
def test_a_schedule_cannot_continue_a_consumer(local: Harness, options: dict[str, Any]) -> None:
    local.db.create_store("t-a").save_subscription("timers", select.everything)
    with pytest.raises(pyesdb.SubscriptionAlreadyExists, match="--remove-consumer timers"):
        Ticks(local).run(**options)


# -- the events of a schedule


@pytest.mark.parametrize("retention", [{"max_age": timedelta(minutes=1)}, {"max_count": 1}])
def test_retention_hides_no_tick(
    local: Harness, clock: FrozenClock, retention: dict[str, Any]
) -> None:
    ticks, store = start(local, **retention)
    for day in 2, 3:
        clock.set(january(day, 0))
        result = store.scavenge()
        assert (result.events, result.erased) == (0, True)
        assert ticks.run() == [day - 1]
    assert store.verify().ok


@pytest.mark.parametrize("quota", [{"max_events": 1}, {"max_streams": 1}, {"max_bytes": 50}])
def test_quotas_neither_refuse_nor_count_ticks(
    local: Harness, clock: FrozenClock, quota: dict[str, Any]
) -> None:
    ticks, store = start(local, **quota)
    clock.set(january(2))
    assert ticks.run() == [1, 2]
    store.append("first", NewEvent("E"))
    with pytest.raises(pyesdb.LimitExceeded, match=next(iter(quota))):
        store.append("second", NewEvent("E"))
    clock.set(january(4))
    assert ticks.run() == [3, 4]


def test_only_a_tick_can_be_appended_to_a_schedule() -> None:
    tick = append_tick("$schedule:a", -1, ScheduledTick(january(1), to_series("a")))
    validation.admit(tick)
    kind, id_, *_, data, _, _ = record = tick.appends[0].events[0]
    for events in [record, record], [(kind, id_, None, None, b" " * len(data), b"", ())]:
        part = c.stream_append("$schedule:a", -1, events)
        with pytest.raises(pyesdb.InvalidEvent):
            validation.admit(replace(tick, appends=(part,)))


@pytest.mark.parametrize("has_event", [True, False])
def test_ticks_do_not_keep_a_store_from_being_idle(
    local: Harness, clock: FrozenClock, *, has_event: bool
) -> None:
    store, ticks = local.db.create_store("t-a"), Ticks(local)
    if has_event:
        store.append("s", NewEvent("E"))
    for day in 2, 4:
        clock.set(january(day))
        ticks.run()

    def list_idle() -> list[datetime]:
        idle = find_idle_stores(local.db, [store.info()], timedelta(days=3), Mock())
        return [written for _, written in idle]

    assert list_idle() == [january(1, 0)]
    store.append("s", NewEvent("E"))
    clock.set(january(5))
    ticks.run()
    assert list_idle() == []


def test_whatever_selects_everything_gets_no_tick(local: Harness, clock: FrozenClock) -> None:
    ticks, store = start(local)
    projected: list[int] = []
    projection = Projection("all")
    projection.on()(lambda _, event: projected.append(event.position))
    position = store.append("s", NewEvent("E")).position
    clock.set(january(2))
    worker = ticks.declare()
    worker.consumer("notes", select.everything)(local.note)
    worker.projection(projection, into=local.into)
    with local.running(worker):
        local.until(lambda: reaches(len(ticks), 2))
        projection.wait_for(store, local.into("t-a"), store.stats().position)
        condition = pyesdb.AppendCondition(select.everything, after=position)
        positions = [position, store.append("s", NewEvent("E"), condition=condition).position]
        local.until(lambda: reaches((len(local.handled), len(projected)), (2, 2)))
    clock.set(january(4))
    worker.run_until_idle()
    worker.run_until_idle()
    assert [tick.due.day for tick in ticks] == [1, 2, 3, 4]
    assert [event.position for event in store.read_all()] == projected == positions
    assert local.handled == [("t-a", position) for position in positions]
    assert list(store.streams()) == ["s"]
    assert worker.behind("all") == worker.behind("notes") == []


def test_an_import_of_old_times_names_the_schedule_that_came_first(
    local: Harness, clock: FrozenClock
) -> None:
    source = local.db.create_store("source")
    source.append("s", NewEvent("E"))
    clock.move(days=2)
    _, store = start(local)
    with pytest.raises(pyesdb.RequestError, match=r"'billing'.*Stop the workers.*keep_created=F"):
        copy_events(source, store)
    assert copy_events(source, store, keep_created=False).events == 1


def test_a_store_with_only_ticks_is_free_for_an_imported_tenant(
    local: Harness, tmp_path: Path
) -> None:
    _, store = start(local)
    (table := tmp_path / "events.csv").write_text("tenant,stream,type\na,s,E\n")
    import_tenants(local.db, table, store_by="tenant", prefix="t-")
    assert [event.type for event in store.read_all()] == ["E"]
    used = local.db.create_store("t-b")
    Ticks(local).run()
    used.append("s", NewEvent("E"))
    table.write_text("tenant,stream,type\nb,s,E\n")
    with pytest.raises(SourceConflict, match="is in use"):
        import_tenants(local.db, table, store_by="tenant", prefix="t-")


def test_a_copy_of_an_earlier_state_gets_no_tick_from_before_the_copy(
    local: Harness, clock: FrozenClock
) -> None:
    ticks, _ = start(local)
    clock.set(january(3))
    ticks.run()
    # the second event announces the second tick
    local.db.copy_store("t-a", "t-b", as_of=2, frozen=False)
    local.db.freeze_store("t-a")
    assert ticks.run() == []
    clock.set(january(4))
    assert ticks.run() == [4]


# -- many stores


@pytest.mark.usefixtures("visited")
def test_a_tick_costs_four_commits_and_no_query_but_polls(
    local: Harness, clock: FrozenClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    ticks, store = start(local)
    close_stores(local.db)
    monkeypatch.setattr(scan, "WAIT_MAX_S", 0.01)
    monkeypatch.setattr(turns, "WAIT_MAX_S", 0.01)  # a turn may come before the clock is set
    worker, calls, backend = ticks.declare(), list[str](), type(store_backend(store))

    def spy_on(name: str) -> None:
        original = getattr(backend, name)

        def record(self: object, request: object, *args: Any, **options: Any) -> Any:
            calls.append(type(request).__name__)
            return original(self, request, *args, **options)

        monkeypatch.setattr(backend, name, record)

    spy_on("ask")
    spy_on("submit")
    with local.running(worker):
        local.until(lambda: worker.status().schedules and worker.status().schedules[0].next_due)
        clock.set(january(1))
        local.until(lambda: worker.status().schedules[0].next_due == january(2))
    others = [name for name in calls if name != "Poll"]
    assert others == ["Claim", "EventsAt", "AppendEvents", "Claim", "Settle"]


def test_a_waiting_schedule_moves_past_the_events_of_a_backlog(local: Harness) -> None:
    """Otherwise the status would show a lag, and each new worker would open the store."""
    ticks, store = start(local)
    worker = ticks.declare()
    with local.running(worker):
        local.until(lambda: worker.status().schedules and worker.status().schedules[0].next_due)
        store.append("s", [NewEvent("E")] * (claiming_new.EVENTS_MAX + 1))  # too many for the feed
        local.until(lambda: equals(worker.behind("billing"), []))


def test_a_waiting_worker_checks_only_its_clock(
    local: Harness, clock: FrozenClock, visited: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    ticks, _ = start(local)
    close_stores(local.db)
    monkeypatch.setattr(scan, "WAIT_MAX_S", 0.01)
    monkeypatch.setattr(turns, "WAIT_MAX_S", 0.01)
    monkeypatch.setattr(turns, "_skip_clock_check", check := Mock(wraps=turns._skip_clock_check))
    worker = ticks.declare()
    visited.clear()
    with local.running(worker):
        local.until(lambda: check.call_count >= 3)
        assert visited == []
        clock.set(january(1))
        local.until(lambda: worker.status().schedules[0].next_due == january(2))

        def opens_nothing() -> bool:
            visited.clear()
            count = check.call_count
            until(lambda: check.call_count >= count + 3)
            return not visited

        local.until(opens_nothing)
    assert len(ticks) == 1


@pytest.mark.parametrize(
    "count", [pytest.param(4, marks=pytest.mark.slow), pytest.param(1000, marks=pytest.mark.long)]
)
@pytest.mark.timeout(900)
def test_all_tenants_get_each_tick_once(
    local: Harness, clock: FrozenClock, visited: list[str], tmp_path: Path, count: int
) -> None:
    """Across an outage, the change to summer time, a set-back and two workers."""
    clock.set(datetime(2030, 3, 29, 12, tzinfo=UTC))
    store_ids = [local.db.create_store(f"t-{number}").id for number in range(count)]
    calls: list[tuple[str, Any]] = []

    def declare() -> Any:
        worker = local.worker()
        worker.consumer("notes", select.event_type("Billed"))(local.note)

        @worker.schedule("billing", "30 2 * * *", tz="Europe/Berlin")
        def bill(store: Any, tick: Tick) -> None:
            effect_id = tick.effect_id("invoice")
            store.append(
                "invoices", NewEvent("Billed", f"{tick.due:%d %H:%M}"), command_id=effect_id
            )
            calls.append((store.id, effect_id))

        return worker

    def run_two_workers(call_count: int) -> None:
        first, second = declare(), declare()
        other = Harness(local.db, local.target, tmp_path, is_async=False)
        with local.running(first), other.running(second):
            for goal in range(len(calls), call_count + 1, count):  # each wait has a time limit
                local.until(lambda goal=goal: len(calls) >= goal)

    declare().run_until_idle(timeout=600)
    clock.move(days=1)
    run_two_workers(count)
    local.db.backup_store("t-0", backup := tmp_path / "t-0.backup")
    clock.move(days=2)
    run_two_workers(3 * count)
    assert len(calls) == len(set(calls)) == 3 * count
    local.db.restore_backup(backup, replace=True)
    run_two_workers(3 * count + 2)
    declare().run_until_idle(timeout=600)  # it would get any further tick
    assert len(calls) == 3 * count + 2
    assert Counter(store_id for store_id, _ in set(calls)) == dict.fromkeys(store_ids, 3)
    assert len({effect_id for _, effect_id in calls}) == 3 * count
    for store_id in store_ids:
        invoices = [event.json() for event in local.db.store(store_id).read("invoices")]
        assert invoices == ["30 02:30", "31 03:00", "01 02:30"]

    close_stores(local.db)
    visited.clear()
    status = run_until_quiet(local, declare())
    assert visited == []
    assert status.schedules == (
        ScheduleStatus("billing", datetime(2030, 4, 2, 0, 30, tzinfo=UTC), 0),
    )

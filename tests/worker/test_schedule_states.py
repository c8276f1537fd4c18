"""An operator sees when a schedule last ran in a store, its outcome, and when it is next."""

import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from pyesdb.cli.commands import work_status
from pyesdb.testing import FrozenClock, frozen_clock
from pyesdb.worker import Defer, ScheduleState
from tests.support.summaries import close_stores
from tests.support.worker.billing import Billing, january
from tests.support.worker.harness import Harness, result_of


@pytest.fixture(autouse=True)
def clock() -> Iterator[FrozenClock]:
    with frozen_clock() as frozen:
        yield frozen


def start(rig: Harness) -> Billing:
    rig.db.create_store("t-a")
    billing = Billing(rig)
    billing.run()
    return billing


def state(billing: Billing, name: str = "billing", **options: Any) -> ScheduleState:
    """Read the state of t-a, which must be the same when the store is closed."""
    worker = billing.declare(name, **options)
    states = result_of(worker.schedule_states(name))
    close_stores(billing.rig.local_db)
    assert result_of(worker.schedule_states(name)) == states
    return states["t-a"]


def test_the_state_follows_the_ticks(rig: Harness, clock: FrozenClock) -> None:
    billing = start(rig)
    assert state(billing) == ScheduleState(None, None, january(1))
    clock.set(january(3))
    assert state(billing) == ScheduleState(None, None, january(1))
    billing.run()
    assert state(billing) == ScheduleState(january(3), "succeeded", january(4))


@pytest.mark.parametrize(("replays", "outcome"), [(True, "succeeded"), (False, "discarded")])
def test_a_failed_tick_is_a_success_only_after_its_replay(
    local: Harness, clock: FrozenClock, outcome: Any, *, replays: bool
) -> None:
    billing, store = start(local), local.db.store("t-a")
    clock.set(january(1))
    billing.park()
    assert state(billing) == ScheduleState(january(1), "parked", january(2))
    (store.replay_parked if replays else store.discard_parked)("billing")
    billing.run()
    assert state(billing) == ScheduleState(january(1), outcome, january(2))
    clock.set(january(2))
    billing.run()
    assert state(billing) == ScheduleState(january(2), "succeeded", january(3))


def test_an_unfinished_tick_is_no_success(local: Harness, clock: FrozenClock) -> None:
    billing, seen = start(local), list[ScheduleState]()
    worker = local.worker()

    @worker.schedule("billing", billing.cron)
    def bill(*_: Any) -> Defer:
        seen.append(billing.declare().schedule_states("billing")["t-a"])
        return Defer(january(1, 9))

    clock.set(january(1))
    worker.run_until_idle()
    assert seen == [ScheduleState(january(1), "running", january(2))]
    assert state(billing) == ScheduleState(january(1), "deferred", january(2))


def test_a_run_on_request_is_the_last_run(local: Harness, clock: FrozenClock) -> None:
    billing = start(local)
    clock.set(january(1, 1))
    billing.declare().run_now("billing", store_id="t-a")
    assert state(billing) == ScheduleState(january(1, 1), "queued", january(1))
    billing.run()
    assert state(billing) == ScheduleState(january(1, 1), "succeeded", january(1))


def test_a_replaced_tick_has_not_run(local: Harness, clock: FrozenClock) -> None:
    local.db.create_store("t-a")
    Billing(local, "0 3 1 11 *").run()
    billing = Billing(local)
    billing.run()
    assert state(billing) == ScheduleState(None, None, january(1))
    clock.set(january(1))
    local.db.store("t-a").reset_subscription("billing", after="end")
    assert state(billing).last_due is None


def test_a_renaming_keeps_the_last_run_and_a_copy_has_none(
    local: Harness, clock: FrozenClock
) -> None:
    billing = start(local)
    clock.set(january(1))
    billing.run()
    billing.run("invoices", replaces="billing")
    expected = ScheduleState(january(1), "succeeded", january(2))
    assert state(billing, "invoices", replaces="billing") == expected
    local.db.copy_store("t-a", "t-b", frozen=False)
    billing.run("invoices", replaces="billing")
    states = billing.declare("invoices").schedule_states("invoices")
    assert states["t-b"] == ScheduleState(None, None, january(2))


def test_the_command_lists_each_store_with_the_failures_first(
    local: Harness, clock: FrozenClock, command: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    billing = start(local)
    local.db.create_store("t-b")
    billing.run()
    local.db.freeze_store("t-a")
    clock.set(january(1))
    billing.park("t-b")
    local.db.thaw_store("t-a")
    billing.run()
    worker = billing.declare()
    monkeypatch.setattr(work_status, "_SCHEDULE_ROWS_MAX", 1)

    def run(*options: str) -> tuple[int, str]:
        result = command(worker, "--status", *options)
        return result.code, " ".join((result.out + result.err).split())

    code, text = run()
    assert code == 1
    assert "t-b 2030-01-01 03:00 UTC parked 2030-01-02 03:00 UTC and 1 more store" in text
    code, text = run("--store", "t-a")
    assert code == 0
    assert "replay" not in text
    assert text.startswith("schedule billing (0 3 * * *, UTC) is next due at 2030-01-02 03:00 UTC")
    assert text.endswith("t-a 2030-01-01 03:00 UTC succeeded 2030-01-02 03:00 UTC")
    code, text = run("--store", "t-b")
    assert (code, "The provider is down." in text) == (1, True)
    assert "use `pyesdb sub replay billing --all --store t-b`" in text
    code, text = run("--store", "t-c")
    assert (code, "No schedule of this worker runs in store 't-c'" in text) == (2, True)
    lines = map(json.loads, command(worker, "--status", "--json").out.splitlines())
    assert {(line["store"], line["outcome"], line["cron"], line["tz"]) for line in lines} == {
        ("t-a", "succeeded", "0 3 * * *", "UTC"),
        ("t-b", "parked", "0 3 * * *", "UTC"),
    }

"""Under another id, a store's ticks begin afresh. Under its own id, the pending tick stays."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.testing import FrozenClock, frozen_clock
from tests.support.cluster.served import Served
from tests.support.scale.fixtures import not_replayed  # noqa: F401  (files are replaced)
from tests.support.worker.billing import Billing, january
from tests.support.worker.harness import Harness


@pytest.fixture
def clock() -> Iterator[FrozenClock]:
    with frozen_clock() as frozen:
        yield frozen


@pytest.fixture
def billing(clock: FrozenClock, local: Harness) -> Billing:
    """On 10 January, t-a has a parked tick of the 1st, and a pending one of the 2nd."""
    billing = Billing(local)
    local.db.create_store("t-a").append("settings", NewEvent("E"))
    billing.run()
    clock.set(january(1))
    billing.park()
    clock.set(january(10, 0))
    return billing


def copy(rig: Harness, target: str) -> None:
    rig.db.freeze_store("t-a")
    rig.db.copy_store("t-a", target)


def restore(rig: Harness, target: str) -> None:
    rig.db.backup_store("t-a", rig.folder / "seed")
    if target != "t-a":
        rig.db.freeze_store("t-a")
    rig.db.restore_backup(rig.folder / "seed", as_=target, replace=target == "t-a")


def recover(rig: Harness, target: str) -> None:
    rig.db.remove_store("t-a")
    rig.db.recover_store("t-a", as_=target)


@pytest.mark.parametrize("create", [copy, restore, recover])
def test_another_id_gets_no_earlier_tick(
    local: Harness, billing: Billing, clock: FrozenClock, create: Callable[..., Any]
) -> None:
    create(local, "t-b")
    assert local.db.store("t-b").info().status == "frozen"
    clock.set(january(12, 0))
    local.db.thaw_store("t-b")
    assert billing.run() == []
    clock.set(january(13))
    assert billing.run() == [12, 13]
    store = local.db.store("t-b")
    assert store.subscription_info("billing").parked == 0
    assert store.verify().ok


@pytest.mark.parametrize("create", [restore, recover])
def test_the_same_id_keeps_its_ticks(
    local: Harness, billing: Billing, create: Callable[..., Any]
) -> None:
    create(local, "t-a")
    assert billing.run() == list(range(2, 10))
    assert local.db.store("t-a").subscription_info("billing").parked == 1


def test_with_after_a_copy_gets_the_ticks_since_its_creation(
    local: Harness, billing: Billing, clock: FrozenClock
) -> None:
    copy(local, "t-b")
    clock.set(january(12, 0))
    local.db.thaw_store("t-b")
    assert billing.run(after=january(1, 0)) == [10, 11]


@pytest.mark.slow
def test_a_cluster_drops_the_ticks_of_a_recovered_store(served: Served, tmp_path: Path) -> None:
    with pyesdb.open(served.url(1), timeout=60) as db:
        rig = Harness(db, served.url(0), tmp_path, is_async=False)
        db.create_store("t-a").append("settings", NewEvent("E"))
        served.nodes.catch_up()
        Billing(rig).run()
        assert len(db.store("t-a").subscriptions()) == 1
        recover(rig, "t-b")
        assert (db.store("t-b").subscriptions(), db.store("t-b").stats().events) == ([], 1)

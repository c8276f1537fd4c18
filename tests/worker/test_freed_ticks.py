"""A scavenge frees finished ticks, which count neither as events nor as a loss."""

from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.api.for_workers import store_backend
from pyesdb.engine.machine import ticks
from pyesdb.engine.node import scavenging
from pyesdb.engine.node.summaries.reading import read_facts
from pyesdb.engine.sqlite.files import edit_staging
from pyesdb.model.calls import browsing
from pyesdb.model.calls import queries as q
from pyesdb.operations.cleanup import read_write_time
from pyesdb.projections import RebuildRefused
from pyesdb.testing import FrozenClock, frozen_clock
from tests.support.cluster.served import Served
from tests.support.scale.fixtures import not_replayed  # noqa: F401  (files are replaced)
from tests.support.scale.tools import node_of
from tests.support.worker.billing import Billing, january
from tests.support.worker.harness import Harness


@pytest.fixture(autouse=True)
def clock() -> Iterator[FrozenClock]:
    with frozen_clock() as frozen:
        yield frozen


@pytest.fixture
def _keep_two(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ticks, "KEPT", 2)


keeps_two = pytest.mark.usefixtures("_keep_two")


def start(rig: Harness, cron: str = "0 3 * * *", **settings: Any) -> tuple[Billing, Any]:
    store, billing = rig.db.create_store("t-a", **settings), Billing(rig, cron)
    billing.run()
    return billing, store


def alternate(billing: Billing, store: Any, clock: FrozenClock, days: range) -> None:
    """On each day, run the tick, and append an event to a stream of its own."""
    for day in days:
        clock.set(january(day))
        billing.run()
        store.append(f"s-{day}", NewEvent("E"))


def list_ticks(store: Any) -> list[int]:
    """Return the versions of the remaining ticks. Version 0 is due on 1 January."""
    events = store.read_all(select=select.stream("$schedule:billing"), system=True)
    return [event.version for event in events]


def test_a_schedule_keeps_twenty_finished_ticks(rig: Harness, clock: FrozenClock) -> None:
    billing, store = start(rig)
    clock.set(january(25))
    billing.run()
    result = store.scavenge()
    assert (result.events, result.erased, result.held_by) == (0, True, ())
    assert list_ticks(store) == list(range(5, 26))
    assert (store.verify().ok, store.stats().needs_rewrite) == (True, False)
    clock.set(january(26))
    assert billing.run() == [26]


@keeps_two
def test_a_parked_tick_stays_and_can_be_replayed(local: Harness, clock: FrozenClock) -> None:
    billing, store = start(local)
    alternate(billing, store, clock, range(1, 3))
    clock.set(january(3))
    billing.park()
    clock.set(january(9))
    billing.run()
    assert store.scavenge().erased
    assert (list_ticks(store), store.verify().ok) == ([2, 3, 7, 8, 9], True)
    store.replay_parked("billing")
    assert billing.run() == [3]
    store.scavenge()
    assert (list_ticks(store), store.verify().ok) == ([7, 8, 9], True)


@keeps_two
def test_ticks_that_a_reset_will_repeat_stay(local: Harness, clock: FrozenClock) -> None:
    billing, store = start(local)
    clock.set(january(6))
    billing.run()
    store.reset_subscription("billing", after=0)
    store.scavenge()
    assert list_ticks(store) == list(range(7))


@keeps_two
def test_version_7_frees_nothing(
    local: Harness, clock: FrozenClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ticks, "FREES_TICKS_SINCE", 99)
    billing, store = start(local)
    clock.set(january(6))
    billing.run()
    store.scavenge()
    assert list_ticks(store) == list(range(7))


@keeps_two
@pytest.mark.parametrize("has_loss", [False, True])
def test_a_projection_loses_only_real_events(
    local: Harness, clock: FrozenClock, *, has_loss: bool
) -> None:
    billing, store = start(local)
    projection, into = local.projection(), local.into("t-a")
    alternate(billing, store, clock, range(1, 3))
    projection.catch_up(store, into)
    alternate(billing, store, clock, range(3, 9))
    if has_loss:
        store.delete_stream("s-4")
    assert store.scavenge().events == has_loss
    assert store.verify().ok
    examined = store_backend(store).ask(
        q.Examine(0, None, system=False, page=100, counts_removed=True)
    )
    assert examined.removed.total == sum(count for _, count in examined.removed.gaps) == has_loss
    projection.catch_up(store, into)
    assert projection.status(store, into).loss == ("scavenged" if has_loss else None)
    projection.rebuild(store, into, accept_loss=has_loss)
    assert local.count("t-a") == 8 - has_loss


@keeps_two
def test_freed_ticks_do_not_excuse_a_later_loss(local: Harness, clock: FrozenClock) -> None:
    billing, store = start(local)
    projection, into = local.projection(), local.into("t-a")
    alternate(billing, store, clock, range(1, 7))
    store.scavenge()
    projection.rebuild(store, into)
    store.delete_stream("s-1")
    store.scavenge()
    with pytest.raises(RebuildRefused):
        projection.rebuild(store, into)


@keeps_two
@pytest.mark.parametrize("quota", [{"max_events": 1}, {"max_streams": 1}, {"max_bytes": 50}])
def test_freed_ticks_give_no_room_in_a_quota(
    local: Harness, clock: FrozenClock, quota: dict[str, Any]
) -> None:
    billing, store = start(local, **quota)
    clock.set(january(6))
    billing.run()
    store.scavenge()
    store.append("first", NewEvent("E"))
    with pytest.raises(pyesdb.LimitExceeded, match=next(iter(quota))):
        store.append("second", NewEvent("E"))


@keeps_two
@pytest.mark.parametrize("as_of", [1, 4, 7, 14, 16, None])
def test_a_copy_of_an_earlier_state_has_exact_counts(
    local: Harness, clock: FrozenClock, as_of: int | None
) -> None:
    billing, store = start(local)
    alternate(billing, store, clock, range(1, 9))
    store.delete_stream("s-2")
    store.scavenge()
    local.db.copy_store("t-a", "t-b", as_of=as_of, frozen=False)
    copy = local.db.store("t-b")
    for day in 9, 14:
        assert copy.stats().events == len(copy.read_all().to_list())
        assert copy.verify().ok
        clock.set(january(day))
        billing.run()
        copy.scavenge()
    assert list_ticks(copy)[-3:] == list_ticks(copy)


@keeps_two
def test_verify_still_finds_a_missing_event(local: Harness, clock: FrozenClock) -> None:
    billing, store = start(local)
    alternate(billing, store, clock, range(1, 7))
    store.scavenge()
    path = node_of(local.db).runtime("t-a").path
    with edit_staging(path, None) as connection:
        connection.execute("DELETE FROM event WHERE position = 3")
    assert any("events are missing" in problem.what for problem in store.verify().problems)


@keeps_two
@pytest.mark.parametrize("has_event", [True, False])
def test_counts_and_the_last_event_leave_out_ticks(
    local: Harness, clock: FrozenClock, *, has_event: bool
) -> None:
    billing, store = start(local)
    created = store.info().created
    for hours in (1, 1) if has_event else ():
        clock.move(hours=hours)
        store.append("s", NewEvent("E"))
    written = created + timedelta(hours=2 * has_event)
    size = store.stats().bytes
    clock.set(january(8))
    billing.run()
    for _ in range(2):
        stats = store.stats()
        sample = node_of(local.db).runtime("t-a").ask(lambda reader: read_facts(reader, 0)).sample
        for counts in stats, sample.figures:
            assert (counts.events, counts.streams, counts.bytes) == (2 * has_event, has_event, size)
        assert sample.last_event == (written if has_event else None)
        assert read_write_time(local.db, store.info()) == written
        types = store_backend(store).ask(browsing.EventTypes()).types
        assert [count.type for count in types] == ["E"] * has_event
        store.scavenge()


def test_a_scheduled_scavenge_waits_for_enough_ticks(
    local: Harness, clock: FrozenClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scavenging, "_TICKS", 3)
    billing, _ = start(local)
    for day, expected in (22, False), (23, True):
        clock.set(january(day))
        billing.run()
        assert scavenging.is_worthwhile(node_of(local.db).runtime("t-a")) == expected


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    "days", [pytest.param(8, marks=pytest.mark.slow), pytest.param(365, marks=pytest.mark.stress)]
)
def test_the_file_does_not_grow_with_the_ticks(
    local: Harness, clock: FrozenClock, days: int
) -> None:
    billing, store = start(local, "*/15 * * * *")
    projection, into = local.projection(), local.into("t-a")
    sizes: list[int] = []
    for count in 1, days - 1:
        store.append("s", NewEvent("E"))
        for _ in range(count):
            clock.move(days=1)
            assert len(billing.run()) == 96
        store.scavenge()
        sizes.append(node_of(local.db).runtime("t-a").path.stat().st_size)
        projection.catch_up(store, into)
    print(f"bytes after 1 day and after {days} days: {sizes}")
    assert sizes[1] <= 1.2 * sizes[0]
    assert (projection.status(store, into).loss, store.verify().ok) == (None, True)
    projection.rebuild(store, into)
    assert local.count("t-a") == 2


@keeps_two
@pytest.mark.slow
def test_all_replicas_free_the_same_ticks(
    served: Served, tmp_path: Path, clock: FrozenClock
) -> None:
    with pyesdb.open(served.url(1), timeout=60) as db:
        rig = Harness(db, served.url(0), tmp_path, is_async=False)
        store, billing = db.create_store("t-a"), Billing(rig)
        served.nodes.catch_up()
        clock.set(january(6))  # a cluster's log ignores this clock, so the ticks must be past
        assert billing.run(after=january(1, 0)) == [1, 2, 3, 4, 5, 6]
        store.scavenge()
        for node in range(3):
            with pyesdb.open(served.url(node) + "?consistency=linearizable", timeout=60) as other:
                assert list_ticks(other.store("t-a")) == [4, 5, 6]
                assert other.store("t-a").verify().ok

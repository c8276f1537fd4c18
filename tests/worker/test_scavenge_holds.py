"""Which events a scavenge keeps for the projections that workers have reported."""

import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.embedded.database import node_of
from pyesdb.engine.node import projection_holds, scavenging
from pyesdb.engine.node.watching import workers as registry
from pyesdb.model.calls.worker_reports import ProjectionFailure
from pyesdb.model.commands import SCAVENGE_BOUND
from pyesdb.operations.scavenge_schedule import RETRY_S, ScavengeSchedule
from pyesdb.runtime.concurrency.groups import ConsumerGroups
from tests.support.clock import Clock
from tests.support.replicated.nodes import replicate
from tests.support.restarted import UsedDirectories
from tests.support.worker.reported import NOW, ReportedWorker


@pytest.fixture(autouse=True)
def no_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(projection_holds, "WAIT_S", 0.0)


@pytest.fixture
def db(data_dir: Path, used_directories: UsedDirectories) -> Iterator[pyesdb.Database]:
    used_directories.copy_to(data_dir)
    with pyesdb.open(data_dir, durability="os") as db:
        yield db


@pytest.fixture
def shop(db: pyesdb.Database) -> pyesdb.Store:
    return create_shop(db)


def create_shop(db: pyesdb.Database) -> pyesdb.Store:
    """Five events. Those at 1 to 4 are hidden, and alternate between two streams."""
    shop = db.create_store("shop", tags=["eu"])
    for stream in "a", "b", "a", "b", "stays":
        shop.append(stream, NewEvent("E"))
    shop.delete_stream("a")
    shop.delete_stream("b")
    return shop


def stored(store: pyesdb.Store) -> list[int]:
    return [event.position for event in store.read_all(hidden=True)]


def on_pause(monkeypatch: pytest.MonkeyPatch, action: Any) -> None:
    """Let a scavenge wait without a limit, and call `action` in place of each pause."""
    monkeypatch.setattr(projection_holds, "WAIT_S", 3600.0)
    fake = SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: action())
    monkeypatch.setattr(projection_holds, "time", fake)


@pytest.mark.parametrize("is_replicated", [False, True])
def test_only_the_events_past_the_lowest_checkpoint_stay(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch, is_replicated: bool
) -> None:
    if is_replicated:
        replicate(monkeypatch)
    with pyesdb.open(data_dir, durability="os") as db:
        shop = create_shop(db)
        workers = {name: ReportedWorker(db, name) for name in ("slow", "slower", "current")}
        for worker, checkpoint in zip(workers.values(), (3, 2, 4), strict=True):
            worker.report(shop, checkpoint)
        result = shop.scavenge()
        assert (result.events, result.held_by_projections) == (2, ("slow", "slower"))
        assert (result.erased, result.held_by, result.kept_by_cluster) == (False, (), False)
        assert stored(shop) == [3, 4, 5]
        assert not shop.subscriptions()
        assert shop.verify().ok
        for worker in workers.values():
            worker.report(shop, 4)
        result = shop.scavenge()
        assert (result.events, result.held_by_projections, stored(shop)) == (2, (), [5])
        assert result.erased or is_replicated


def test_subscriptions_and_projections_are_named_separately(
    db: pyesdb.Database, shop: pyesdb.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.save_subscription("mail", select.stream("a"), after=0)
    ReportedWorker(db).report(shop, 2)
    resets: list[object] = []
    monkeypatch.setattr(ConsumerGroups, "reset", lambda _: resets.append(None))
    with shop.consume("mail"):
        result = shop.scavenge()
    assert (result.held_by, result.held_by_projections) == (("mail",), ("counts",))
    assert stored(shop) == [1, 3, 4, 5]
    assert not resets  # consumers keep their claims


def test_no_client_can_take_the_name_of_the_bound(shop: pyesdb.Store) -> None:
    with pytest.raises(pyesdb.RequestError):
        shop.save_subscription(SCAVENGE_BOUND, select.everything)


def test_a_scavenge_waits_only_for_the_events_that_were_hidden_at_its_start(
    db: pyesdb.Database, shop: pyesdb.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker, checkpoints = ReportedWorker(db), [4, 3]
    worker.report(shop, 2)

    def advance() -> None:
        shop.append("late", NewEvent("E"))
        shop.delete_stream("late")
        worker.report(shop, checkpoints.pop())

    on_pause(monkeypatch, advance)
    result = shop.scavenge()
    assert (result.events, result.held_by_projections, checkpoints) == (4, (), [])
    assert stored(shop) == [5, 6, 7]


def test_a_projection_that_has_passed_the_hidden_events_causes_no_wait(
    db: pyesdb.Database, shop: pyesdb.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.append("a", NewEvent("E"))  # a visible event in a stream with hidden ones
    ReportedWorker(db).report(shop, 4, waiting_since=NOW)
    on_pause(monkeypatch, lambda: pytest.fail("The scavenge waits."))
    result = shop.scavenge()
    assert (result.events, result.held_by_projections, result.erased) == (4, (), True)


def test_events_that_become_hidden_between_two_steps_stay(
    db: pyesdb.Database, shop: pyesdb.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scavenging, "_SWEEP", 1)
    ReportedWorker(db).report(shop, 4)

    def hide_more(done: int, _total: int) -> None:
        if done == 1:
            shop.append("b", NewEvent("E"))
            shop.delete_stream("b")
            shop.delete_stream("stays")

    assert shop.scavenge(on_progress=hide_more).events == 4
    assert stored(shop) == [5, 6]


def test_expired_events_are_kept_too(db: pyesdb.Database, clock: Clock) -> None:
    shop = db.create_store("shop", max_age=60)
    shop.append("s", [NewEvent("E"), NewEvent("E")])
    ReportedWorker(db).report(shop, 1)
    clock.move(seconds=61)
    assert (shop.scavenge().held_by_projections, stored(shop)) == (("counts",), [2])


@pytest.mark.parametrize("reason", ["failure", "ended", "reader", "prefix", "tag", "dropped"])
def test_a_projection_holds_nothing(
    db: pyesdb.Database, shop: pyesdb.Store, monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    options: dict[str, Any] = {
        "reader": {"may_write": False},
        "prefix": {"prefix": "t-"},
        "tag": {"tags": ("eu", "us")},
    }
    worker = ReportedWorker(db, **options.get(reason, {}))
    if reason == "dropped":
        monkeypatch.setattr(registry, "BYTES_MAX", 0)
    if reason not in ("prefix", "tag"):
        worker.report(shop, 0, failure=ProjectionFailure("", NOW) if reason == "failure" else None)
    if reason == "ended":
        worker.registry.on_ended(worker.feed)
    result = shop.scavenge()
    assert (result.events, result.held_by_projections, result.erased) == (4, (), True)


@pytest.mark.parametrize("report", ["none", "no checkpoint", "earlier store"])
def test_a_projection_with_an_unknown_checkpoint_holds_everything(
    db: pyesdb.Database, report: str
) -> None:
    worker = ReportedWorker(db, prefix="sh", tags=("eu",))
    if report == "earlier store":
        worker.report(create_shop(db), 5)
        db.remove_store("shop")
    shop = create_shop(db)
    if report == "no checkpoint":
        worker.report(shop, None, waiting_since=NOW)
    result = shop.scavenge()
    assert (result.events, result.held_by_projections) == (0, ("counts",))
    worker.report(shop, 4)
    assert shop.scavenge().erased


def test_a_node_that_stops_answering_holds_only_the_current_scavenge(
    db: pyesdb.Database, shop: pyesdb.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = [{"b": [("remote", 2)]}]
    erasure = SimpleNamespace(collect_holds=lambda _: answers.pop() if answers else {})
    monkeypatch.setattr(node_of(db), "erasure", erasure)
    times = iter([0, 0, 3600])
    fake = SimpleNamespace(monotonic=lambda: next(times, 0), sleep=lambda _: None)
    monkeypatch.setattr(projection_holds, "time", fake)
    monkeypatch.setattr(projection_holds, "WAIT_S", 5.0)
    assert (shop.scavenge().held_by_projections, stored(shop)) == (("remote",), [3, 4, 5])
    assert shop.scavenge().erased


def test_the_schedule_does_not_wait_and_returns_to_held_events(
    db: pyesdb.Database,
    shop: pyesdb.Store,
    clock: Clock,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    worker, schedule = ReportedWorker(db), ScavengeSchedule(db, 1e10)
    worker.report(shop, 2)
    on_pause(monkeypatch, lambda: pytest.fail("The scavenge waits."))
    schedule._round -= 1
    assert (schedule.scavenge_due(), stored(shop)) == (["shop"], [3, 4, 5])
    assert "for projections: counts" not in caplog.text
    clock.move(seconds=RETRY_S)
    assert (schedule.scavenge_due(), stored(shop)) == (["shop"], [3, 4, 5])
    assert "Store shop keeps hidden events for projections: counts" in caplog.text

    worker.report(shop, 5)
    shop.append("late", NewEvent("E"))
    shop.delete_stream("late")
    clock.move(seconds=2 * RETRY_S)
    assert (schedule.scavenge_due(), stored(shop)) == (["shop"], [5, 6])
    clock.move(seconds=4 * RETRY_S)
    assert schedule.scavenge_due() == []  # the late event belongs to the next round
    schedule._round -= 1
    assert schedule.scavenge_due() == ["shop"]
    worker.report(shop, 6)
    clock.move(seconds=RETRY_S)
    assert (schedule.scavenge_due(), stored(shop)) == (["shop"], [5])

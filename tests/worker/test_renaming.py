"""An event class gains a name: its consumers keep their place, and its projections miss nothing."""

import sqlite3
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import pytest

import pyesdb
from pyesdb import EventTypes, NewEvent, select
from pyesdb.projections import AsyncProjection, Projection, ProjectionGap
from pyesdb.worker import Worker
from pyesdb.worker.consumers import deploys, polling
from tests.support.worker.harness import Harness, result_of


@dataclass
class Issued:
    pass


@dataclass
class Paid:
    pass


def named(*names: str) -> EventTypes:
    types = EventTypes()
    for name in names:
        types.add(Issued, name=name)
    types.add(Paid)
    return types


def release(rig: Harness, selected: Any, *names: str) -> tuple[Any, list[int]]:
    """A worker that knows these names of `Issued`, and the positions that it has handled."""
    worker, handled = rig.worker(types=named(*names)), list[int]()
    worker.consumer("mails", selected)(lambda _, event: handled.append(event.position))
    return worker, handled


def test_a_running_worker_stops_when_the_next_release_adds_an_event_name(rig: Harness) -> None:
    store = rig.db.create_store("t-1")
    (old, by_old), (new, by_new) = release(rig, Issued, "Old"), release(rig, Issued, "New", "Old")
    with rig.running(old):
        store.append("s", NewEvent("Old"))
        rig.until(lambda: by_old and not store.subscription_info("mails").in_flight)
        result_of(new.run_until_idle())
        store.append("s", [NewEvent("New"), NewEvent("Paid"), NewEvent("Old")])
        rig.until(lambda: any("also selects 'New'" in f.error for f in old.status().failures))
        result_of(new.run_until_idle())
    assert (by_old, by_new) == ([1], [2, 4])
    assert store.subscription_info("mails").select == select.event_type("New", "Old")


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (select.event_type("Old"), Issued),
        ((Issued, Paid), Paid | Issued),
        (
            select.event_type(Issued) & select.stream("s"),
            select.stream("s") & select.event_type(Issued),
        ),
    ],
)
def test_adding_an_event_name_keeps_the_position_and_delivers_a_skipped_event(
    local: Harness, before: Any, after: Any
) -> None:
    store, (new, handled) = local.db.create_store("t-1"), release(local, after, "New", "Old")
    store.append("s", [NewEvent("Old"), NewEvent("New"), NewEvent("Old")])
    release(local, before, "Old")[0].run_until_idle()
    store.append("s", NewEvent("New"))
    new.run_until_idle()
    assert handled == [2, 4]


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (Issued, (Issued, Paid)),
        ((Issued, Paid), Issued),
        (Issued, select.event_type("New", "Old")),
        (Issued, select.event_type(Issued, "Other")),
        (Issued, select.event_type(Issued) & select.stream("s")),
    ],
)
def test_any_other_change_of_the_selector_requires_a_new_consumer_name(
    local: Harness, before: Any, after: Any
) -> None:
    store = local.db.create_store("t-1")
    release(local, before, "Old")[0].run_until_idle()
    stored = store.subscription_info("mails").select
    with pytest.raises(pyesdb.SubscriptionAlreadyExists, match="replaces='mails'") as refused:
        release(local, after, "New", "Old")[0].run_until_idle()
    assert (refused.value.replaced_by, store.subscription_info("mails").select) == (None, stored)


@pytest.mark.parametrize("uses_new_row", [True, False])
def test_a_release_does_not_consume_a_subscription_that_was_just_widened(
    local: Harness, monkeypatch: pytest.MonkeyPatch, *, uses_new_row: bool
) -> None:
    store, (old, by_old) = local.db.create_store("t-1"), release(local, Issued, "Old")
    new, by_new = release(local, Issued, "New", "Old")
    ensure = polling.ensure_subscription

    async def widen_afterwards(*arguments: Any) -> Any:
        monkeypatch.undo()
        row = await ensure(*arguments)
        new.run_until_idle()
        store.append("s", [NewEvent("New"), NewEvent("Old")])
        return row if uses_new_row else None

    monkeypatch.setattr(polling, "ensure_subscription", widen_afterwards)
    with pytest.raises((pyesdb.SubscriptionRemoved, pyesdb.SubscriptionAlreadyExists)):
        old.run_until_idle()
    new.run_until_idle()
    assert (by_old, by_new) == ([], [1, 2])


def test_an_event_that_is_skipped_just_before_the_widening_is_delivered(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, (old, by_old) = local.db.create_store("t-1"), release(local, Issued, "Old")
    old.run_until_idle()
    follow = deploys.widen_subscription

    async def skip_first(*arguments: Any) -> None:
        store.append("s", [NewEvent("New"), NewEvent("Old")])
        old.run_until_idle()
        await follow(*arguments)

    monkeypatch.setattr(deploys, "widen_subscription", skip_first)
    new, by_new = release(local, Issued, "New", "Old")
    new.run_until_idle()
    assert (by_old, by_new) == ([2], [1])


def ledger(rig: Harness, *types: Any, **options: Any) -> Any:
    projection = (AsyncProjection if rig.is_async else Projection)("ledger", **options)
    projection.setup(lambda tx: tx.execute("CREATE TABLE IF NOT EXISTS ledger (class TEXT)"))
    projection.owns("ledger", store=None)
    insert = "INSERT INTO ledger VALUES (?)"
    projection.on(*types)(lambda tx, event: tx.execute(insert, (type(event.body).__name__,)))
    return projection


def rows(rig: Harness) -> list[str]:
    with closing(sqlite3.connect(rig.into("t-1"))) as connection:
        return [row[0] for row in connection.execute("SELECT class FROM ledger")]


def test_a_workers_projection_gets_all_names_of_a_class(rig: Harness) -> None:
    store, worker = rig.db.create_store("t-1"), rig.worker(types=named("New", "Old"))
    worker.projection(ledger(rig, Issued), into=rig.into)
    store.append("s", [NewEvent("Old"), NewEvent("Paid"), NewEvent("New")])
    assert result_of(worker.lag("ledger")) == 3
    result_of(worker.run_until_idle())
    assert rows(rig) == ["Issued"] * 2
    store.append("s", NewEvent("Old"))
    result_of(worker.rebuild("ledger"))
    assert rows(rig) == ["Issued"] * 3


@pytest.mark.parametrize("by", ["handler", "selector"])
def test_a_projection_reports_a_skipped_name_without_a_higher_version(
    local: Harness, by: str
) -> None:
    def worker_with(*names: str) -> Any:
        worker = local.worker(types=named(*names))
        projection = ledger(local, Issued, auto_rebuild=False)
        if by == "selector":
            projection = Projection("ledger", select.event_type(Issued), auto_rebuild=False)
            projection.reset(lambda *_: None)
            projection.on()(lambda *_: None)
        worker.projection(projection, into=local.into)
        return worker

    local.db.create_store("t-1").append("s", [NewEvent(name) for name in ("Old", "New", "Old")])
    local.db.create_store("t-2").append("s", NewEvent("Old"))
    worker_with("Old").run_until_idle()
    new = worker_with("New", "Old")
    assert [(e.store_id, e.lag, e.outdated) for e in new.behind("ledger")] == [("t-1", 2, True)]
    with pytest.raises(ProjectionGap, match="event 2"):
        new.run_until_idle()
    new.rebuild("ledger", outdated=True)
    new.run_until_idle()
    assert new.behind("ledger") == []


def test_a_projection_that_adds_an_event_class_gets_its_earlier_events(local: Harness) -> None:
    local.db.create_store("t-1").append("s", [NewEvent("Paid"), NewEvent("Old")])
    for classes in [Issued], [Issued, Paid]:
        worker = local.worker(types=named("Old"))
        worker.projection(ledger(local, *classes), into=local.into)
        worker.run_until_idle()
    assert rows(local) == ["Paid", "Issued"]


def test_behind_distinguishes_a_widened_selector_from_a_rolled_back_release(local: Harness) -> None:
    local.db.create_store("t-1")
    (old, _), (new, _) = release(local, Issued, "Old"), release(local, Issued, "New", "Old")
    old.run_until_idle()
    assert (new.behind("mails"), old.behind("mails")) == ([], [])
    new.run_until_idle()
    assert "also selects 'New'" in old.behind("mails")[0].error


def test_only_some_names_of_a_class_are_refused_each_time(local: Harness) -> None:
    types = named("New", "Old")
    local.db.create_store("t-1").append("s", [NewEvent("Old"), NewEvent("New")])
    store, worker = local.db.store("t-1", types=types), local.worker(types=types)
    worker.projection(ledger(local, "New"), into=local.into)
    new = select.event_type("New")
    for call in (
        worker.run_until_idle,
        lambda: worker.consumer("mails", new),
        lambda: store.read_all(select=new),
        lambda: store.read_all(select=select.pattern(type="N*")),
        lambda: store.follow(new),
        lambda: store.save_subscription("mails", new),
    ):
        with pytest.raises(pyesdb.InvalidSelector, match="'New' is selected, but not 'Old'"):
            call()
    assert store.subscriptions() == []
    for selector in new | select.event_type("Old"), select.pattern(type="*"), select.stream("s"):
        assert len(store.read_all(select=selector).to_list()) == 2
    assert store.plain().read_all(select=new).first().position == 2
    store.plain().save_subscription("mails", new)
    with store.consume("mails") as consumer:
        assert consumer.get(30).body == Issued()


def test_a_projection_whose_classes_cannot_be_resolved_does_not_run(local: Harness) -> None:
    twice = ledger(local, Issued)
    twice.on("Old")(lambda *_: None)
    cases = (None, ledger(local, Issued), "EventTypes"), (named(), ledger(local, Issued), "not reg")
    for types, projection, text in (*cases, (named("New", "Old"), twice, "two handlers")):
        worker = local.worker(types=types)
        worker.projection(projection, into=local.into)
        with pytest.raises(pyesdb.RequestError, match=text):
            worker.run_until_idle()


def test_a_worker_uses_the_event_types_of_its_database(local: Harness) -> None:
    with pyesdb.open(":memory:", types=named("New", "Old")) as db:
        store, bodies = db.create_store("t-1"), list[Any]()
        store.append("s", [NewEvent("Old"), Paid()])
        first, second = Worker(db, prefix="t-"), Worker(prefix="t-")
        with pytest.raises(pyesdb.InvalidSelector, match="Create the worker with types="):
            second.consumer("mails", Issued)
        first.consumer("mails", Issued)(lambda _, event: bodies.append(event.body))
        first.run_until_idle()
        second.consumer("more", select.event_type("Paid"))(
            lambda s, _: s.append("s", Issued()) and None
        )
        second.projection(ledger(local, Issued | Paid), into=local.into)
        second.run_until_idle(db)
    assert (bodies, rows(local)) == ([Issued()], ["Issued", "Paid", "Issued"])

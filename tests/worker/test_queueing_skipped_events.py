"""The new release gets the events that an old worker has passed under their new name."""

from datetime import UTC, datetime
from typing import Any

import pytest

from pyesdb import select
from pyesdb.testing import frozen_clock
from pyesdb.worker.consumers import deploys, polling, skips
from tests.support.waiting import equals
from tests.support.worker.harness import Harness, result_of
from tests.support.worker.renaming import (
    Issued,
    Paid,
    append,
    names,
    release,
    skip,
    store_losses,
)


def positions(rig: Harness) -> list[int]:
    return [position for _, position in rig.handled]


def test_a_skipped_event_precedes_the_new_events_of_its_stream(rig: Harness) -> None:
    new, store = skip(rig, "t-1"), rig.db.store("t-1")
    append(store, "New Old")
    with rig.running(new):
        rig.until(lambda: equals(positions(rig), [1, 3, 2, 4, 5]))
    result_of(new.run_until_idle())
    assert positions(rig) == [1, 3, 2, 4, 5]
    assert (result_of(new.behind("mails")), names(store)) == ([], ["mails"])


@pytest.mark.parametrize("order", ["stream", "none"])
def test_several_pages_are_queued_and_deferred_events_stay(local: Harness, order: str) -> None:
    store = local.db.create_store("t-1")
    append(store, "New " * 150, "a")
    append(store, "New " * 100 + "Old", "b")
    release(local, "Old", delay="1d", order=order).run_until_idle()
    release(local, "New", "Old", order=order).run_until_idle()
    assert sorted(positions(local)) == list(range(1, 251))
    assert store.subscription_info("mails").deferred == 1


@pytest.mark.parametrize(
    "where", [(deploys, "widen_subscription"), (polling, "settle_skips"), (skips, "_find_skipped")]
)
def test_a_crash_neither_loses_nor_repeats_an_event(
    local: Harness, monkeypatch: pytest.MonkeyPatch, where: Any
) -> None:
    new, find = skip(local, "t-1"), skips._find_skipped

    async def crash(*_: object) -> None:
        raise OSError("crash")

    async def crash_after_a_page(*arguments: Any) -> Any:
        async for page in find(*arguments):
            yield page
        raise OSError("crash")

    with monkeypatch.context() as patch:
        patch.setattr(*where, crash_after_a_page if where[0] is skips else crash)
        with pytest.raises(OSError, match="crash"):
            new.run_until_idle()
    new.run_until_idle()
    assert (positions(local), names(local.db.store("t-1"))) == ([1, 3, 2], ["mails"])


def test_a_late_worker_does_not_queue_handled_events_again(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    late, queue = skip(local, "t-1"), skips._queue_events

    async def let_another_go_first(*arguments: Any) -> bool:
        monkeypatch.undo()
        release(local, "New", "Old").run_until_idle()
        return await queue(*arguments)

    monkeypatch.setattr(skips, "_queue_events", let_another_go_first)
    late.run_until_idle()
    assert positions(local) == [1, 3, 2]


def test_each_renaming_gets_its_own_events(local: Harness) -> None:
    middle = skip(local, "t-1")
    append(local.db.store("t-1"), "Newest Old")
    middle.run_until_idle()
    release(local, "Newest", "New", "Old").run_until_idle()
    assert positions(local) == [1, 3, 2, 5, 4]


@pytest.mark.parametrize("how", ["time", "creation", "reset"])
def test_events_that_were_left_out_on_purpose_stay_out(local: Harness, how: str) -> None:
    store = local.db.create_store("t-1")
    after = datetime(2100, 1, 1, 0, 0, 30, tzinfo=UTC) if how == "time" else 0
    with frozen_clock(datetime(2100, 1, 1, tzinfo=UTC)) as clock:
        append(store, "New Old")
        clock.move(seconds=60)
        if how == "creation":
            store.save_subscription("mails", select.event_type("Old"), after="end")
        elif how == "reset":
            store.save_subscription("mails", select.event_type("Old"))
            store.reset_subscription("mails", after="end")
        append(store, "New Old")
        for type_names in ["Old"], ["New", "Old"]:
            release(local, *type_names, after=after).run_until_idle()
    assert positions(local) == [4, 3]


def test_a_copy_of_an_earlier_position_has_no_later_start(local: Harness) -> None:
    source = local.db.create_store("source")
    append(source, "Old Old Old Old")
    source.save_subscription("mails", select.event_type("Old"), after="end")
    local.db.copy_store("source", "t-1", as_of=1, frozen=False)
    append(local.db.store("t-1"), "New Old")
    for type_names in ["Old"], ["New", "Old"]:
        release(local, *type_names).run_until_idle()
    assert positions(local) == [3, 2]


def test_a_replacement_gets_a_new_name_but_not_a_new_class(local: Harness) -> None:
    append(local.db.create_store("t-1"), "Paid New Old")
    release(local, "Old").run_until_idle()
    options = {"selected": (Issued, Paid), "name": "mails-2", "replaces": "mails"}
    release(local, "New", "Old", **options).run_until_idle()
    assert positions(local) == [3, 2]


def test_a_recorded_loss_stays_after_the_upgrade(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    new = skip(local, "t-1")
    with monkeypatch.context() as patch:
        store_losses(patch)
        new.run_until_idle()
    new.run_until_idle()
    assert [entry.loss for entry in new.behind("mails")] == ["skipped"]
    assert (new.accept_loss("mails"), positions(local)) == (["t-1"], [1, 3])


@pytest.mark.parametrize("options", [{}, {"name": "mails-3", "replaces": ["mails", "mails-2"]}])
def test_a_name_that_returns_after_a_rollback_repeats_no_event(
    local: Harness, options: dict[str, Any]
) -> None:
    store, rollback = local.db.create_store("t-1"), {"name": "mails-2", "replaces": "mails"}
    append(store, "New Old")
    release(local, "New", "Old").run_until_idle()
    append(store, "New Old")
    release(local, "Old", **rollback).run_until_idle()
    release(local, "New", "Old", **rollback | options).run_until_idle()
    assert positions(local) == [1, 2, 4, 3]


def test_a_reset_after_a_rollback_owes_all_events_again(local: Harness) -> None:
    store, rollback = local.db.create_store("t-1"), {"name": "mails-2", "replaces": "mails"}
    append(store, "New Old")
    release(local, "New", "Old").run_until_idle()
    release(local, "Old", **rollback).run_until_idle()
    store.reset_subscription("mails-2", after=0)
    for type_names in ["Old"], ["New", "Old"]:
        release(local, *type_names, **rollback).run_until_idle()
    assert positions(local) == [1, 2, 2, 1]


def test_a_copy_from_before_a_rollback_gets_its_skipped_events(local: Harness) -> None:
    source, rollback = local.db.create_store("t-1"), {"name": "mails-2", "replaces": "mails"}
    append(source, "New Old Old Old")
    release(local, "New", "Old").run_until_idle()
    release(local, "Old", **rollback).run_until_idle()
    local.db.copy_store("t-1", "t-2", as_of=1, frozen=False)
    append(local.db.store("t-2"), "New Old")
    for type_names in ["Old"], ["New", "Old"]:
        release(local, *type_names, **rollback).run_until_idle()
    assert local.handled[4:] == [("t-2", 3), ("t-2", 2)]


def test_a_replacement_that_drops_a_class_gets_the_new_name_of_another(local: Harness) -> None:
    append(local.db.create_store("t-1"), "Paid New Old")
    release(local, "Old", selected=(Issued, Paid)).run_until_idle()
    release(local, "New", "Old", name="mails-2", replaces="mails").run_until_idle()
    assert positions(local) == [1, 3, 2]


def test_a_consumer_of_one_name_continues_with_the_class(local: Harness) -> None:
    store, deploy = local.db.create_store("t-1"), datetime(2100, 1, 1, 0, 0, 30, tzinfo=UTC)
    with frozen_clock(datetime(2100, 1, 1, tzinfo=UTC)) as clock:
        append(store, "New Old")
        release(local, "Old", selected=select.event_type("Old")).run_until_idle()
        append(store, "Old")
        clock.move(seconds=60)
        append(store, "New")
        release(local, "New", "Old", after=deploy).run_until_idle()
    assert positions(local) == [2, 3, 4]


def test_a_new_worker_continues_a_subscription_that_an_old_one_has_just_created(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    append(local.db.create_store("t-1"), "Old New")

    async def let_the_old_worker_go_first(*_: object) -> None:
        monkeypatch.undo()
        release(local, "Old").run_until_idle()

    monkeypatch.setattr(deploys, "find_subscription", let_the_old_worker_go_first)
    release(local, "New", "Old").run_until_idle()
    assert positions(local) == [1, 2]

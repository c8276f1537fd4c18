"""Events that were passed under a new name before machine version 7 are the loss "skipped"."""

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import pytest

import pyesdb
from pyesdb import select
from pyesdb.cli.output import show
from pyesdb.testing import frozen_clock
from pyesdb.worker import SomeStoresFailed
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

Command = Callable[..., Any]


@pytest.fixture(autouse=True)
def _store_losses(monkeypatch: pytest.MonkeyPatch) -> None:
    store_losses(monkeypatch)


def losses(worker: Any, name: str = "mails") -> dict[str, int]:
    """The first skipped position of each store that `behind` lists with the loss."""
    return {
        entry.store_id: int(entry.error.partition("is at position ")[2].partition(".")[0])
        for entry in result_of(worker.behind(name))
        if entry.loss == "skipped"
    }


def job_loss(worker: Any) -> str | None:
    return next((loss.kind for loss in worker.status().losses), None)


def test_the_loss_lasts_until_it_is_accepted(rig: Harness) -> None:
    new, store = skip(rig, "t-1"), rig.db.store("t-1")
    result_of(new.run_until_idle())
    append(store, "New")
    with rig.running(new):
        rig.until(lambda: ("t-1", 4) in rig.handled and equals(job_loss(new), "skipped"))
        assert losses(new) == {"t-1": 2}
        assert result_of(release(rig, "New", "Old").accept_loss("mails")) == ["t-1"]
        rig.until(lambda: job_loss(new) is None)
    assert (result_of(new.behind("mails")), names(store)) == ([], ["mails"])
    assert result_of(new.accept_loss("mails")) == []


@pytest.mark.parametrize(("after", "left"), [(1, {}), (2, {"t-1": 2}), ("end", {"t-1": 2})])
def test_only_a_reset_that_delivers_the_events_ends_the_loss(
    local: Harness, after: Any, left: dict[str, int]
) -> None:
    new, store = skip(local, "t-1"), local.db.store("t-1")
    new.run_until_idle()
    store.reset_subscription("mails", after=after)
    assert losses(new) == left
    new.run_until_idle()
    assert (losses(new), ("t-1", 2) in local.handled) == (left, not left)


def test_a_running_worker_notices_a_reset(rig: Harness) -> None:
    new, store = skip(rig, "t-1"), rig.db.store("t-1")
    result_of(new.run_until_idle())
    with rig.running(new):
        rig.until(lambda: job_loss(new) and not new.status().busy)
        store.reset_subscription("mails", after=1)
        rig.until(lambda: ("t-1", 2) in rig.handled)
        assert job_loss(new) is None
    assert (losses(new), names(store)) == ({}, ["mails"])


def test_a_reset_between_the_check_and_the_poll_ends_the_loss(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    new, store = skip(local, "t-1"), local.db.store("t-1")
    new.run_until_idle()

    async def reset_afterwards(*arguments: Any) -> bool:
        monkeypatch.setattr(polling, "settle_skips", skips.settle_skips)
        has_loss = await skips.settle_skips(*arguments)
        store.reset_subscription("mails", after=1)
        return has_loss

    monkeypatch.setattr(polling, "settle_skips", reset_afterwards)
    new.run_until_idle()
    assert ("t-1", 2) in local.handled
    assert (losses(new), names(store)) == ({}, ["mails"])


def test_a_reset_after_a_reconnection_ends_the_loss(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    new, store, poll = skip(local, "t-1"), local.db.store("t-1"), polling.Poller.poll
    new.run_until_idle()

    async def reset_afterwards(poller: polling.Poller, job: Any, *, is_due: bool) -> float:
        monkeypatch.setattr(polling.Poller, "poll", poll)
        wait_s = await poll(poller, job, is_due=is_due)
        assert job.consumer is not None
        job.row = None  # as after a complete report of the feed
        store.reset_subscription("mails", after=1)
        return wait_s

    append(store, "New")
    monkeypatch.setattr(polling.Poller, "poll", reset_afterwards)
    new.run_until_idle()
    assert ("t-1", 2) in local.handled
    assert (losses(new), names(store)) == ({}, ["mails"])


@pytest.mark.parametrize("where", [(polling, "settle_skips"), (deploys, "widen_subscription")])
@pytest.mark.parametrize(("types", "expected"), [("Old New Old", {"t-1": 2}), ("Old", {})])
def test_a_crash_during_the_widening_neither_hides_nor_invents_a_loss(
    local: Harness, monkeypatch: pytest.MonkeyPatch, where: Any, types: str, expected: Any
) -> None:
    async def crash(*_: object) -> None:
        raise OSError("crash")

    store, new = local.db.create_store("t-1"), release(local, "New", "Old")
    append(store, types)
    release(local, "Old").run_until_idle()
    with monkeypatch.context() as patch:
        patch.setattr(*where, crash)
        with pytest.raises(OSError, match="crash"):
            new.run_until_idle()
    append(store, "New")
    new.run_until_idle()
    assert (losses(new), names(store) == ["mails"]) == (expected, not expected)


def test_a_worker_that_is_late_for_the_widening_invents_no_loss(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, late = local.db.create_store("t-1"), release(local, "New", "Old")
    release(local, "Old").run_until_idle()
    read_row = skips._read_row

    async def let_another_go_first(*arguments: Any) -> Any:
        monkeypatch.setattr(skips, "_read_row", read_row)
        row = await read_row(*arguments)
        append(store, "New")
        release(local, "New", "Old").run_until_idle()
        return row

    monkeypatch.setattr(skips, "_read_row", let_another_go_first)
    late.run_until_idle()
    assert (local.handled, losses(late), names(store)) == ([("t-1", 1)], {}, ["mails"])


def test_an_earlier_release_leaves_a_later_releases_record_alone(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    middle, store = skip(local, "t-1"), local.db.store("t-1")
    append(store, "Newest Old")
    middle.run_until_idle()
    newest, settle = release(local, "Newest", "New", "Old"), polling.settle_skips

    async def widen_first(plan: Any, handle: Any) -> bool:
        monkeypatch.setattr(polling, "settle_skips", settle)
        later = local.db.store("t-1", types=newest.types)
        await deploys.ensure_subscription(newest.plans["mails"], later)
        middle.accept_loss("mails")
        return await settle(plan, handle)

    monkeypatch.setattr(polling, "settle_skips", widen_first)
    with pytest.raises((pyesdb.SubscriptionRemoved, pyesdb.SubscriptionAlreadyExists)):
        middle.run_until_idle()
    newest.run_until_idle()
    assert losses(newest) == {"t-1": 4}


def test_a_refused_widening_leaves_no_record(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: object) -> None:
        raise pyesdb.ConflictError("The subscription has changed.")

    new = skip(local, "t-1")
    monkeypatch.setattr(deploys, "widen_subscription", refuse)
    with pytest.raises(pyesdb.ConflictError):
        new.run_until_idle()
    assert names(local.db.store("t-1")) == ["mails"]


@pytest.mark.not_on("siblings", reason="it stops the clock of process 0 only")
def test_events_before_the_start_are_not_skipped(rig: Harness) -> None:
    after = datetime(2100, 1, 1, 0, 0, 30, tzinfo=UTC)
    old, new = release(rig, "Old", after=after), release(rig, "New", "Old", after=after)
    with frozen_clock(datetime(2100, 1, 1, tzinfo=UTC)) as clock:
        for store_id in "t-1", "t-2":
            append(rig.db.create_store(store_id), "New Old")
        clock.move(seconds=60)
        result_of(old.run_until_idle())
        clock.move(seconds=60)
        append(rig.db.store("t-2"), "New Old")
        result_of(old.run_until_idle())
        result_of(new.run_until_idle())
        assert losses(new) == {"t-2": 3}


@pytest.mark.parametrize(("hidden", "first"), [(True, 151), (False, 152)])
def test_events_that_were_delivered_or_not_wanted_are_not_skipped(
    local: Harness, hidden: bool, first: int
) -> None:
    store = local.db.create_store("t-1")
    options = {"selected": select.event_type(Issued) | select.stream("all"), "hidden": hidden}
    append(store, "New " * 150, "all")
    append(store, "New", "deleted")
    append(store, "New Old")
    store.delete_stream("deleted")
    release(local, "Old", **options).run_until_idle()
    new = release(local, "New", "Old", **options)
    new.run_until_idle()
    assert losses(new) == {"t-1": first}


@pytest.mark.parametrize("selected", [(Issued, Paid), select.event_type("New", "Old", "Paid")])
def test_a_replacement_loses_a_new_name_but_not_a_new_class(local: Harness, selected: Any) -> None:
    append(local.db.create_store("t-2"), "Paid Old")
    skip(local, "t-1")
    new = release(local, "New", "Old", selected=selected, name="mails-2", replaces="mails")
    new.run_until_idle()
    third = release(local, "New", "Old", name="mails-3", replaces=["mails", "mails-2"])
    assert losses(new, "mails-2") == losses(third, "mails-3") == {"t-1": 2}
    third.run_until_idle()
    assert third.accept_loss("mails-3") == ["t-1"]
    assert names(local.db.store("t-1")) == names(local.db.store("t-2")) == ["mails-3"]


def test_the_record_leaves_custom_metadata_and_scavenges_alone(local: Harness) -> None:
    new, store = skip(local, "t-1"), local.db.store("t-1")
    store.update_subscription("mails", custom={"owner": "ada"})
    new.run_until_idle()
    assert store.subscription_info("mails").custom == {"owner": "ada"}
    store.update_subscription("mails", custom=None)
    append(store, "Old")
    new.run_until_idle()
    store.delete_stream("s")
    new.run_until_idle()
    result = store.scavenge()
    assert (result.events, result.held_by, losses(new)) == (4, (), {"t-1": 2})
    assert [info.lag for info in store.subscriptions()] == [0, 0]
    assert local.worker().remove_consumer("mails") == ["t-1"]
    assert names(store) == []


def test_accepting_continues_past_a_frozen_store(local: Harness) -> None:
    new = skip(local, "t-1", "t-2", "t-3")
    local.db.freeze_store("t-3")
    new.run_until_idle()
    local.db.freeze_store("t-1")
    assert losses(new) == {"t-1": 2, "t-2": 2}
    with pytest.raises(SomeStoresFailed, match=r"1 of 3 stores: t-1\..*StoreFrozen"):
        new.accept_loss("mails")
    assert losses(new) == {"t-1": 2}


def test_accepting_refuses_wrong_arguments_before_it_changes_a_store(local: Harness) -> None:
    new = skip(local, "t-1")
    new.run_until_idle()
    local.db.create_store("other")
    for name, store_id, error in [
        ("mials", None, pyesdb.RequestError),
        ("mails", ["t-1", "t-9"], pyesdb.StoreNotFound),
        ("mails", ["t-1", "other"], pyesdb.RequestError),
        ("mails", 7, pyesdb.InvalidStoreId),
    ]:
        with pytest.raises(error):
            new.accept_loss(name, store_id=store_id)
    assert (new.accept_loss("mails", store_id=[]), losses(new)) == ([], {"t-1": 2})


@pytest.mark.parametrize("is_async", [False, True])
def test_the_command_accepts_only_the_losses_that_it_has_shown(
    local: Harness, command: Command, monkeypatch: pytest.MonkeyPatch, is_async: bool
) -> None:
    skip(local, "t-1", "t-2", "t-late")
    local.db.freeze_store("t-late")
    other, questions = release(local, "New", "Old"), list[str]()
    other.run_until_idle()
    local.is_async = is_async
    new = release(local, "New", "Old")
    answer = command(new, "--status")
    assert (answer.code, answer.out.count("after=1,")) == (1, 2)
    assert "--accept-loss mails" in answer.err
    answer = command(new, "--accept-loss", "mails", "--store", "t-1", "--yes")
    assert answer.out.endswith("accepted the loss of mails in 1 store: t-1\n")

    def confirm_slowly(question: str, *, yes: bool) -> None:
        questions.append(question)
        local.db.thaw_store("t-late")
        other.run_until_idle()

    monkeypatch.setattr(show, "confirm", confirm_slowly)
    answer = command(new, "--accept-loss", "mails")
    assert (answer.code, "position 2" in answer.out, losses(new)) == (0, True, {"t-late": 2})
    answer = command(new, "--accept-loss", "mails", "--store", "t-1")
    assert (answer.code, answer.out) == (0, "mails has no loss\n")
    assert ["mails in 1 store?" in question for question in questions] == [True]

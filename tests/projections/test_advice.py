"""An operator who follows a message's advice gets what it promises, and harms no other tenant."""

import re
from collections.abc import Callable
from typing import Any

import pytest

from pyesdb.projections.checkpoints import code_trial
from pyesdb.worker.projections import model_checks
from tests.projections.test_changed_code import in_cents, in_euros, no_pause, open_shops, refactored
from tests.projections.test_erased_rows import Club
from tests.support.waiting import equals
from tests.support.worker.harness import Harness, result_of
from tests.worker.conftest import command, local, rig

__all__ = ["command", "local", "no_pause", "rig"]

Command = Callable[..., Any]
AUDIT = "CREATE TABLE audit (n)"
TRIGGER = "CREATE TRIGGER log AFTER INSERT ON {} BEGIN INSERT INTO audit VALUES (1); END"


def list_commands(text: str) -> list[list[str]]:
    """The options of each command that a message advises for `sales`."""
    pattern = r"--[a-z-]+ sales(?: --store [\w-]+| --[a-z-]+)*"
    return [match.split() for match in re.findall(pattern, text)]


def assert_limited(text: str, store_id: str) -> None:
    commands = list_commands(text)
    assert commands
    assert [options for options in commands if store_id not in options] == []


# -- one store


@pytest.mark.parametrize("version", [0, 1])
def test_the_advice_of_a_refused_rebuild_lowers_no_other_total(
    local: Harness, command: Command, version: int
) -> None:
    shops = open_shops(local, 2)
    for store in map(local.db.store, shops.ids):
        store.delete_stream("sales")
        store.scavenge()
    worker = shops.release(in_euros, version=version)
    refusal = command(worker, "--rebuild", "sales", "--store", "t-0").err
    assert_limited(refusal, "t-0")
    assert command(worker, *list_commands(refusal)[-1]).code == 0
    kept = [("t-0",)] if version else []  # a new version can continue on the rows
    assert shops.query("SELECT shop FROM sales ORDER BY 1") == [*kept, ("t-1",)]


def test_the_advice_of_a_stopped_store_names_that_store(local: Harness, command: Command) -> None:
    shops = open_shops(local)
    shops.query("UPDATE sales SET amount = 9 WHERE shop = 't-1'")
    status = command(shops.deploy_until_stopped(refactored, ["t-1"]), "--status")
    assert_limited(status.out + status.err, "t-1")


# -- refused rebuilds


def test_a_refusal_that_no_option_overrides_advises_none(local: Harness, command: Command) -> None:
    club = Club(local)
    club.query(AUDIT)
    club.query(TRIGGER.format("people"))
    club.redact("ada")
    club.work()
    status = command(club.worker, "--status")
    assert "also_writes('audit')" in status.out
    assert status.out.count("erased values may remain") == 1
    assert "t-1 --accept-loss" not in status.out
    assert "--outdated" not in status.err
    assert "--status" not in status.err
    club.deploy("Joined")
    club.people.also_writes("audit")
    assert (club.work(), club.losses()) == (["-", "bob", "cy"], [])


def test_a_running_worker_repeats_the_rebuild_of_an_erasure_after_a_skip(
    rig: Harness, command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model_checks, "CHECK_S", 0.05)
    club = Club(rig)
    worker = club.worker
    club.deploy("Joined")
    club.people.trial.code = "v2-another-shell"
    club.redact("ada", None)
    club.redact("bob", None)
    with rig.running(worker):
        for position in 1, 2:
            text = f"failed at event {position}"
            rig.until(lambda text=text: text in result_of(worker.behind("people"))[0].error)
            answer = command(club.worker, "--skip", "people", "--store", "t-1")
            assert (answer.code, text in answer.out) == (0, True), answer.err
        rig.until(lambda: equals(club.names(), ["cy"]))
    assert result_of(worker.behind("people")) == []


def test_a_new_version_that_fails_after_an_erasure_can_skip(local: Harness) -> None:
    club = Club(local)
    club.redact("ada", None)
    club.work()
    club.deploy("Joined", version=1)
    with pytest.raises(Exception, match="--skip"):
        club.work()
    assert club.worker.skip("people", store_id="t-1").position == 1
    assert (club.work(), club.losses()) == (["bob", "cy"], [])


def test_the_commands_say_that_an_event_is_skipped(local: Harness, command: Command) -> None:
    club = Club(local)
    club.join("dan")
    club.redact("dan", None)
    with pytest.raises(Exception, match=r"skip the event with skip\(\)\.$"):
        club.work()
    skip = "--skip", "people", "--store", "t-1"
    assert command(club.worker, *skip).code == 0
    assert "already skips event 5" in command(club.worker, *skip).err
    club.work()
    for scope in ["--all"], ["--store", "t-1"]:
        assert "lack 1 skipped event" in command(club.worker, "--check", "people", *scope).out
    [document] = command(club.worker, "--check", "people", "--all", "--json").documents
    assert document["skipped"] == [5]
    club.store.delete_stream("dan")
    club.store.scavenge()
    assert "may be refused" in command(club.worker, "--status").out
    assert "totals could fall" in command(club.worker, "--rebuild", "people").err
    assert club.people.status(club.store, club.path).skipped == (5,)
    assert command(club.worker, "--rebuild", "people", "--accept-loss").code == 0
    assert club.people.status(club.store, club.path).skipped == ()


# -- changed handlers


def test_an_audit_trigger_hides_no_change(local: Harness) -> None:
    shops = open_shops(local)
    shops.query(AUDIT)
    shops.query(TRIGGER.format("sales"))
    shops.deploy(refactored)
    shops.sell()
    shops.deploy_until_stopped(in_cents, shops.ids)
    assert (shops.totals(), shops.query("SELECT * FROM audit")) == ([1, 1, 1], [])


def test_an_unchecked_change_is_reported_while_it_may_affect_the_rows(
    local: Harness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def list_unchecked(handler: Any) -> list[str]:
        sales = shops.release(handler).plans["sales"].projection
        stores = map(local.db.store, shops.ids)
        return [store.id for store in stores if sales.status(store, shops.path).is_unchecked]

    def deploy_unchecked(handler: Any) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(code_trial, "EVENTS_MAX", 0)
            patch.setattr(code_trial, "LARGE_STORE_MAX", 0)
            shops.deploy(handler)

    shops = open_shops(local)
    shops.sell("t-1")
    deploy_unchecked(refactored)
    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert sum("continue unchecked" in warning for warning in warnings) == 1
    shops.deploy_until_stopped(in_cents, shops.ids)
    assert list_unchecked(in_cents) == []
    deploy_unchecked(in_euros)
    assert list_unchecked(in_euros) == ["t-1"]  # the unchecked handler has written a row there
    deploy_unchecked(refactored)
    assert list_unchecked(refactored) == shops.ids

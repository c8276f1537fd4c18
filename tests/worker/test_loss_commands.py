"""A projection's losses in `behind` and `pyesdb work`, and the commands that end them."""

import sqlite3
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import RebuildRefused
from pyesdb.worker.declaration import ProjectionPlan
from tests.support.worker.harness import Harness, counted, result_of
from tests.support.worker.reported import release_projections

Command = Callable[..., Any]


def projected(rig: Harness, *store_ids: str) -> Any:
    worker = rig.worker()
    worker.projection(rig.projection(), into=rig.into("all"))
    for store_id in store_ids:
        rig.db.create_store(store_id).append("s", NewEvent("E"))
    result_of(worker.run_until_idle())
    return worker


def execute(rig: Harness, statement: str) -> None:
    with closing(sqlite3.connect(rig.into("all"), isolation_level=None)) as connection:
        connection.execute(statement)


def scavenge_unread(rig: Harness, store_id: str) -> None:
    store = rig.db.store(store_id)
    store.append("gone", NewEvent("E"))
    store.append("s", NewEvent("E"))
    store.delete_stream("gone")
    release_projections(rig.local_db, "counts")
    assert store.scavenge().events == 1


def losses(worker: Any) -> dict[str, str]:
    return {e.store_id: e.loss for e in result_of(worker.behind("counts")) if e.loss}


def report(monkeypatch: pytest.MonkeyPatch, **fields: Any) -> None:
    """Change the status of every store."""
    status = ProjectionPlan.status

    async def changed(plan: Any, *arguments: Any) -> Any:
        return replace(await status(plan, *arguments), **fields)

    monkeypatch.setattr(ProjectionPlan, "status", changed)


@pytest.mark.parametrize(
    ("loss", "remedy", "rebuilt"),
    [
        ("checkpoints", "--rebuild counts --outdated", 2),
        ("table", "use --accept-loss", 2),
        ("scavenged", "--accept-loss counts", 0),
    ],
)
def test_status_shows_a_loss_with_its_remedy_also_for_a_frozen_store(
    local: Harness,
    command: Command,
    monkeypatch: pytest.MonkeyPatch,
    loss: str,
    remedy: str,
    rebuilt: int,
) -> None:
    worker = projected(local, "t-a", "t-frozen")
    local.db.freeze_store("t-frozen")
    report(monkeypatch, loss=loss)
    answer = command(worker, "--status")
    assert (answer.code, answer.out.count(loss), remedy in answer.err) == (1, 2, True)
    answer = command(worker, "--status", "--json")
    assert [(d["loss"], d["outdated"]) for d in answer.documents] == [(loss, bool(rebuilt))] * 2
    assert answer.code == 1
    assert f"for {rebuilt} stores" in command(worker, "--rebuild", "counts", "--outdated").out


def test_an_unknown_version_does_not_rebuild_a_scavenged_store(
    local: Harness, command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    projected(local, "t-a")
    worker = local.worker()
    worker.projection(local.projection(2), into=local.into("all"))
    report(monkeypatch, loss="scavenged", built=None)
    assert "for 0 stores" in command(worker, "--rebuild", "counts", "--outdated").out


def test_accepting_keeps_the_rows_of_a_scavenged_store(rig: Harness, command: Command) -> None:
    worker = projected(rig, "t-a", "t-b", "t-frozen")
    for store_id in "t-a", "t-frozen":
        scavenge_unread(rig, store_id)
    result_of(worker.run_until_idle())
    rig.db.freeze_store("t-frozen")
    assert losses(worker) == {"t-a": "scavenged", "t-frozen": "scavenged"}
    assert "for 0 stores" in command(worker, "--rebuild", "counts", "--outdated").out
    answer = command(worker, "--accept-loss", "counts", "--yes")
    assert (answer.code, "in 2 stores: t-a, t-frozen" in answer.out) == (0, True)
    assert (command(worker, "--status").code, counted(rig.into("all"), "t-a")) == (0, (2, 4))


def test_a_dropped_table_is_accepted_for_one_store_and_rebuilt_for_another(local: Harness) -> None:
    worker = projected(local, "t-a", "t-b")
    execute(local, "DROP TABLE counts")
    local.db.store("t-a").append("s", NewEvent("E"))
    worker.run_until_idle()
    assert worker.accept_loss("counts", store_id="t-a") == ["t-a"]
    assert losses(worker) == {"t-b": "table"}
    worker.rebuild("counts", outdated=True)
    rows = [counted(local.into("all"), store_id) for store_id in ("t-a", "t-b")]
    assert (losses(worker), rows) == ({}, [(1, 2), (1, 1)])


def test_accepting_continues_past_a_store_that_needs_a_rebuild(
    local: Harness, command: Command
) -> None:
    worker = projected(local, "t-a", "t-b")
    scavenge_unread(local, "t-b")
    worker.run_until_idle()
    execute(local, "UPDATE pyesdb_checkpoint SET incarnation = 999 WHERE store = 't-a'")
    answer = command(worker, "--accept-loss", "counts")
    assert (answer.code != 0, "Failed for 1 store: t-a" in answer.err) == (True, True)
    assert ("--rebuild counts" in answer.err, losses(worker)) == (True, {"t-a": "history"})


def test_dropped_checkpoints_cannot_be_accepted(local: Harness, command: Command) -> None:
    worker = projected(local, "t-a", "t-frozen")
    local.db.freeze_store("t-frozen")
    execute(local, "DROP TABLE pyesdb_checkpoint")
    with pytest.raises(pyesdb.ConflictError, match=r"cannot be accepted.*Rebuild it"):
        worker.accept_loss("counts", store_id="t-a")
    assert losses(worker) == {"t-a": "checkpoints", "t-frozen": "checkpoints"}
    advice = command(worker, "--status").err
    assert ("rebuilds 1 store," in advice, "--store t-frozen" in advice) == (True, True)
    assert "for 1 store" in command(worker, "--rebuild", "counts", "--outdated").out
    assert command(worker, "--rebuild", "counts", "--store", "t-frozen").code == 0
    assert losses(worker) == {}


@pytest.mark.parametrize(
    ("options", "count"), [("--accept-loss counts --yes", 2), ("--rebuild counts --accept-loss", 1)]
)
def test_an_operator_keeps_or_lowers_the_totals_of_a_refused_rebuild(
    local: Harness, command: Command, options: str, count: int
) -> None:
    local.db.create_store("t-a").append("gone", NewEvent("E"))
    local.db.store("t-a").append("s", NewEvent("E"))
    projected(local)
    local.db.store("t-a").delete_stream("gone")
    assert local.db.store("t-a").scavenge().events == 1
    worker = local.worker()
    worker.projection(local.projection(1), into=local.into("all"))
    with pytest.raises(RebuildRefused):
        worker.run_until_idle()
    refused = command(worker, "--rebuild", "counts")
    assert (refused.code != 0, "--accept-loss counts" in refused.err) == (True, True)
    assert (losses(worker), command(worker, "--status").code) == ({"t-a": "outdated"}, 1)
    assert command(worker, *options.split()).code == 0
    worker.run_until_idle()
    assert (worker.behind("counts"), counted(local.into("all"), "t-a")[0]) == ([], count)

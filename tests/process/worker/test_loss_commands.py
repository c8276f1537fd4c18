"""A projection's losses in `behind` and `pyesdb work`, and the commands that end them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from pyesdb import NewEvent
from pyesdb.worker.declaration import ProjectionPlan
from tests.support.worker.harness import Harness

Command = Callable[..., Any]


def projected(rig: Harness, *store_ids: str) -> Any:
    worker = rig.worker()
    worker.projection(rig.projection(), into=rig.into("all"))
    for store_id in store_ids:
        rig.db.create_store(store_id).append("s", NewEvent("E"))
    worker.run_until_idle()
    return worker


def report(monkeypatch: pytest.MonkeyPatch, **fields: Any) -> None:
    """Change the status of every store."""
    status = ProjectionPlan.status

    async def changed(plan: Any, store: Any) -> Any:
        return replace(await status(plan, store), **fields)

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

"""Scavenges that a server runs by itself."""

import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.scavenging import scavenge
from pyesdb.operations import back_up, scavenge_schedule
from pyesdb.operations.scavenge_schedule import RETRY_S, ScavengeSchedule
from tests.support.clock import Clock
from tests.support.replicated.nodes import replicate
from tests.support.server.serve_command import COMMAND
from tests.support.waiting import equals, until

DAY_S = 86400.0


def with_hidden_event(db: pyesdb.Database, store_id: str) -> pyesdb.Store:
    store = db.create_store(store_id)
    store.append("s", NewEvent("E"))
    store.delete_stream("s")
    return store


def test_a_round_scavenges_only_the_stores_that_need_it(clock: Clock, tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        deleted = with_hidden_event(db, "deleted")
        expired = db.create_store("expired", max_age=60)
        expired.append("s", NewEvent("E"))
        with_hidden_event(db, "frozen")
        db.freeze_store("frozen")
        foreign = with_hidden_event(db, "of-another-node").info().incarnation
        schedule = ScavengeSchedule(db, DAY_S, lambda incarnation: incarnation != foreign)
        assert schedule.scavenge_due() == []
        clock.move(seconds=DAY_S)
        assert schedule.scavenge_due() == ["deleted", "expired"]
        assert deleted.stats().events == expired.stats().events == 0

        with_hidden_event(db, "later")
        assert schedule.scavenge_due() == []
        back_up(db, tmp_path / "backups", stores=["deleted", "expired"])
        clock.move(seconds=DAY_S)
        assert schedule.scavenge_due() == ["later"]
        rows = back_up(db, tmp_path / "backups", stores=["deleted", "expired"])
        assert [row.unchanged for row in rows] == [True, True]


def test_a_failing_store_stops_no_other(
    clock: Clock, data_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with pyesdb.open(data_dir, durability="os") as db:
        with_hidden_event(db, "a")
        with_hidden_event(db, "b")
    (data_dir / "stores" / "a" / "store.db").unlink()
    with pyesdb.open(data_dir) as db:
        schedule = ScavengeSchedule(db, DAY_S)
        clock.move(seconds=DAY_S)
        assert schedule.scavenge_due() == ["b"]
    assert "The scavenge of store a failed" in caplog.text


@pytest.mark.parametrize("in_cluster", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_failed_scavenge_is_repeated_before_the_next_round(
    clock: Clock, data_dir: Path, monkeypatch: pytest.MonkeyPatch, in_cluster: bool
) -> None:
    """In a cluster the file is clean then, and only the log still has the events."""
    failures = [True, True]

    def fail(*args: Any, **options: Any) -> Any:
        if failures and failures.pop():
            raise pyesdb.Unavailable("no leader")
        return scavenge(*args, **options)

    if in_cluster:
        replicate(monkeypatch)
    with pyesdb.open(data_dir) as db:
        if in_cluster:
            erasure = SimpleNamespace(
                collect_holds=lambda _: {},
                finish_scavenge=lambda *_, **__: not (failures and failures.pop()),
            )
            monkeypatch.setattr(node_of(db), "erasure", erasure)
        else:
            monkeypatch.setattr(scavenge_schedule, "scavenge", fail)
        store = with_hidden_event(db, "a")
        schedule = ScavengeSchedule(db, 100_000 * DAY_S)
        schedule._round -= 1
        for seconds, left in (0, 1), (0, 1), (RETRY_S, 0), (RETRY_S, 0):
            clock.move(seconds=seconds)
            schedule.scavenge_due()
            assert len(failures) == left
        clock.move(seconds=RETRY_S)
        assert schedule.scavenge_due() == ["a"]
        assert store.stats().events == 0
        clock.move(seconds=DAY_S)
        assert schedule.scavenge_due() == []


@pytest.mark.slow
def test_serve_scavenges_at_the_configured_interval(data_dir: Path, tmp_path: Path) -> None:
    settings = tmp_path / "pyesdb.toml"
    settings.write_text('scavenge_every = "0.1s"\n')
    command = [*COMMAND, "serve", "--port", "0", "--data", data_dir, "--config", settings]
    with pyesdb.open(data_dir) as db, subprocess.Popen(command) as server:
        try:
            store = with_hidden_event(db, "a")
            until(lambda: equals(store.stats().events, 0))
        finally:
            server.terminate()
    assert server.returncode == 0

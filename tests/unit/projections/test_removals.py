"""A projection that is behind warns if a scavenge has removed events past its checkpoint."""

from __future__ import annotations

from typing import Any

import pytest

import pyesdb
from pyesdb.projections.origin import Origin
from pyesdb.projections.removals import RemovalCheck
from tests.support.projections.kits import LONGEST_S, Kit
from tests.support.projections.turns import Workers, on

BOTH_APIS = on("sqlite", "async-sqlite")


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message for message in caplog.messages if "may have missed" in message]


def remove(kit: Kit, stream: str) -> None:
    kit.call(kit.store.delete_stream, stream)
    assert kit.call(kit.store.scavenge).events


def catch_up(workers: Workers, how: str, **options: Any) -> None:
    kit, projection = workers.kit, workers.kit.projection(**options)
    if how == "catch_up":
        kit.catch_up(projection)
    elif how == "worker":
        turns = workers.new(projection)
        turns.finish(turns.change("s"))
    else:
        with kit.running(projection.projector(kit.store, kit.target)):
            for _ in range(2):  # the second event is projected only after the first one's check
                position = kit.append("last", 1).position
                kit.call(projection.wait_for, kit.store, kit.other, position, timeout=LONGEST_S)


@BOTH_APIS
@pytest.mark.parametrize("how", ["catch_up", "run", "worker"])
def test_a_catch_up_warns_once_of_events_removed_past_its_checkpoint(
    workers: Workers, caplog: pytest.LogCaptureFixture, how: str
) -> None:
    kit = workers.kit
    kit.append("kept", 1)
    kit.catch_up(kit.projection())
    for _ in range(3):
        kit.append("kept", 1, 1)
        kit.append("customer-ada", 1)
    remove(kit, "customer-ada")
    catch_up(workers, how, batch=2)
    [warning] = warnings(caplog)
    assert "the first at position 4." in warning
    assert "customer-ada" not in warning


@BOTH_APIS
@pytest.mark.parametrize("how", ["catch_up", "run", "worker"])
def test_earlier_removals_and_unselected_or_hidden_events_cause_no_warning(
    workers: Workers, caplog: pytest.LogCaptureFixture, how: str
) -> None:
    kit = workers.kit
    kit.append("old", 1, 1)
    kit.catch_up(kit.projection())
    remove(kit, "old")
    for _ in range(3):
        kit.append("new", 1, type="Other")
        kit.append("new", 1)
    kit.call(kit.store.truncate_stream, "new", before_version=4)
    catch_up(workers, how, batch=2)
    assert warnings(caplog) == []


@BOTH_APIS
def test_a_running_worker_checks_only_when_it_is_more_than_a_batch_behind(
    workers: Workers, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    kit, turns = workers.kit, workers.new(workers.kit.projection(batch=2))
    turns.finish(turns.change("s"))
    with monkeypatch.context() as patch:
        patch.delattr(RemovalCheck, "run")
        turns.finish(turns.append("s", 1, type="Other"))
        kit.append("s", 1, type="Other")
        kit.append("s", 1)
        turns.finish(turns.change("s"))
    kit.append("kept", 1, 1, 1)
    kit.append("gone", 1)
    remove(kit, "gone")
    turns.finish(turns.change("s"))
    assert len(warnings(caplog)) == 1


def test_a_failed_check_does_not_stop_the_projection(
    lite: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*args: object) -> None:
        raise pyesdb.DeadlineExceeded("The server did not answer.")

    lite.append("gone", 1)
    lite.append("kept", 1)
    remove(lite, "gone")
    monkeypatch.setattr(Origin, "find_removed", fail)
    assert lite.catch_up(lite.projection()).position == 2

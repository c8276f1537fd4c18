"""A projection that passes scavenged events continues, and records that it may have missed them."""

from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import HandlerFailed, Projection
from pyesdb.projections.checkpoints.losses import decode_losses
from tests.support.projections.kits import LONGEST_S, Kit
from tests.support.projections.turns import Workers, on
from tests.support.waiting import equals

BOTH_APIS = on("sqlite", "async-sqlite", "psycopg")
HOW = pytest.mark.parametrize("how", ["catch_up", "run", "worker"])


def remove(kit: Kit, stream: str) -> None:
    kit.call(kit.store.delete_stream, stream)
    assert kit.call(kit.store.scavenge).events


def catch_up(workers: Workers, how: str, **options: Any) -> Any:
    kit, projection = workers.kit, workers.kit.projection(**options)
    if how == "catch_up":
        kit.catch_up(projection)
    elif how == "worker":
        turns = workers.new(projection)
        turns.finish(turns.change("s"))
    else:
        with kit.running(projection.projector(kit.store, kit.target)):
            position = kit.append("last", 1).position
            kit.call(projection.wait_for, kit.store, kit.other, position, timeout=LONGEST_S)
    return kit.status(projection)


@BOTH_APIS
@HOW
def test_events_removed_past_the_checkpoint_are_a_loss_until_it_is_accepted(
    workers: Workers, how: str
) -> None:
    kit = workers.kit
    kit.append("kept", 1)
    kit.catch_up(kit.projection())
    for _ in range(3):
        kit.append("kept", 1, 1)
        kit.append("customer-ada", 1)
    remove(kit, "customer-ada")
    status = catch_up(workers, how, batch=2)
    assert (status.loss, status.lag, kit.totals()["kept"]) == ("scavenged", 0, (7, 7))
    assert "may have missed" in status.error
    kit.append("kept", 1)
    assert catch_up(workers, how).loss == "scavenged"
    accepted = [kit.call(kit.projection().accept_loss, "s", kit.target) for _ in range(2)]
    assert (accepted, catch_up(workers, how).error) == ([True, False], None)


@HOW
def test_earlier_removals_and_unselected_or_hidden_events_are_no_loss(
    workers: Workers, how: str
) -> None:
    kit = workers.kit
    kit.append("old", 1, 1)
    kit.catch_up(kit.projection())
    remove(kit, "old")
    for _ in range(3):
        kit.append("new", 1, type="Other")
        kit.append("new", 1)
    kit.call(kit.store.truncate_stream, "new", before_version=4)
    assert catch_up(workers, how, batch=2).error is None


@on("sqlite", "async-sqlite")
def test_the_check_covers_a_long_range_and_the_last_position(workers: Workers) -> None:
    kit = workers.kit
    kit.catch_up(kit.projection())
    for _ in range(2):
        kit.call(kit.store.append, "other", [NewEvent("Other")] * 5_001)
    kit.append("gone", 1)
    remove(kit, "gone")
    assert catch_up(workers, "worker").loss == "scavenged"


@HOW
def test_a_new_build_on_a_scavenged_store_only_warns(
    workers: Workers, caplog: pytest.LogCaptureFixture, how: str
) -> None:
    kit = workers.kit
    for _ in range(3):
        kit.append("gone", 1)
        kit.append("kept", 1, 1)
    kit.append("gone", 1)
    remove(kit, "gone")
    assert catch_up(workers, how, batch=1).error is None
    assert len([text for text in caplog.messages if "built without 4 events" in text]) == 1
    assert kit.rebuild(kit.projection(batch=1)).loss is None
    [(text,)] = kit.rows("SELECT losses FROM pyesdb_checkpoint")
    losses = decode_losses(text)
    assert (losses.build.lacked, losses.kind, losses.build.start, losses.build.excused) == (
        4,
        None,
        0,
        None,
    )


@pytest.mark.parametrize("how", ["catch_up", "worker"])
@pytest.mark.parametrize(("stream", "loss"), [("early", None), ("late", "scavenged")])
def test_a_scavenge_during_a_build_is_a_loss_only_past_the_checkpoint(
    workers: Workers, how: str, stream: str, loss: str | None
) -> None:
    kit = workers.kit
    for name in "gone", "early", "stop", "late", "gone", "kept":
        kit.append(name, 1)
    remove(kit, "gone")
    with pytest.raises(HandlerFailed):
        kit.catch_up(workers.calling(lambda _, event: 1 / (event.stream != "stop"), batch=1))
    remove(kit, stream)
    assert catch_up(workers, how, batch=1).loss == loss


def test_a_scavenge_during_a_rebuild_is_a_loss_and_the_next_rebuild_ends_it(lite: Kit) -> None:
    lite.append("kept", *[1] * 100)
    lite.append("late", 1)

    def scavenge(done: int, _total: int) -> None:
        if done == 1:
            remove(lite, "late")

    assert lite.rebuild(lite.projection(batch=1), on_progress=scavenge).loss == "scavenged"
    assert lite.status(lite.projection()).loss == "scavenged"
    lite.rebuild(lite.projection(), accept_loss=True)
    assert lite.status(lite.projection()).error is None


@HOW
@pytest.mark.parametrize(("type_", "loss"), [("Other", None), ("Counted", "scavenged")])
def test_only_a_removed_type_that_the_projection_selects_is_a_loss(
    workers: Workers, how: str, type_: str, loss: str | None
) -> None:
    """The second scavenge removes an earlier event of the selected type."""
    kit = workers.kit
    kit.append("handled", 1)
    kit.catch_up(kit.projection())
    kit.append("gone", 1, type=type_)
    kit.append("gone", 1, type="Heartbeat")
    kit.append("kept", 1)
    remove(kit, "gone")
    remove(kit, "handled")
    assert catch_up(workers, how, batch=1).loss == loss


def test_a_scavenge_that_recorded_no_types_stays_a_loss(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    kit = workers.kit
    kit.catch_up(kit.projection())
    kit.append("before-the-upgrade", 1)
    with monkeypatch.context() as patch:
        patch.setattr("pyesdb.engine.machine.scavenge.record_removed_types", lambda *_: None)
        remove(kit, "before-the-upgrade")
    for loss in "scavenged", None:
        kit.append("gone", 1, type="Other")
        remove(kit, "gone")
        assert catch_up(workers, "catch_up").loss == loss
        kit.projection().accept_loss("s", kit.target)


def test_a_projection_of_all_types_may_have_missed_any_removed_event(lite: Kit) -> None:
    projection = Projection("all")
    projection.on()(lambda *_: None)
    lite.catch_up(projection)
    lite.append("gone", 1, type="Other")
    remove(lite, "gone")
    assert lite.catch_up(projection).loss == "scavenged"


def test_a_checkpoint_of_an_empty_store_is_no_new_build(workers: Workers) -> None:
    turns = workers.new()
    turns.finish(turns.change("s"))
    workers.kit.append("gone", 1)
    remove(workers.kit, "gone")
    assert catch_up(workers, "worker").loss == "scavenged"


def test_the_loss_commits_with_the_checkpoint(workers: Workers) -> None:
    kit = workers.kit
    kit.catch_up(kit.projection())
    kit.append("gone", 1)
    kit.append("kept", 1)
    remove(kit, "gone")
    failing = workers.new(workers.calling(lambda *_: 1 / 0))
    assert failing.run(failing.change("s"))[0].error
    assert (kit.status(kit.projection()).loss, kit.checkpoint()) == (None, [0])


def test_a_running_projector_has_not_missed_the_events_that_it_has_examined(lite: Kit) -> None:
    """Its checkpoint lags while it selects nothing."""
    projection = lite.projection()
    projector = projection.projector(lite.store, lite.target)
    with lite.running(projector) as run:
        lite.append("other", 1, type="Other")
        lite.until(lambda: equals(getattr(projector._stop.follower, "position", 0), 1), run)
        remove(lite, "other")
        position = lite.append("kept", 1).position
        projection.wait_for(lite.store, lite.target, position, timeout=LONGEST_S)
    assert lite.status(projection).error is None


def test_accept_loss_needs_the_id_of_a_store_and_creates_no_file(lite: Kit) -> None:
    with pytest.raises(pyesdb.InvalidStoreId):
        lite.projection().accept_loss(lite.store, lite.target)
    assert not lite.projection().accept_loss("s", lite.target)
    assert not lite.file.exists()

"""A rebuild takes the checkpoint from who is at work, and gives it back."""

import threading

import pytest

from pyesdb.projections.one_store.replay import Replay
from tests.support.projections.kits import WRONG, Kit
from tests.support.waiting import reaches


def test_a_rebuild_works_while_another_projector_runs(kit: Kit) -> None:
    counting = kit.projection()
    kit.append("a", 1, 2)
    with kit.running(counting.projector(kit.store, kit.target)) as future:
        kit.until(lambda: reaches(kit.status(counting).position, 2), future)
        kit.change("UPDATE totals SET n = 100")
        for _ in range(2):
            status = kit.call(kit.projection().rebuild, kit.store, kit.other)
            assert status.position >= 2
            assert kit.totals() == {"a": (3, 2)}
        kit.append("a", 3)
        kit.until(lambda: reaches(kit.totals(), {"a": (6, 3)}), future)
        assert not kit.status(counting).owner.startswith("rebuild")
    assert future.result() is None


def test_a_failed_rebuild_leaves_the_worker_running(kit: Kit) -> None:
    counting = kit.projection()
    broken = kit.projection()
    broken.on("Broken")(kit.handler(WRONG, lambda _: {}))
    kit.append("a", 0, type="Broken")
    kit.append("a", 1)
    with kit.running(counting.projector(kit.store, kit.target)) as future:
        kit.until(lambda: reaches(kit.status(counting).position, 2), future)
        with pytest.raises(Exception, match="nowhere"):
            kit.call(broken.rebuild, kit.store, kit.other)
        kit.append("a", 2)
        kit.until(lambda: reaches(kit.totals(), {"a": (3, 2)}), future)
    assert future.result() is None


def test_events_may_arrive_during_a_rebuild(lite: Kit) -> None:
    """The worker waits for it, and counts each event once."""
    counting, rebuilding = lite.projection(), lite.projection()
    begun, appended = threading.Event(), threading.Event()

    def hold(*_: object) -> None:
        begun.set()
        assert appended.wait(60)

    lite.append("a", *range(50))
    with lite.running(counting.projector(lite.store, lite.target)) as future:
        lite.until(lambda: reaches(lite.status(counting).position, 50), future)
        done = lite.pool.submit(rebuilding.rebuild, lite.store, lite.target, on_progress=hold)
        assert begun.wait(60)
        lite.append("a", *range(50))
        appended.set()
        assert done.result(60).position >= 50
        lite.until(lambda: reaches(lite.status(counting).position, 100), future)
    assert lite.totals() == {"a": (2450, 100)}


def test_a_stopped_worker_ends_while_a_rebuild_continues(lite: Kit) -> None:
    begun, stopped = threading.Event(), threading.Event()
    rebuilding = lite.projection()

    def hold(*_: object) -> None:
        begun.set()
        assert stopped.wait(60)

    lite.append("a", 1)
    projector = lite.projection().projector(lite.store, lite.target)
    with lite.running(projector) as future:
        lite.until(lambda: reaches(lite.totals_or_none(), {"a": (1, 1)}), future)
        done = lite.pool.submit(rebuilding.rebuild, lite.store, lite.target, on_progress=hold)
        assert begun.wait(60)
        lite.append("a", 2)
        projector.stop()
        assert future.result(60) is None
        stopped.set()
        assert done.result(60).position == 2
    assert lite.totals() == {"a": (3, 2)}


def test_two_rebuilds_at_once_wait_for_each_other(lite: Kit) -> None:
    lite.append("a", *range(20))
    done = [lite.pool.submit(lite.projection().rebuild, lite.store, lite.target) for _ in range(4)]
    assert {future.result(60).position for future in done} == {20}
    assert lite.totals() == {"a": (190, 20)}


def test_a_rebuild_commits_the_events_that_arrived_before_its_lock(
    lite: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A worker may have projected them, and a reader may have waited for them."""
    begin, totals = Replay.begin, list[int]()

    async def begin_late(call: Replay) -> None:
        lite.append("a", 2)
        await begin(call)

    monkeypatch.setattr(Replay, "begin", begin_late)
    lite.append("a", 1)
    lite.rebuild(lite.projection(), on_progress=lambda _, total: totals.append(total))
    assert set(totals) == {2}

"""Which idle loop of a worker wakes up, and when."""

from collections.abc import Callable
from math import inf
from types import SimpleNamespace

import pytest

from pyesdb.runtime.concurrency.blocking import finish
from pyesdb.runtime.concurrency.signals import SyncWaiter
from pyesdb.worker.scheduling import idle_loops
from pyesdb.worker.scheduling.idle_loops import BURST_S, QUICK_S, TAKE_OVER_S, IdleLoops

START = 100.0
QUICK, SLOW = QUICK_S / 2, QUICK_S * 2


class Scene:
    """One busy loop and one idle loop, on a clock that only the test advances."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now, self.wake_ups = START, 0
        self.loops = IdleLoops()
        monkeypatch.setattr(idle_loops, "time", SimpleNamespace(monotonic=lambda: self.now))

    def begin_turn(self, expected_s: float, next_time: float = 0.0) -> None:
        self.loops.begin_work(SyncWaiter(), lambda: next_time, expected_s)

    def sleep(self, until: float, meanwhile: Callable[[float], None]) -> None:
        """Let the idle loop wait. `meanwhile(deadline)` runs in place of each blocking wait."""
        scene = self

        class Waiter(SyncWaiter):
            def wake(self) -> None:
                scene.wake_ups += 1

            def wait(self, timeout_s: float | None) -> bool:
                meanwhile(inf if timeout_s is None else scene.now + timeout_s)
                return True

        finish(self.loops.wait(Waiter(), until))


@pytest.fixture
def scene(monkeypatch: pytest.MonkeyPatch) -> Scene:
    return Scene(monkeypatch)


@pytest.mark.parametrize(
    ("idle_until", "next_time", "wake_ups"),
    [
        (inf, inf, 0),
        (inf, 0.0, 1),
        (inf, START + 9, 1),
        (START + 5, START + 9, 0),
        (START + 9, START + 5, 1),
    ],
)
def test_a_slow_turn_wakes_an_idle_loop_only_if_it_would_miss_the_next_work(
    scene: Scene, idle_until: float, next_time: float, wake_ups: int
) -> None:
    scene.sleep(idle_until, lambda _: scene.begin_turn(SLOW, next_time))
    assert (scene.wake_ups, scene.now) == (wake_ups, START)


def test_an_idle_loop_takes_over_from_a_quick_turn_that_hangs(scene: Scene) -> None:
    def hang(deadline: float) -> None:
        if scene.wake_ups:
            scene.now = deadline
        else:
            scene.begin_turn(QUICK)

    scene.sleep(inf, hang)
    assert scene.now == pytest.approx(START + TAKE_OVER_S)


def test_an_idle_loop_stands_by_during_quick_turns_until_the_burst_is_too_long(
    scene: Scene,
) -> None:
    def run_quick_turns(deadline: float) -> None:
        assert scene.now < START + 2 * BURST_S
        if not scene.wake_ups:
            scene.begin_turn(QUICK)
            return
        while scene.now + QUICK < deadline:
            scene.now += QUICK
            scene.begin_turn(QUICK)
        scene.now = deadline

    scene.sleep(inf, run_quick_turns)
    assert (scene.wake_ups, scene.now) == (1, pytest.approx(START + BURST_S))


def test_a_slow_turn_ends_the_standby_at_once(scene: Scene) -> None:
    turns = iter([QUICK, SLOW])
    scene.sleep(inf, lambda _: scene.begin_turn(next(turns)))
    assert (scene.wake_ups, scene.now) == (2, START)

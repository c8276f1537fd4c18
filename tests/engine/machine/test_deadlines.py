"""One timer for the deadlines of a loop: it is never lost, whatever is raised into it."""

from collections.abc import Callable
from typing import Any

import pytest

from pyesdb.engine.store.writing.pending import LoopDeadlines


class Handle:
    """A timer of a loop that is not asyncio's: it can be cancelled, and tells nothing."""

    def __init__(self, end: float, call: Callable[[], None]) -> None:
        self.end, self.call, self.live = end, call, True

    def cancel(self) -> None:
        self.live = False


class Loop:
    """A loop whose clock the test moves."""

    def __init__(self) -> None:
        self.now = 0.0
        self.timers: list[Handle] = []

    def time(self) -> float:
        return self.now

    def call_at(self, end: float, call: Callable[[], None]) -> Handle:
        self.timers.append(Handle(end, call))
        return self.timers[-1]

    def go_to(self, now: float) -> None:
        self.now = now
        for timer in [timer for timer in self.timers if timer.live and timer.end <= now]:
            timer.live = False
            timer.call()


def test_each_pending_call_is_handled_at_its_deadline_and_at_a_new_one() -> None:
    loop: Any = Loop()
    called: list[tuple[Any, float]] = []

    def late(call: Any) -> float | None:
        called.append((call, loop.now))
        return 9.0 if call == "twice" and loop.now < 9 else None

    deadlines = LoopDeadlines(loop, late)
    calls: Any = ["b", "a", "twice", "gone"]
    for call, end in zip(calls, [3.0, 1.0, 2.0, 4.0], strict=True):
        deadlines.add(call, end)
    deadlines.discard(calls[3])
    for now in range(1, 11):
        loop.go_to(float(now))
    assert called == [("a", 1.0), ("twice", 2.0), ("b", 3.0), ("twice", 9.0)]
    assert [timer for timer in loop.timers if timer.live] == []


def test_an_interrupt_leaves_the_other_calls_watched() -> None:
    loop: Any = Loop()
    called: list[Any] = []

    def late(call: Any) -> None:
        called.append(call)
        if called == ["first"]:
            raise KeyboardInterrupt

    deadlines = LoopDeadlines(loop, late)
    for call, end in [("first", 1.0), ("second", 2.0)]:
        deadlines.add(call, end)  # type: ignore[arg-type]
    with pytest.raises(KeyboardInterrupt):
        loop.go_to(1.0)
    loop.go_to(2.0)
    assert called == ["first", "first", "second"]


def test_an_interrupt_while_the_timer_is_set_leaves_a_timer() -> None:
    loop: Any = Loop()
    called: list[Any] = []
    deadlines = LoopDeadlines(loop, called.append)
    deadlines.add("late", 5.0)  # type: ignore[arg-type]
    real = loop.call_at

    def interrupted(end: float, call: Callable[[], None]) -> Handle:
        raise KeyboardInterrupt

    loop.call_at = interrupted
    with pytest.raises(KeyboardInterrupt):
        deadlines.add("early", 1.0)  # type: ignore[arg-type]
    loop.call_at = real
    deadlines.add("middle", 2.0)  # type: ignore[arg-type]
    loop.go_to(2.0)
    loop.go_to(5.0)
    assert called == ["early", "middle", "late"]

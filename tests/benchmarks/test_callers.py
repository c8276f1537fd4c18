"""Callers of a comparison: who is measured when, and errors that always reach the measurement."""

import threading
import time
from collections.abc import Sequence
from typing import Any

import pytest

import pyesdb
from benchmarks.measuring import callers
from tests.support.own_thread import patch_own_thread


def test_the_order_of_turns_rotates_and_the_first_round_is_a_warmup() -> None:
    assert list(callers.turns(["a", "b", "c"], 2)) == [
        (-1, "c"), (-1, "a"), (-1, "b"),
        (0, "a"), (0, "b"), (0, "c"),
        (1, "b"), (1, "c"), (1, "a"),
    ]  # fmt: skip


class Failing:
    """A writer that gives up at its third call."""

    def __init__(self) -> None:
        self.calls = 0

    def append(self, stream: str, version: int, bodies: Sequence[dict[str, object]]) -> None:
        self.calls += 1
        if self.calls >= 3:
            raise pyesdb.Unavailable("not now")


def test_the_error_of_a_caller_is_raised() -> None:
    with pytest.raises(pyesdb.Unavailable):
        callers.Threads(Failing(), 4).rate(0.01)
    with pytest.raises(pyesdb.Unavailable):
        callers.Appending(Failing(), 1).rate(60)


def test_threads_end_when_they_are_interrupted(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(_: float) -> None:
        raise KeyboardInterrupt

    class Quiet:
        def append(self, stream: str, version: int, bodies: Any) -> None: ...

    threads = threading.active_count()
    patch_own_thread(monkeypatch, time, "sleep", interrupted)
    with pytest.raises(KeyboardInterrupt):
        callers.Threads(Quiet(), 4).rate(1)
    assert threading.active_count() == threads

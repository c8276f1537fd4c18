"""An interrupt at any step of a `with` block leaves its lock free, on every version of Python."""

from __future__ import annotations

import threading
from contextlib import suppress
from itertools import count
from types import FunctionType
from typing import Any

import pytest

from pyesdb.platform import mutexes
from tests.support.stress.interrupts import at_step, interrupt


def hold(lock: Any) -> None:
    with lock:
        id(lock)  # a step inside the block


@pytest.mark.parametrize(
    "make", [mutexes.new_lock, lambda: mutexes.SignalSafeLock(threading.Lock())]
)
def test_an_interrupt_leaves_the_lock_free(make: Any) -> None:
    # `at_step` counts only the steps in files of the package
    held = FunctionType(hold.__code__.replace(co_filename=mutexes.__file__), globals())
    lock = make()
    for step in count(1):
        with suppress(KeyboardInterrupt):
            if not at_step(step, interrupt, lambda: held(lock)):
                break
        assert not lock.locked(), step
    assert step > 2


def test_a_signal_safe_lock_is_exclusive_and_works_with_a_condition_variable() -> None:
    lock: Any = mutexes.SignalSafeLock(threading.Lock())
    condition = threading.Condition(lock)
    with lock:
        assert not lock.acquire(blocking=False)
        assert not condition.wait(0)
        assert lock.locked()
    assert not lock.locked()

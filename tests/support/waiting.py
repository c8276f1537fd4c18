"""Tests wait for a state, never for a length of time.

A wait that compares with `==` reports a wrong value as a bare timeout. So the condition of any wait
uses `reaches` for counts that only grow, and `equals` for other values:

    until(lambda: reaches(len(handled), 3))
"""

import time
from collections.abc import Callable
from typing import Any

mismatch: list[object] = []
"""The value and the expected value of the last comparison, if they differed. tests/conftest.py adds
them to the report of a failed test, whichever time limit has ended its wait."""


def until(reached: Callable[[], object]) -> None:
    """Poll until the function returns a true value. The timeout of the test ends the wait."""
    while not reached():
        time.sleep(0.005)


def equals(value: object, expected: object) -> bool:
    """Compare two values, and record a difference for the test's report."""
    is_equal = value == expected
    mismatch[:] = [] if is_equal else [value, expected]
    return is_equal


def reaches(counts: object, expected: object) -> bool:
    """Like `equals`, but fails at once if a count is too high.

    `counts` is a number, or a tuple, list or dictionary of counts. None means "nothing yet".
    """
    assert not _exceeds(counts, expected), f"counted {counts!r}, but expected {expected!r}"
    return equals(counts, expected)


def _exceeds(counts: Any, expected: Any) -> bool:
    if isinstance(counts, dict):
        return any(key not in expected or _exceeds(counts[key], expected[key]) for key in counts)
    if isinstance(counts, tuple | list):
        if len(counts) != len(expected):
            return len(counts) > len(expected)
        return any(map(_exceeds, counts, expected, strict=False))
    return counts is not None and counts > expected

"""Listing a weak dictionary that other threads change."""

import sys
from typing import Any
from weakref import WeakValueDictionary

from pyesdb.runtime.concurrency.weak import live_values


class Value:
    """Something that can have a weak reference."""


def test_iteration_is_safe_while_another_thread_adds_and_drops_values() -> None:
    """A trace function stands in for the other thread."""
    kept, dropped = [Value(), Value()], [Value() for _ in range(3)]
    weak = WeakValueDictionary(enumerate([*kept, *dropped]))
    added: list[Value] = []

    def meddle(*_: Any) -> Any:
        del dropped[-1:]
        added.append(Value())
        weak[-len(added)] = added[-1]
        return meddle

    before = sys.gettrace()
    sys.settrace(meddle)
    try:
        found = live_values(weak)
    finally:
        sys.settrace(before)
    assert found[:2] == kept
    assert set(found[2:]) <= set(added)

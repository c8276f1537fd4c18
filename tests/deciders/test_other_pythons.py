"""A snapshot with a version covers hidden events, also if another Python has stored it."""

import re
from collections.abc import Iterator

import pytest

import pyesdb
from pyesdb import Decider, IncompleteState, NewEvent

STATE = {"kind": "int", "state": 3}
RECORDED = {"types": ["E"], "made_by": "2bc844f3ac95c34d"}
"""The metadata that 0.6.0 has stored for `counter(bytes | str)` on Python 3.11."""


def counter(ignored: object, version: int = 2) -> Decider[int]:
    def evolve(count, event):
        return count + 1 if ignored else count

    evolve.__module__ = "shop"
    return Decider(initial=int, evolve=evolve, version=version)


@pytest.fixture
def store() -> Iterator[pyesdb.Store]:
    with pyesdb.open(":memory:") as db:
        store = db.store()
        store.append("s", [NewEvent("E") for _ in range(4)])
        store.record_snapshot("shop.counter.<locals>.evolve@2/0", "s", 2, STATE, RECORDED)
        store.truncate_stream("s", before_version=3)
        yield store


def test_evolve_may_enclose_a_union(store: pyesdb.Store) -> None:
    assert store.handle(counter(bytes | str), "s", lambda _: None).state == 4


def test_the_error_names_the_source_for_a_copy(store: pyesdb.Store) -> None:
    decider = counter("other inputs")
    with pytest.raises(IncompleteState) as raised:
        store.handle(decider, "s", lambda _: None)
    (source,) = re.findall(r"the source '(.*?)'", str(raised.value))
    store.record_snapshot(source, "s", 2, STATE, RECORDED)
    assert store.handle(decider, "s", lambda _: None).state == 4


def test_a_copy_is_not_advised_for_another_version(store: pyesdb.Store) -> None:
    with pytest.raises(IncompleteState) as raised:
        store.handle(counter(bytes | str, version=3), "s", lambda _: None)
    assert "record_snapshot" not in str(raised.value)

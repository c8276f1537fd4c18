"""Objects that a program of the released version pickled (a cache, a task queue) load today."""

from __future__ import annotations

import pickle

import pytest

import pyesdb
from tests.support.versions.fixtures import RELEASES, Start

pytestmark = pytest.mark.slow

OBJECTS = """
import pickle
with open(":memory:") as db:
    store = db.store()
    objects = [
        store.append("s", NewEvent("T", 1)),
        *store.read("s"),
        NewEvent("T", {"a": 1}),
        Append("s", NewEvent("T")),
        AppendCondition(select.tags("x")),
        select.event_type("A") & select.tags("x"),
        StreamState.NO_STREAM,
        store.stats(),
        store.stream_info("s"),
        db.get_store_config("default"),
    ]
    try:
        store.append("s", NewEvent("T"), expected=7)
    except PyesdbError as error:
        objects.append(error)
"""


@pytest.mark.parametrize("release", RELEASES)
def test_the_pickles_of_a_release_load_as_the_same_objects(start: Start, release: str) -> None:
    older = start(release)
    older(OBJECTS)
    found = pickle.loads(older("pickle.dumps(objects)"))
    names = older("[type(one).__name__ for one in objects]")
    assert [type(one).__name__ for one in found] == names
    assert all(
        isinstance(one, getattr(pyesdb, name)) for one, name in zip(found, names, strict=True)
    )
    assert found[1].json() == 1
    assert found[3].stream == "s"
    assert isinstance(found[-1], pyesdb.WrongExpectedVersion)

"""Objects that a program of the latest release pickled (a cache, a task queue) load today."""

import pickle

import pytest

import pyesdb
from tests.support.versions.fixtures import LATEST, Start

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


def test_the_pickles_of_the_release_load_as_the_same_objects(start: Start) -> None:
    released = start(LATEST)
    released(OBJECTS)
    objects = pickle.loads(released("pickle.dumps(objects)"))
    names = released("[type(item).__name__ for item in objects]")
    assert [type(item).__name__ for item in objects] == names
    assert all(
        isinstance(item, getattr(pyesdb, name)) for item, name in zip(objects, names, strict=True)
    )
    assert objects[1].json() == 1
    assert objects[3].stream == "s"
    assert isinstance(objects[-1], pyesdb.WrongExpectedVersion)

"""A cluster of machine version 6 accepts the same calls, and its upgrade brings the new rules."""

from collections.abc import Iterator
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from pyesdb.model.commands import RaiseMachine, catalog_command
from pyesdb.model.raw_ids import has_mark
from pyesdb.transfer import copy_events
from tests.support.cluster.copies import versions
from tests.support.cluster.nodes import Nodes
from tests.support.contract.deleting import is_deletion_a_conflict

pytestmark = pytest.mark.slow


@pytest.fixture
def old(program: Path, data_dir: Path) -> Iterator[Nodes]:
    nodes = Nodes(data_dir, first_version=6)
    nodes.open()
    yield nodes
    nodes.discard()


def is_effect_marked(store: pyesdb.Store) -> bool:
    store.append("paid", NewEvent("Paid"), command_id=pyesdb.to_command_id("payment"))
    [event] = store.read("paid")
    return has_mark(event.id.bytes)


def test_the_rules_of_version_7_begin_with_the_upgrade(old: Nodes) -> None:
    db = old.databases[0]
    store = db.create_store("old")
    assert not is_deletion_a_conflict(store, "before")
    assert not is_effect_marked(store)
    assert versions(old, "old") == {6}

    node = node_of(db)
    node.system.submit(catalog_command(RaiseMachine, (node.database, 0), 7, 7), 15)
    assert is_deletion_a_conflict(store, "after")
    assert not is_effect_marked(store)  # a duplicate
    assert is_effect_marked(db.create_store("new"))
    assert versions(old, "old") == versions(old, "new") == {7}


def test_no_stream_begins_without_an_event_before_the_upgrade(old: Nodes) -> None:
    target = old.databases[0].create_store("target")
    with pytest.raises(pyesdb.NewerFormat, match="pyesdb cluster upgrade"):
        target.append_many([pyesdb.Append("s", [], first_version=2)])
    with pyesdb.open(":memory:") as db:
        source = db.store()
        source.append("s", [NewEvent("T"), NewEvent("T")])
        source.record_snapshot("own", "s", 1, {"sum": 2})
        source.truncate_stream("s", before_version=2)
        copy_events(source, target)
    loaded = target.load("s", source="own")
    assert (loaded.snapshot and loaded.snapshot.json(), list(loaded.events)) == ({"sum": 2}, [])

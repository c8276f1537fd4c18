"""A scavenge runs between the two steps of a read: the rows of events, then their names."""

import threading
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.store.reader import NameCache

pytestmark = pytest.mark.not_on(
    "server", reason="it changes parts of the engine, which a server has in its own process"
)


@pytest.fixture
def overtaken(db: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """A store without cached names; a scavenge runs when the first name is looked up."""
    store = db.create_store("shop")
    for stream, kind in (("gone", "First"), ("stays", "Kept"), ("gone", "Last")):
        store.append(stream, NewEvent(kind))
    store.delete_stream("gone")
    learn, scavenges = NameCache.load, [threading.Thread(target=store.scavenge)]

    def late(self: NameCache, *args: Any) -> None:
        if scavenges:
            scavenge = scavenges.pop()
            scavenge.start()
            scavenge.join()
        learn(self, *args)

    monkeypatch.setattr(NameCache, "load", late)
    store._store().runtime.files.names = NameCache()
    return store


def test_events_that_are_removed_meanwhile_are_left_out(overtaken: Any) -> None:
    assert [(e.stream, e.type) for e in overtaken.read_all(hidden=True)] == [("stays", "Kept")]
    assert overtaken.verify().ok


def test_events_appended_to_a_scavenged_stream_are_read_with_its_name(overtaken: Any) -> None:
    assert len(overtaken.read_all(hidden=True).to_list()) == 1
    overtaken.append("gone", [NewEvent("Last"), NewEvent("First")])
    seen = [(e.stream, e.type, e.version) for e in overtaken.read_all(hidden=True)]
    assert seen == [("stays", "Kept", 0), ("gone", "Last", 2), ("gone", "First", 3)]


@pytest.mark.not_on("replicated", reason="it writes through the connection of the applier")
@pytest.mark.usefixtures("unrecorded")  # the test damages the file, which no replay repeats
def test_an_event_whose_type_name_is_missing_is_reported_as_damage(db: Any) -> None:
    store = db.create_store("shop")
    store.append("s", NewEvent("E"))
    runtime = store._store().runtime
    runtime.applier.file.connection.execute("DELETE FROM type")
    runtime.files.names = NameCache()
    with pytest.raises(pyesdb.Corrupt):
        store.read_all().to_list()

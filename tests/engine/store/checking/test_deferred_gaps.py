"""A scavenge removes the hidden events around deferred ones, and the store stays consistent."""

from datetime import timedelta
from pathlib import Path
from random import Random

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.engine.node import scavenging
from tests.support.contract.erasing import MARKER, found

pytestmark = pytest.mark.slow


def defer_all(store: pyesdb.Store, name: str) -> None:
    with store.consume(name) as consumer:
        while event := consumer.get(timeout=0):
            consumer.defer(event, until=timedelta(days=30))


@pytest.mark.parametrize("seed", range(4))
def test_a_scavenge_keeps_only_the_hidden_events_that_are_deferred(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    random, types, first = Random(seed), list[str](), 0
    monkeypatch.setattr(scavenging, "_SWEEP", (1, 3, 1000)[seed % 3])
    with pyesdb.open(tmp_path, durability="os") as db:
        store = db.create_store("shop", allow_redaction=True, indexed_payload=["n"])
        deferred: set[int] = set()
        for name in "AB":
            store.save_subscription(name, select.event_type(name))
        for round_ in range(6):
            for _ in range(random.randint(1, 3)):
                new = random.choices("ABCCC", k=random.choice((1, 3, 20)))
                expected = len(types) - 1 if types else pyesdb.StreamState.NO_STREAM
                store.append("s", [NewEvent(kind, {"n": -1}) for kind in new], expected=expected)
                deferred |= {version for version, kind in enumerate(new, len(types)) if kind != "C"}
                types += new
            for name in "AB":
                defer_all(store, name)
                if random.random() < 0.3:
                    store.reset_subscription(name, after="end")
                    deferred = {version for version in deferred if types[version] != name}
            first = random.choice((len(types), random.randint(first, len(types))))
            store.truncate_stream("s", before_version=first)
            store.scavenge(rewrite=False)
            store.redact(select.event_type("A"), data={"n": round_}, reason="test")

            versions = [
                event.version for event in store.read_all(select=select.stream("s"), hidden=True)
            ]
            assert versions == sorted({*deferred, *range(first, len(types))})
            assert store.version("s") == store.stream_info("s").version == len(types) - 1
            assert not store.verify().problems
            if round_ % 2:
                end = random.randint(1, len(types))
                copy = db.copy_store("shop", f"copy-{round_}", as_of=end, frozen=False)
                assert copy.append("s", NewEvent("C")).version == end
                assert not copy.verify().problems


def test_a_stream_keeps_its_version_after_its_last_event_is_scavenged(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path) as db:
        store = db.store()
        store.save_subscription("A", select.event_type("A"))
        store.append("s", [NewEvent("A"), NewEvent("C", MARKER)])
        store.append("other", NewEvent("C"))  # so that the scavenge erases no name
        defer_all(store, "A")
        store.truncate_stream("s", before_version=2)
        assert store.scavenge().held_by == ("A",)
        assert not found(tmp_path)
        assert store.sql("SELECT version FROM streams WHERE stream = 's'").rows[0][0] == 1
    with pyesdb.open(tmp_path) as db:
        assert db.store().append("s", NewEvent("C")).version == 2


def test_an_event_of_a_deleted_stream_is_not_deferred_after_a_new_append(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path) as db:
        store = db.store()
        store.save_subscription("A", select.event_type("A"))
        store.append("s", NewEvent("A"))
        store.delete_stream("s")
        store.append("s", NewEvent("A"))
        store.truncate_stream("s", before_version=2)  # a truncated event keeps its deadline
        defer_all(store, "A")
        store.scavenge()
        assert [event.version for event in store.read_all(hidden=True)] == [1]

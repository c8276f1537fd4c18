"""An application changes over several releases, and its decisions stay right.

Each decision sees all events that it should, or raises before it stores anything. A release adds a
tag, or adds or removes a field, as the manual allows. So only hidden events and missing tags are
reasons to refuse.
"""

from collections import Counter
from dataclasses import field, make_dataclass
from itertools import count
from random import Random
from typing import Any, NamedTuple

import pytest

import pyesdb
from pyesdb import Decider, EventTypes, IncompleteState, NewEvent, operations, select
from tests.support.marks import long
from tests.support.options import chosen

STORES = 4
STEPS = 40
SITUATIONS = {
    "whole stream", "covered stream", "adopted snapshot", "uncovered stream",
    "whole selection", "missing tag", "scavenged selection", "found by check_types",
}  # fmt: skip
"""The test continues until it has seen all of these."""
VALUES = {str: "text", int: 7, bool: True}


def evolve(numbers: list[int], event: Any) -> list[int]:
    return [*numbers, event.number]


NUMBERS = Decider(initial=list, evolve=evolve, version=1)


class Booked(NamedTuple):
    """The model of an event."""

    number: int
    stream: str
    customer: int
    has_tag: bool


class Application:
    """One store, the current release, and all events that were ever stored."""

    def __init__(self, db: pyesdb.Database, clock: Any, random: Random, seen: Counter) -> None:
        self.db = db
        self.clock = clock
        self.random = random
        self.seen = seen
        self.numbers = count()
        self.plain = db.create_store(f"shop-{len(list(db.list_stores()))}")
        self.events: list[Booked] = []
        self.stream = "account"
        self.has_max_age = False
        self.has_tag = random.random() < 0.5
        self.optional: dict[str, type] = {"fax": str}
        self.removed: dict[str, type] = {}
        self.start_release()

    def start_release(self) -> None:
        fields = [(name, kind, field(default=kind())) for name, kind in self.optional.items()]
        self.cls = make_dataclass("Booked", [("number", int), ("customer", int), *fields])
        self.types = EventTypes()
        self.types.add(
            self.cls,
            tags=(lambda event: [f"customer:{event.customer}"]) if self.has_tag else None,
            ignore=[name for name, kind in self.removed.items() if kind in self.optional.values()],
        )
        self.store = self.db.store(self.plain.id, types=self.types)
        self.known_untagged: set[Booked] | None = None
        """The events without their tag that the release's first selector must notice."""

    def deploy(self) -> None:
        if not self.has_tag and self.random.random() < 0.5:
            self.has_tag = True
        elif self.optional and self.random.random() < 0.5:
            name = self.random.choice([*self.optional])
            self.removed[name] = self.optional.pop(name)
        else:
            self.optional[f"field{next(self.numbers)}"] = self.random.choice([*VALUES])
        self.start_release()

    def new_event(self, stream: str, *, has_tag: bool) -> Booked:
        return Booked(next(self.numbers), stream, self.random.randrange(3), has_tag)

    def import_event(self) -> None:
        event = self.new_event("imported", has_tag=False)
        data = {"number": event.number, "customer": event.customer}
        self.plain.append(event.stream, NewEvent("Booked", data))
        self.events.append(event)

    def list_stream(self) -> list[int]:
        return [event.number for event in self.events if event.stream == self.stream]

    def list_stored(self) -> list[Booked]:
        numbers = {event.json()["number"] for event in self.plain.read_all(hidden=True)}
        return [event for event in self.events if event.number in numbers]

    def count_covered(self) -> int:
        snapshots = self.plain.list_snapshots(stream=self.stream)
        return max((snapshot.version + 1 for snapshot in snapshots), default=0)

    def truncate(self) -> None:
        if length := len(self.list_stream()):
            version = self.count_covered() if self.random.random() < 0.8 else length
            self.plain.truncate_stream(self.stream, before_version=version)

    def limit(self) -> None:
        limit = self.random.choice([{"max_count": 2}, {"max_age": 3600}])
        self.plain.set_stream_metadata(self.stream, missing_ok=True, **limit)
        self.has_max_age |= "max_age" in limit

    def scavenge(self) -> None:
        self.clock.move(hours=2)
        self.plain.scavenge()

    def handle(self, target: Any, event: Booked, **options: Any) -> list[int] | None:
        """Return the state that the decision has seen, or None after a refusal."""
        states: list[list[int]] = []

        def decide(state: list[int]) -> object:
            states.append([*state])
            values = {name: VALUES[kind] for name, kind in self.optional.items()}
            return self.cls(event.number, event.customer, **values)

        before = self.plain.read_all(hidden=True).to_list()
        try:
            self.store.handle(NUMBERS, target, decide, **options)
        except IncompleteState:
            assert (states, self.plain.read_all(hidden=True).to_list()) == ([], before)
            return None
        self.events.append(event)
        return states[-1]

    def decide_on_stream(self) -> None:
        expected = self.list_stream()
        hidden = self.plain.stream_info(self.stream).first_version if expected else 0
        covered = self.count_covered()
        sources = self.list_sources()
        event = self.new_event(self.stream, has_tag=self.has_tag)
        state = self.handle(self.stream, event, snapshot_every=3)
        if hidden > covered:
            assert state is None
            self.seen["uncovered stream"] += 1
            self.stream = f"account-{event.number}"
            self.has_max_age = False
            return
        assert state == expected
        if self.has_max_age:
            assert self.count_covered() == len(expected) + 1
        self.seen["covered stream" if hidden else "whole stream"] += 1
        if hidden and self.list_sources() - sources:
            self.seen["adopted snapshot"] += 1

    def list_sources(self) -> set[str]:
        return {snapshot.source for snapshot in self.plain.list_snapshots(stream=self.stream)}

    def decide_on_selector(self) -> None:
        if not self.has_tag:
            return
        stored = self.list_stored()
        untagged = {event for event in stored if not event.has_tag}
        if self.known_untagged is None:
            self.known_untagged = untagged if stored and stored[0] in untagged else set()
        new = self.new_event("$events", has_tag=True)
        own = [event for event in self.events if event.customer == new.customer]
        tagged = [event for event in own if event.has_tag]
        state = self.handle(select.tags(f"customer:{new.customer}"), new)
        if not set(tagged) <= set(stored):
            assert state is None
            self.seen["scavenged selection"] += 1
        elif self.known_untagged & untagged & set(own):
            assert state is None
            self.seen["missing tag"] += 1
        elif untagged & set(own):
            self.check_types(len(untagged))
            assert state in (None, [event.number for event in tagged])
            self.seen["found by check_types"] += 1
        else:  # nothing records the tags that a scavenged event never had
            assert state == [event.number for event in tagged]
            self.seen["whole selection"] += 1

    def check_types(self, untagged: int) -> None:
        check = operations.check_types(self.db, self.types, store_id=self.plain.id, all_events=True)
        assert [row.events for row in check.problems if row.problem == "missing tag"] == [untagged]

    def step(self) -> None:
        weights = {
            self.decide_on_stream: 12,
            self.decide_on_selector: 8,
            self.deploy: 5,
            self.truncate: 2,
            self.scavenge: 2,
            self.limit: 1,
            self.import_event: 1,
        }
        self.random.choices([*weights], [*weights.values()])[0]()


@pytest.mark.slow
@pytest.mark.parametrize("seed", ["1", *long(*"23456")])
def test_each_decision_sees_all_its_events_or_raises(clock: Any, db: Any, seed: str) -> None:
    random = Random(chosen.seed or seed)
    seen = Counter[str]()
    number = 0
    while number < STORES or seen.keys() < SITUATIONS:
        application = Application(db, clock, random, seen)
        for _ in range(STEPS):
            application.step()
        number += 1
        assert number < 20 * STORES, seen

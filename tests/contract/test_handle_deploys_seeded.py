"""Whatever is deployed, a state is the fold of all its events under the present code.

Otherwise the call raises, and stores nothing. The releases of a small application differ in their
code, in the name of a field, and in the types that they know.
"""

from collections import Counter
from dataclasses import dataclass, make_dataclass
from random import Random
from typing import Any

import pytest

from pyesdb import Decider, EventTypes, IncompleteState, InvalidEvent, RequestError
from tests.support.marks import long
from tests.support.options import chosen

STREAMS = 10
STEPS = 15
SITUATIONS = "whole", "covered", "begun again", "IncompleteState", "InvalidEvent", "RequestError"
"""The test continues until it has seen all of these."""

BOOKED = {name: make_dataclass("Booked", [(name, int, 0)]) for name in ("value", "amount")}
for cls in BOOKED.values():
    cls.__module__ = __name__


@dataclass
class Frozen:
    reason: int


@dataclass(frozen=True)
class Release:
    field: str = "value"
    knows_frozen: bool = True
    factor: int = 1
    has_version: bool = True

    def types(self) -> EventTypes:
        types = EventTypes()
        types.add(BOOKED[self.field])
        if self.knows_frozen:
            types.add(Frozen)
        return types

    def decider(self) -> Decider[list[int]]:
        factor = self.factor

        def evolve(state: list[int], event: Any) -> list[int]:
            [number] = vars(event).values()
            return [*state, number * factor]

        # Version 1 would vouch for the snapshots that other code has stored without a version.
        version = factor + 1 if self.has_version else None
        return Decider(initial=list, evolve=evolve, version=version)

    def can_read(self, field: str) -> bool:
        return field == self.field or (field == "reason" and self.knows_frozen)


class History:
    """One stream, and a model of its events since the last deletion."""

    def __init__(self, db: Any, store: Any, stream: str, random: Random, seen: Counter) -> None:
        self.db = db
        self.store = store
        self.stream = stream
        self.random = random
        self.seen = seen
        self.release = Release(has_version=random.random() < 0.7)
        self.events: list[tuple[str, int]] = []
        self.deleted = 0
        self.has_limit = False

    def deploy(self) -> None:
        field, value = self.random.choice(
            [
                ("field", self.random.choice([*BOOKED])),
                ("knows_frozen", self.random.random() < 0.5),
                ("factor", self.random.choice([1, 10])),
                ("has_version", self.random.random() < 0.7),
            ]
        )
        self.release = Release(**{**vars(self.release), field: value})

    def delete(self) -> None:
        if self.events:
            self.store.delete_stream(self.stream)
            self.deleted += len(self.events)
            self.events = []

    def truncate(self) -> None:
        if self.events:
            version = self.deleted + self.random.randint(0, len(self.events))
            self.store.truncate_stream(self.stream, before_version=version)

    def limit(self) -> None:
        self.store.set_stream_metadata(self.stream, max_count=4, missing_ok=True)
        self.has_limit = True

    def count_hidden(self) -> int:
        if not self.events:
            return 0
        return self.store.stream_info(self.stream).first_version - self.deleted

    def check(self, state: list[int]) -> None:
        assert all(self.release.can_read(field) for field, _ in self.events)
        assert state == [number * self.release.factor for _, number in self.events]

    def handle(self) -> None:
        release = self.release
        typed = self.db.store(self.store.id, types=release.types())
        field = "reason" if release.knows_frozen and self.random.random() < 0.2 else release.field
        number = self.random.randint(1, 999)
        interval = self.random.choice([None, 1, 2])
        hidden = self.count_hidden()
        head = self.store.read_all(limit=1, backwards=True, hidden=True).first()

        def decide(state: list[int]) -> object:
            self.check(state)
            return Frozen(number) if field == "reason" else BOOKED[field](number)

        try:
            handled = typed.handle(release.decider(), self.stream, decide, snapshot_every=interval)
        except (IncompleteState, RequestError) as error:
            if isinstance(error, IncompleteState):
                assert hidden
            elif isinstance(error, InvalidEvent):
                assert not all(release.can_read(field) for field, _ in self.events)
            else:
                assert (self.has_limit, bool(interval), release.has_version) == (True, True, False)
            assert self.store.read_all(limit=1, backwards=True, hidden=True).first() == head
            self.seen[type(error).__name__] += 1
        else:
            self.events.append((field, number))
            self.check(handled.state)
            self.seen["covered" if hidden else "begun again" if self.deleted else "whole"] += 1

    def step(self) -> None:
        steps = [self.handle, self.deploy, self.truncate, self.limit, self.delete]
        self.random.choices(steps, [14, 4, 1, 1, 1])[0]()


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("seed", ["1", *long(*"23456")])
def test_every_state_is_the_fold_under_the_present_code(db: Any, own_store: Any, seed: str) -> None:
    random = Random(chosen.seed or seed)
    seen = Counter[str]()
    number = 0
    while number < STREAMS or len(seen) < len(SITUATIONS):
        history = History(db, own_store, f"s-{number}", random, seen)
        for _ in range(STEPS):
            history.step()
        if random.random() < 0.2:
            own_store.scavenge()
        number += 1
        assert number < 10 * STREAMS, seen

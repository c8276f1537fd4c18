"""Whatever happens to a stream, a loaded state is the fold of its events, or it is refused.

The state lists the version and the value of each folded event, so a model can check it exactly.
"""

import json
from collections import Counter
from contextlib import suppress
from random import Random
from typing import Any

import pytest

from pyesdb import Decider, IncompleteState, NewEvent, SnapshotConflict
from tests.support.marks import long
from tests.support.options import chosen

State = list[list[int]]
STREAMS = 6
STEPS = 20
SITUATIONS = "conflict", "redaction", "refused", "covered", "whole"
"""The test continues until it has seen all of these."""


def evolve(state: State, event: Any) -> State:
    state.append([event.version, event.json()["value"]])
    return state


class History:
    """One stream, the random changes to it, and a model of all events that it ever had."""

    def __init__(
        self, store: Any, rival: Any, stream: str, random: Random, seen: Counter[str]
    ) -> None:
        self.store = store
        self.rival = rival
        self.stream = stream
        self.random = random
        self.seen = seen
        self.values: list[int] = []
        self.positions: list[int] = []
        self.deleted_before = 0
        self.decider_version = 1
        self.append()

    def decider(self, *, complete: bool = False) -> Decider[State]:
        return Decider(initial=list, evolve=evolve, version=self.decider_version, complete=complete)

    def new_events(self) -> list[NewEvent]:
        count = self.random.choice([1, 1, 1, 2, 5])
        return [NewEvent("E", {"value": self.random.randint(1, 999)}) for _ in range(count)]

    def record(self, events: list[NewEvent], result: Any) -> None:
        self.values += [json.loads(event.data)["value"] for event in events]
        self.positions += range(result.position - len(events) + 1, result.position + 1)

    @property
    def visible_from(self) -> int:
        return self.rival.stream_info(self.stream).first_version

    def append(self) -> None:
        events = self.new_events()
        self.record(events, self.rival.append(self.stream, events))

    def delete(self) -> None:
        if self.deleted_before < len(self.values):
            self.rival.delete_stream(self.stream)
            self.deleted_before = len(self.values)

    def truncate(self) -> None:
        if self.deleted_before < len(self.values):
            version = self.random.randint(0, len(self.values))
            self.rival.truncate_stream(self.stream, before_version=version)

    def limit(self) -> None:
        max_count = self.random.choice([3, 6, 12])
        self.rival.set_stream_metadata(self.stream, max_count=max_count, missing_ok=True)

    def redact(self) -> None:
        visible = range(self.visible_from, len(self.values))
        if visible:
            version = self.random.choice(visible)
            with suppress(SnapshotConflict):  # a snapshot is the only record of hidden events
                self.rival.redact(self.positions[version], data={"value": 0}, reason="test")
                self.values[version] = 0
                self.seen["redaction"] += 1

    def delete_snapshots(self) -> None:
        for source in {s.source for s in self.rival.list_snapshots(stream=self.stream)}:
            self.rival.delete_snapshot(source, self.stream)

    def change_decider(self) -> None:
        self.decider_version = 3 - self.decider_version

    def disturb(self) -> None:
        changes = [self.append, self.redact, self.delete_snapshots, self.limit, self.truncate]
        self.random.choices([*changes, self.delete], [8, 4, 2, 2, 1, 1])[0]()

    def handle(self) -> None:
        disturbances = self.random.choice([0, 0, 1, 2])
        events = self.new_events()

        def decide(state: State) -> list[NewEvent]:
            nonlocal disturbances
            self.check(state)
            if self.random.random() < 0.5:
                state.append([-1, -1])
            for _ in range(disturbances):
                self.disturb()
            disturbances = 0
            return events

        interval = self.random.choice([1, 2, 4])
        try:
            strict = self.decider(complete=True)
            handled = self.store.handle(strict, self.stream, decide, snapshot_every=interval)
        except IncompleteState:
            window = self.decider()
            handled = self.store.handle(window, self.stream, decide, snapshot_every=interval)
        self.record(events, handled.result)
        self.seen["conflict"] += handled.retries

    def check(self, state: State) -> int:
        """Check that a state is the fold of the last events. Return the first one's version."""
        first = len(self.values) - len(state)
        assert state == [
            [version, self.values[version]] for version in range(first, len(self.values))
        ]
        assert self.deleted_before <= first <= self.visible_from
        return first

    def is_covered(self) -> bool:
        """Whether the decider's newest snapshot has all hidden events."""
        snapshots = self.rival.list_snapshots(stream=self.stream)
        own = [s for s in snapshots if f"@{self.decider_version}/" in s.source]
        if not own or "first_version" in own[-1].metadata:
            return False
        return own[-1].version + 1 >= self.visible_from

    def step(self) -> None:
        self.random.choices([self.handle, self.disturb, self.change_decider], [12, 4, 1])[0]()
        assert self.check(self.store.state(self.decider(), self.stream).state) == self.visible_from
        strict = self.decider(complete=True)
        first = self.deleted_before
        if self.visible_from > first and not self.is_covered():
            with pytest.raises(IncompleteState):
                self.store.state(strict, self.stream)
            self.seen["refused"] += 1
        else:
            assert self.check(self.store.state(strict, self.stream).state) == first
            self.seen["covered" if self.visible_from > first else "whole"] += 1


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("seed", ["1", *long(*"23456")])
def test_every_loaded_state_is_the_fold_of_its_events(
    db: Any, own_store: Any, rival: Any, seed: str
) -> None:
    random = Random(chosen.seed or seed)
    db.update_store(own_store.id, allow_redaction=True, snapshots_keep=random.choice([1, 2]))
    seen: Counter[str] = Counter()
    number = 0
    while number < STREAMS or len(+seen) < len(SITUATIONS):
        history = History(own_store, rival, f"s-{number}", random, seen)
        for _ in range(STEPS):
            history.step()
        number += 1
        assert number < 10 * STREAMS, seen

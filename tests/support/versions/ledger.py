"""A decider that counts the events that it folds. A process of `child.py` imports it."""

from dataclasses import dataclass

import pyesdb


@dataclass
class Booked:
    cents: int


@dataclass
class Subscribed:
    topic: str


folded: list[Booked] = []


def evolve(total: int, event: Booked) -> int:
    folded.append(event)
    return total + event.cents


def book(directory: str, count: int, *other_classes: type) -> tuple[int, int]:
    """Append `count` events. Return the total, and the number of folded events."""
    folded.clear()
    types, decider = pyesdb.EventTypes(), pyesdb.Decider(initial=int, evolve=evolve, version=1)
    for cls in Booked, *other_classes:
        types.add(cls)
    with pyesdb.open(directory, durability="os") as db:
        store = db.store(types=types)
        result = store.handle(decider, "ledger", lambda _: [Booked(1)] * count, snapshot_every=10)
    return result.state, len(folded)

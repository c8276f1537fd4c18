"""What the programs did, and the rules that must hold for it.

Times are those of `time.monotonic()`. The checks raise `Broken` with the first thing that is wrong.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import pairwise
from math import inf
from typing import Literal, NamedTuple


class Broken(AssertionError):
    """A rule does not hold."""


class Write(NamedTuple):
    """An append of one event."""

    store: str
    stream: str
    id: str
    """In the data of the event."""
    begin: float
    end: float
    outcome: Literal["stored", "unknown", "not stored"]
    version: int = -1
    """Of the event if it was stored."""
    position: int = 0


class Seen(NamedTuple):
    """The last version of a stream, as a call has found it; -1 without an event."""

    store: str
    stream: str
    version: int
    begin: float
    end: float


class Wait(NamedTuple):
    """The time in which a program tried to append to a store, until that was acknowledged."""

    store: str
    begin: float
    end: float


class Pause(NamedTuple):
    """A time in which none of these stores acknowledged a write, though programs tried."""

    stores: tuple[str, ...]
    begin: float
    end: float

    @property
    def seconds(self) -> float:
        return self.end - self.begin


class Event(NamedTuple):
    """An event as a node has it."""

    position: int
    stream: str
    version: int
    id: str


def check_events(store: str, writes: Iterable[Write], events: Sequence[Event]) -> None:
    """Every acknowledged event is there once, in its place, and none that was refused."""
    found = _by_id(store, events)
    known: set[str] = set()
    for write in writes:
        if write.store != store:
            continue
        known.add(write.id)
        event = found.get(write.id)
        if write.outcome == "stored":
            if event is None:
                raise Broken(f"an acknowledged event is lost: {write}")
            if (event.stream, event.version, event.position) != write[1:2] + write[6:]:
                raise Broken(f"{write} was acknowledged, and the store has {event}")
        elif write.outcome == "not stored" and event is not None:
            raise Broken(f"the caller was told that nothing was stored: {write}, {event}")
    if strange := found.keys() - known:
        raise Broken(f"{store}: nobody has written {found[min(strange)]}")


def group_acknowledged(writes: Iterable[Write]) -> dict[str, set[str]]:
    """The ids of the acknowledged events, by store."""
    acknowledged: defaultdict[str, set[str]] = defaultdict(set)
    for write in writes:
        if write.outcome == "stored":
            acknowledged[write.store].add(write.id)
    return acknowledged


def check_kept(writes: Iterable[Write], kept: Mapping[str, Collection[str]], where: str) -> None:
    """Every acknowledged event is among the ids that are `kept` for its store."""
    for store, ids in group_acknowledged(writes).items():
        if missing := ids.difference(kept.get(store, ())):
            raise Broken(
                f"{store}: {len(missing)} acknowledged events are not in {where}, such as "
                f"{min(missing)}"
            )


def _by_id(store: str, events: Sequence[Event]) -> dict[str, Event]:
    """The events by id; raises Broken if they are not the content of a store."""
    found: dict[str, Event] = {}
    last: dict[str, int] = {}
    for event in events:
        if event.id in found:
            raise Broken(f"{store}: an event is there twice: {found[event.id]} and {event}")
        if event.version != last.get(event.stream, -1) + 1:
            raise Broken(f"{store}: {event} follows version {last.get(event.stream)}")
        found[event.id] = event
        last[event.stream] = event.version
    for before, event in pairwise(events):
        if event.position <= before.position:
            raise Broken(f"{store}: {event} comes after {before}")
    return found


def check_order(writes: Iterable[Write], seen: Iterable[Seen], events: Iterable[Event]) -> None:
    """The calls on one stream are linearizable.

    Versions give the order in which the writes took effect. So a history is right if no call has a
    lower version than one that had ended before it began; and a write has a higher one.
    """
    versions = {event.id: event.version for event in events}
    calls: list[tuple[float, float, int, bool, Seen | Write]]
    calls = [(each.begin, each.end, each.version, False, each) for each in seen]
    for write in writes:
        if write.id in versions:
            end = write.end if write.outcome == "stored" else inf  # it may have come later
            calls.append((write.begin, end, versions[write.id], True, write))
    begun = sorted(calls, key=lambda call: call[0])
    ended = sorted(calls, key=lambda call: call[1], reverse=True)
    highest, of = -1, None
    for begin, _, version, writes_it, call in begun:
        while ended[-1][1] < begin:
            _, _, before, _, other = ended.pop()
            if before > highest:
                highest, of = before, other
        if version < highest or (writes_it and version == highest):
            raise Broken(f"{call} began after the end of {of}")


def list_gaps(stores: tuple[str, ...], acknowledged: Iterable[float]) -> list[Pause]:
    """The times before, between and after the acknowledged writes to busy stores."""
    return [Pause(stores, *gap) for gap in pairwise([-inf, *sorted(acknowledged), inf])]


def clip_pauses(pauses: Iterable[Pause], healthy: Sequence[tuple[float, float]]) -> list[Pause]:
    """The parts of pauses in which a majority was healthy. `healthy` has those times."""
    return [
        Pause(pause.stores, max(pause.begin, begin), min(pause.end, end))
        for pause in pauses
        for begin, end in healthy
        if pause.begin < end and begin < pause.end
    ]

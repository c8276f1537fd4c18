"""Counts the events of schedules, which quotas, statistics and the search for losses leave out."""

from typing import NamedTuple

from pyesdb.engine.machine.indexes import Ask
from pyesdb.engine.machine.state import State
from pyesdb.model.ticks import TICK_BYTES

FREED = "freed ticks"
"""The `meta` key for the number of positions whose tick a scavenge has freed (version 8)."""
FORGOTTEN = "forgotten ticks"
"""The `meta` key for the freed ticks that no version counts, because a fork has cut the stream."""


class TickCounts(NamedTuple):
    """What a store's remaining ticks add to its counters."""

    events: int
    bytes: int
    streams: int


def count_ticks(ask: Ask) -> TickCounts:
    """Count the remaining ticks, without a walk through them."""
    streams = ask("tick_streams")
    events = sum(versions for _, _, versions in streams)
    if streams:
        events += _read_count(ask, FORGOTTEN) - count_freed(ask)
    return TickCounts(events, events * TICK_BYTES, len(streams))


def count_freed(ask: Ask) -> int:
    """Return the number of ticks that scavenges have freed."""
    return _read_count(ask, FREED)


def count_removed(ask: Ask, state: State) -> int:
    """Return the number of events that scavenges have removed, without the ticks."""
    missing = state.position - state.events
    return missing and max(0, missing - count_freed(ask))


def _read_count(ask: Ask, key: str) -> int:
    rows = ask("meta_value", key)
    return rows[0][0] if rows else 0

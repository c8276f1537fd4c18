"""Counts the events of schedules, which quotas, statistics and the search for losses leave out."""

from msgspec.structs import replace

from pyesdb.engine.machine.indexes import Ask
from pyesdb.engine.machine.state import State
from pyesdb.model.ticks import TICK_BYTES

UNLIMITED_TICKS_SINCE = 8
"""From this version on, the limits on the size of an append do not refuse a tick either."""
FREED = "freed ticks"
"""The `meta` key for the number of positions whose tick a scavenge has freed (version 8)."""
FORGOTTEN = "forgotten ticks"
"""The `meta` key for the freed ticks that no version counts, because a fork has cut the stream."""


def subtract_ticks(ask: Ask, state: State) -> State:
    """Return the counters without the remaining ticks and their streams. It reads no tick."""
    streams = ask("schedule_streams")
    if not streams:
        return state
    appended = sum(versions for _, _, versions in streams) + _read_count(ask, FORGOTTEN)
    ticks = appended - count_freed(ask)
    return replace(
        state,
        events=state.events - ticks,
        bytes=state.bytes - ticks * TICK_BYTES,
        streams=state.streams - len(streams),
    )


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

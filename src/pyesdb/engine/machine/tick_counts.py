"""Counts the events of schedules, which quotas, statistics and the search for losses leave out.

The positions that a set-back has skipped count as freed ticks, so they are left out too.
"""

from msgspec.structs import replace

from pyesdb.engine.machine.indexes import Ask
from pyesdb.engine.machine.state import State
from pyesdb.model.ticks import TICK_BYTES

UNLIMITED_TICKS_SINCE = 8
"""From this version on, the limits on the size of an append do not refuse a tick either."""
SKIPS_POSITIONS_SINCE = 8
"""From this version on, a set-back continues after the head of the store that it replaces."""
FREED = "freed ticks"
"""The `meta` key for the number of freed ticks and skipped positions (version 8)."""
FORGOTTEN = "forgotten ticks"
"""The `meta` key for the part of `FREED` that no version counts: skipped, or cut by a fork."""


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
    """Return the number of ticks that scavenges have freed, plus the skipped positions."""
    return _read_count(ask, FREED)


def count_removed(ask: Ask, state: State) -> int:
    """Return the number of events that scavenges have removed, without the ticks."""
    missing = state.position - state.events
    return missing and max(0, missing - count_freed(ask))


def _read_count(ask: Ask, key: str) -> int:
    rows = ask("meta_value", key)
    return rows[0][0] if rows else 0

"""The events that an operator lets a projection skip. This module performs no I/O.

A record has no payload and no error text, because no erasure would reach them there.
"""

from collections.abc import Sequence

import msgspec

import pyesdb

SKIPS_MAX = 1000
"""A checkpoint records at most this many events, because each batch reads its row."""


class Skip(msgspec.Struct, frozen=True, array_like=True):
    """An event whose handler has failed. After a restore, another event may have its position."""

    position: int
    id: str
    is_deferred: bool = False
    """Whether it has failed only at the commit; see `is_deferred_violation`."""


type Skips = tuple[Skip, ...]
"""Sorted by position."""


def find_recorded(skips: Skips, events: Sequence[pyesdb.RecordedEvent]) -> dict[int, Skip]:
    """Return the records of these events, by each event's index."""
    by_position = {skip.position: skip for skip in skips}
    return {
        index: skip
        for index, event in enumerate(events)
        if (skip := by_position.get(event.position)) and skip.id == event.id.hex
    }


def merge_skips(*lists: Skips) -> Skips:
    """Return one record for each position. A later list takes precedence."""
    by_position = {skip.position: skip for skips in lists for skip in skips}
    return tuple(by_position[position] for position in sorted(by_position))


def list_positions(skips: Skips) -> tuple[int, ...]:
    """Return the positions, for a status."""
    return tuple(skip.position for skip in skips)

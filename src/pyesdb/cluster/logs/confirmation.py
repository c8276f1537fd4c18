"""Decides whether a stream contains everything that the replicas of its store have applied.

Raft assumes that a server keeps what it has synced. A server that restarts with a damaged file can
instead elect a leader that lacks committed entries. Only the files of the store reveal that.

An entry is identified by its sequence number and the timestamp that the leader assigned.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping
from enum import Enum, auto
from typing import NamedTuple

from pyesdb.engine.log.periods import LogProgress

_SEARCH_MAX = 256
"""Search at most this many entries for a replica's timestamp: enough for a lagging server."""


class Extent(NamedTuple):
    """The range of entries in a NATS stream, as reported by its leader."""

    first: int
    last: int
    time_of: Callable[[int], Awaitable[int | None]]
    """Returns the time of an entry (us), or None if the entry was removed. Raises Unavailable."""


class Verdict(Enum):
    """The result of confirming a stream, which decides whether a node may use it."""

    CONFIRMED = auto()
    """The node may send batches and apply entries."""
    TOO_FEW = auto()
    """The node waits, because no majority of the replicas has confirmed the stream."""
    SHORT = auto()
    """The node waits, because the stream lacks entries of a replica whose history must be kept."""
    DIVERGED = auto()
    """The node stops, because its replica and another replica have applied different entries."""


def clamp_to_period(progress: LogProgress, after: int, end: int | None) -> LogProgress:
    """Limit a replica's progress to the period that begins after entry `after`.

    `end` is the period's last entry, if the catalog has recorded one.
    """
    if end is None and progress.closed > after:
        end = progress.closed
    if end is None or progress.entry < end:
        return LogProgress(progress.entry, progress.clock)
    return LogProgress(end, progress.clock if progress.entry == end else 0, end)


async def find_missing(
    extent: Extent, replicas: Mapping[str, LogProgress]
) -> dict[str, LogProgress]:
    """Select the replicas whose last entry is not in the stream. Raises Unavailable."""
    distinct = set(replicas.values())
    contained = [
        replica for replica in sorted(distinct) if await _contains(extent, replica, distinct)
    ]
    return {node: progress for node, progress in replicas.items() if progress not in contained}


async def _contains(
    extent: Extent, replica: LogProgress, replicas: Collection[LogProgress]
) -> bool:
    if replica.entry > extent.last:
        return False
    if replica.entry < extent.first or not replica.clock:
        return True
    time = await extent.time_of(replica.entry)
    if time is None or time == replica.clock:
        return True
    if time > replica.clock:
        return False
    for other in replicas:  # a clock never decreases within one history
        conflicts = replica.entry <= other.entry <= extent.last and 0 < other.clock < replica.clock
        if conflicts and await extent.time_of(other.entry) == other.clock:
            return False
    # An older entry comes from a leader whose clock is behind, or from a former leader that never
    # committed the entry. In the first case only, an earlier entry has the replica's timestamp.
    earlier = [
        other.entry
        for other in replicas
        if other.clock < replica.clock and other.entry <= replica.entry and not other.closed
    ]
    first = max(earlier, default=-1) + 1
    search_from = max(first, extent.first, replica.entry - _SEARCH_MAX)
    for number in reversed(range(search_from, replica.entry)):
        if await extent.time_of(number) in (replica.clock, None):
            return True
    return search_from > first


def judge(
    own: str,
    voters: Collection[str],
    replicas: Mapping[str, LogProgress],
    missing: Mapping[str, LogProgress],
) -> Verdict:
    """Decide if node `own` may use a stream. `voters` are the nodes that should have a replica.

    `replicas` contains the answers of the nodes, and `missing` is the result of `find_missing`.
    """
    confirming = {node: progress for node, progress in replicas.items() if node not in missing}
    diverged = {
        node
        for node, progress in missing.items()
        if any(_has_passed(other, progress) for other in confirming.values())
    }
    if own in diverged:
        return Verdict.DIVERGED
    if missing.keys() - diverged:
        return Verdict.SHORT
    return Verdict.CONFIRMED if is_majority(confirming, voters) else Verdict.TOO_FEW


def _has_passed(replica: LogProgress, other: LogProgress) -> bool:
    """True if a replica's entry or clock proves that it is not simply lagging behind `other`."""
    return replica.entry >= other.entry or 0 < other.clock < replica.clock


def is_majority(nodes: Collection[str], voters: Collection[str]) -> bool:
    """Return True if `nodes` include more than half of the `voters`."""
    return 2 * sum(voter in nodes for voter in voters) > len(voters)

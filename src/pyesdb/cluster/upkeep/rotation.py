"""Retires shared streams that are large or old, and deletes them once no period uses them.

This replaces truncation, because the entries of a shared stream are counted from its first message.
`sleeping` closes the periods of a retired stream. Any node may run or repeat any step.

Retiring is expensive, so a stream ages only on request (`SharedList.aging_since`). A scavenge or a
redaction makes its own request. This module derives all other requests from the catalog, so a crash
loses none.
"""

import time
from collections.abc import Collection

from pyesdb.cluster.logs.new_streams import LIFE_US, parse_deadline
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.upkeep.unused_streams import unused_streams
from pyesdb.engine.log.sharing import READY_SINCE, SharedList, parse_replicas
from pyesdb.engine.node.context import Context
from pyesdb.model.errors import PyesdbError
from pyesdb.runtime.telemetry.log import cluster_logger as logger

BYTES_MAX = 64 << 20
MESSAGES_MAX = 50_000
"""A stream is retired at BYTES_MAX or MESSAGES_MAX. This bounds startup reads and index size."""
LASTING_MAX = 16
"""At most this many streams last, because each needs a Raft group, and a cache on every node."""
LASTING_FULL_MAX = 4
"""Together, the lasting streams hold at most as much as this many full ones. A starting node reads
them all."""
AGE_S = 600.0
"""A stream is retired this long after a request, so removed data disappears without an erasure."""
STORES_PER_AGE = 1_000
AGES_MAX = 6
"""With more awake stores, the age limit grows in proportion, up to this multiple of AGE_S.

A retirement opens each of its stores on all nodes, and the store's next write must wake it. At a
fixed age, that work would grow with the number of stores, and leave no time for calls.
"""
OUTAGE_AGE_S = AGE_S * AGES_MAX
"""The age limit of the last stream with room, while too few nodes run to create its successor.

Stores would otherwise get logs that lack a replica. But removed data must still leave in time.
"""
STALLED_S = 30.0
"""Old streams retire one at a time, unless no store has left the previous one for this long."""


def _compute_age_max_s(awake_stores: int) -> float:
    return AGE_S * min(max(1.0, awake_stores / STORES_PER_AGE), AGES_MAX)


class StreamRotation:
    """Maintains the list of shared streams, without visiting their stores."""

    def __init__(self, node: Context, replication: Replication) -> None:
        assert node.periods is not None
        self._node = node
        self._records = node.periods.records
        self._waker = node.periods.shared_waker
        self._replication = replication
        self._recorded: set[str] = set()
        """The shared streams that the catalog has named, and that this node has not deleted."""
        self._retired_stores = 0, 0.0
        """How many stores are in retired streams, and since when (monotonic seconds)."""
        self._is_writing = False

    def run(self, unwanted: Collection[str] = ()) -> None:
        """Update the list, and delete the unused streams. Raises Unavailable.

        The `unwanted` streams have a store that was removed, or that would no longer share.
        """
        listed = self._records.listed
        in_use = self._records.shared_streams()
        planned = listed.without(self._find_due(listed, in_use))
        left = [key for key in listed.streams if key in self._records.traced]
        planned = planned.with_aging([*unwanted, *left], self._records.now())
        planned = planned.with_aging(self._find_surplus(planned), self._records.now())
        if planned != listed and not self._is_writing:
            self._is_writing = True
            self._records.write_list(planned, self._on_written)
        self._recorded |= in_use
        for key in unused_streams(self._node, sorted(self._recorded - in_use), were_recorded=True):
            self._replication.streams.delete_stream(key)
            self._recorded.remove(key)
            logger.info("The shared stream %s is deleted.", key)

    def _on_written(self, _: bool | PyesdbError, /) -> None:  # noqa: FBT001
        self._is_writing = False

    def _find_due(self, listed: SharedList, in_use: frozenset[str]) -> list[str]:
        """Select the full streams, or else one old stream."""
        full = [key for key in listed.streams if self._measure_fill(key) >= 1]
        if self._is_emptying(in_use.difference(listed.streams)) or full:
            return full
        age_max_s = _compute_age_max_s(sum(map(self._records.count_stores, listed.streams)))
        return [key for key in listed.streams if self._is_old(listed, key, age_max_s)][:1]

    def _find_surplus(self, listed: SharedList) -> list[str]:
        """Select the oldest lasting streams, as far as they exceed the limits."""
        lasting = list(filter(listed.is_lasting, listed.streams))
        surplus: list[str] = []
        while (
            len(lasting) > LASTING_MAX or sum(map(self._measure_fill, lasting)) > LASTING_FULL_MAX
        ):
            surplus.append(lasting.pop(0))
        return surplus

    def _measure_fill(self, key: str) -> float:
        """Return a stream's size, as a share of the size at which it is retired."""
        messages, size = self._replication.shared.size(key)
        return max(messages / MESSAGES_MAX, size / BYTES_MAX)

    def _is_old(self, listed: SharedList, key: str, age_max_s: float) -> bool:
        """True if a stream has reached the age limit, or a wrong clock has dated it AGE_S ahead."""
        created = (parse_deadline(key) or 0) - LIFE_US
        since = listed.aging_since.get(key, created)
        if since is None:
            return False
        age_s = (self._records.now() - since) / 1e6
        limit_s = OUTAGE_AGE_S if self._is_irreplaceable(listed, key) else age_max_s
        return not -AGE_S < age_s < limit_s

    def _is_irreplaceable(self, listed: SharedList, key: str) -> bool:
        replicas = parse_replicas(key)
        if self._records.machine < READY_SINCE:
            return False
        is_newest = self._waker.list_with_room(listed, replicas)[-1:] == [key]
        return is_newest and self._replication.count_running_nodes() < replicas

    def _is_emptying(self, retired: frozenset[str]) -> bool:
        count, now = sum(map(self._records.count_stores, retired)), time.monotonic()
        if count != self._retired_stores[0]:
            self._retired_stores = count, now
        return count > 0 and now - self._retired_stores[1] < STALLED_S

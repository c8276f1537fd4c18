"""Retires shared streams that are large or old, and deletes them once no period uses them.

This replaces truncation, because the entries of a shared stream are counted from its first message.
`sleeping` closes the periods of a retired stream. Any node may run or repeat any step.
"""

import time

from pyesdb.cluster.logs.new_streams import LIFE_US, parse_deadline
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.upkeep.unused_streams import unused_streams
from pyesdb.engine.node.context import Context
from pyesdb.model.errors import PyesdbError
from pyesdb.runtime.telemetry.log import cluster_logger as logger

BYTES_MAX = 64 << 20
MESSAGES_MAX = 50_000
"""A stream is retired at BYTES_MAX or MESSAGES_MAX. This bounds startup reads and index size."""
AGE_S = 600.0
"""A stream is retired at this age, so deleted data disappears even without an erasure."""
STORES_PER_AGE = 1_000
AGES_MAX = 6
"""With more awake stores, the age limit grows in proportion, up to this multiple of AGE_S.

A retirement opens each of its stores on all nodes, and the store's next write must wake it. At a
fixed age, that work would grow with the number of stores, and leave no time for calls.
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
        self._replication = replication
        self._recorded: set[str] = set()
        """The shared streams that the catalog has named, and that this node has not deleted."""
        self._retired_stores = 0, 0.0
        """How many stores are in retired streams, and since when (monotonic seconds)."""
        self._is_retiring = False

    def run(self) -> None:
        """Retire the streams that are due, and delete the unused ones. Raises Unavailable."""
        listed, in_use = self._records.listed.streams, self._records.shared_streams()
        due = [key for key in listed if self._is_large(key)]
        if not self._is_emptying(in_use.difference(listed)) and not due:
            age_max_s = _compute_age_max_s(sum(map(self._records.count_stores, listed)))
            due = [key for key in listed if self._is_old(key, age_max_s)][:1]
        if due and not self._is_retiring:
            self._is_retiring = True
            self._records.retire(due, self._on_retired)
        self._recorded |= in_use
        for key in unused_streams(self._node, sorted(self._recorded - in_use), were_recorded=True):
            self._replication.streams.delete_stream(key)
            self._recorded.remove(key)
            logger.info("The shared stream %s is deleted.", key)

    def _on_retired(self, _: bool | PyesdbError, /) -> None:  # noqa: FBT001
        self._is_retiring = False

    def _is_large(self, key: str) -> bool:
        messages, size = self._replication.shared.size(key)
        return messages >= MESSAGES_MAX or size >= BYTES_MAX

    def _is_old(self, key: str, age_max_s: float) -> bool:
        """True if a stream has reached the age limit, or a wrong clock has dated it AGE_S ahead."""
        created = (parse_deadline(key) or 0) - LIFE_US
        age_s = (self._records.now() - created) / 1e6
        return not -AGE_S < age_s < age_max_s

    def _is_emptying(self, retired: frozenset[str]) -> bool:
        count, now = sum(map(self._records.count_stores, retired)), time.monotonic()
        if count != self._retired_stores[0]:
            self._retired_stores = count, now
        return count > 0 and now - self._retired_stores[1] < STALLED_S

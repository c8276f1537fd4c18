"""Counts the Raft groups of a cluster, for its status and its metrics."""

from __future__ import annotations

from typing import NamedTuple

from pyesdb.engine.log.sharing import is_shared
from pyesdb.engine.node.catalog.catalog import Catalog
from pyesdb.engine.node.cluster.periods import Periods


class RaftGroupCensus(NamedTuple):
    """The awake stores and the shared streams, as one node's catalog records them."""

    kinds: dict[str, str]
    """The kind of Raft group of each awake store, by id: "own" or "shared"."""
    listed: int
    retired: int
    """The number of shared streams that take no new periods, and are not deleted yet."""

    @property
    def shared_count(self) -> int:
        """The number of stores whose open period is in a shared stream."""
        return sum(kind == "shared" for kind in self.kinds.values())


def take_census(periods: Periods | None, catalog: Catalog) -> RaftGroupCensus | None:
    """Count the Raft groups without visiting streamless stores; None outside a cluster."""
    if periods is None:
        return None
    kinds = {
        catalog.id_of(incarnation): "shared" if is_shared(log.current.stream) else "own"
        for incarnation, log in sorted(periods.with_streams().items())
        if log.current
    }
    listed = periods.records.listed.streams
    retired = periods.records.shared_streams().difference(listed)
    return RaftGroupCensus(kinds, len(listed), len(retired))

"""Records the zone of a node in the catalog, and logs a layout that a lost zone would stop.

Each node knows only its own zone, from `--zone`. Through the catalog all nodes learn of it at once,
so they agree on where stores are, even in the middle of a rolling restart.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from pyesdb.model.errors import PyesdbError
from pyesdb.node.lifecycle.nodes import set_zone
from pyesdb.telemetry.log import logger

if TYPE_CHECKING:
    from pyesdb.cluster.members import Cluster
    from pyesdb.cluster.placement import Placement
    from pyesdb.node.context import Context

EVERY_S = 10.0


class Zones:
    """Records the zone of one node, and logs each warning about the layout once."""

    def __init__(self, cluster: Cluster, placement: Placement, node: Context) -> None:
        self._cluster = cluster
        self._placement = placement
        self._node = node
        self._said: tuple[str, ...] = ()

    def record(self) -> None:
        """Record the zone of this node if the catalog has another one, and a majority answers."""
        try:
            set_zone(self._node, self._cluster.node, self._cluster.zone)
        except PyesdbError as error:
            logger.warning("the zone of this node will be recorded later: %s", error)

    def check(self) -> None:
        """Record the zone, and log new warnings. The catalog may have been stale at the start."""
        self.record()
        warnings = self._placement.warnings()
        for warning in warnings:
            if warning not in self._said:
                logger.warning("%s", warning)
        self._said = warnings

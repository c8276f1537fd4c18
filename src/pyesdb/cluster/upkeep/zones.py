"""Records a node's zone in the catalog, and warns if the cluster cannot survive a zone outage.

A node is configured only with its own zone (`--zone`). All nodes read the zones from the catalog,
so they agree on the placement of stores even during a rolling restart.
"""

from pyesdb.cluster.members import Cluster
from pyesdb.cluster.placement import Placement
from pyesdb.engine.node.context import Context
from pyesdb.engine.node.lifecycle.nodes import set_zone
from pyesdb.model.errors import PyesdbError
from pyesdb.runtime.telemetry.log import cluster_logger as logger

EVERY_S = 10.0


class ZoneRecorder:
    """Records the zone of one node, and logs each warning about the layout once."""

    def __init__(self, cluster: Cluster, placement: Placement, node: Context) -> None:
        self._cluster = cluster
        self._placement = placement
        self._node = node
        self._logged_warnings: tuple[str, ...] = ()

    def record(self) -> None:
        """Record this node's zone in the catalog if it has changed. This requires a majority."""
        try:
            set_zone(self._node, self._cluster.node, self._cluster.zone)
        except PyesdbError as error:
            logger.warning("The zone of this node will be recorded later: %s", error)

    def check(self) -> None:
        """Record the zone again, in case the catalog was stale at startup, and log new warnings."""
        self.record()
        warnings = self._placement.warnings()
        for warning in warnings:
            if warning not in self._logged_warnings:
                logger.warning("%s", warning)
        self._logged_warnings = warnings

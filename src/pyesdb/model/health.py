"""A cluster node's health. Every protocol uses it to decide whether clients must leave."""

from __future__ import annotations

import msgspec


class NodeHealth(msgspec.Struct, frozen=True, kw_only=True):
    """A node's view of its own health. The defaults also describe a single server."""

    unreachable: int = 0
    """The number of nodes whose heartbeats do not arrive."""
    is_cut_off: bool = False
    """True if the node has been unable to reach a majority for several seconds."""
    is_disk_slow: bool = False
    """True while a sync takes seconds. Its only effect is that peers stop relying on this node."""
    is_disk_stalled: bool = False
    """True if a sync hangs, and the other nodes can continue without this node."""
    lacks_replicas: bool = False
    """True after startup, until the node has copied the replicas that other nodes can provide."""
    is_comparing: bool = False
    """True after a start or an absence, until the node has compared its replicas with the logs."""
    is_clock_wrong: bool = False
    is_log_disabled: bool = False
    """True while a full disk has disabled the log server, and while the server catches up."""

    @property
    def outage(self) -> str:
        """Why the node can neither store nor receive events, or "". Its clients must leave."""
        if self.is_disk_stalled:
            return "the disk of this node has stalled"
        return "this node cannot reach a majority of its cluster" if self.is_cut_off else ""

    @property
    def problem(self) -> str:
        """Why the node should get no new clients, or ""."""
        copying = "this node is still copying its stores" if self.lacks_replicas else ""
        comparing = "this node is still comparing its stores with their logs"
        return self.outage or copying or (comparing if self.is_comparing else "")

    @property
    def is_impaired(self) -> bool:
        """True if an equally well connected node is a better choice for clients and leadership."""
        has_disk_problem = self.is_log_disabled or self.is_disk_stalled
        return has_disk_problem or self.is_clock_wrong or self.lacks_replicas

    @property
    def penalty(self) -> int:
        """The node's rank for native clients, which move to a node with a lower penalty."""
        return self.unreachable + self.is_impaired

"""The members of a cluster as its catalog records them, and the health of a node."""

import msgspec

from pyesdb.model.events import RecordedEvent
from pyesdb.model.results import MemberState


class ListedNode(msgspec.Struct, frozen=True):
    """A node in a cluster's list of members."""

    name: str
    host: str
    port: int
    log_port: int
    state: MemberState = "active"
    added: int = 0
    """The number of the list that added the node. A name that is added again gets a new number."""
    moved: int = 0
    """The number of the list that gave the node this address; 0 if it comes from `--nodes`."""


class MemberList(msgspec.Struct, frozen=True):
    """The members of a cluster, sorted by name."""

    cluster: str
    database: str
    number: int
    """Incremented by each change. 0 if the catalog has no list, and this one is from `--nodes`."""
    nodes: tuple[ListedNode, ...]

    def find(self, name: str) -> ListedNode | None:
        """Return the node with this name, if it is listed."""
        return next((node for node in self.nodes if node.name == name), None)

    def names(self, *states: MemberState) -> frozenset[str]:
        """Return the names of the nodes in any of these states; by default, of all nodes."""
        return frozenset([node.name for node in self.nodes if not states or node.state in states])

    def to_option(self) -> str:
        """Return all nodes as a value for `--nodes`."""
        hosts = {node: f"[{node.host}]" if ":" in node.host else node.host for node in self.nodes}
        return ",".join([f"{n.name}={host}:{n.port}:{n.log_port}" for n, host in hosts.items()])

    def summary(self) -> str:
        """Format the nodes for display, such as "a, b, c, d (joining)"."""
        return ", ".join(
            [
                node.name if node.state == "active" else f"{node.name} ({node.state})"
                for node in self.nodes
            ]
        )


def parse_member_list(event: RecordedEvent) -> MemberList | None:
    """Return the list that an event of the audit records; None for any other event."""
    if event.stream != "$members":
        return None
    return msgspec.json.decode(event.data, type=MemberList)


class NodeHealth(msgspec.Struct, frozen=True, kw_only=True):
    """A node's health, which decides if clients must leave. The defaults fit a single server."""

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
    members: tuple[tuple[str, int], ...] = ()
    """The hosts and ports of all nodes, to which the clients may move."""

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

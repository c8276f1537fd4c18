"""The members of a cluster as its catalog records them."""

import msgspec

from pyesdb.model.events import RecordedEvent
from pyesdb.model.results import MemberState

MEMBERS_SINCE = 5
"""The first machine version whose catalog holds the members of a cluster."""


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

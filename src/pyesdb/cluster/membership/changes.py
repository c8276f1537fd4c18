"""The rules by which a cluster's list of members changes. Each function returns the next list.

    add: joining -> active          remove: active -> leaving -> not listed
    cancel: joining -> not listed   undo: leaving -> active

Invariants:
- Nodes are never joining and leaving at the same time.
- The nodes that join a group together are too few to elect a leader among themselves.
"""

from collections.abc import Collection, Iterable, Sequence

from msgspec.structs import replace

from pyesdb.cluster.members import Member, check_members, check_reachable, url_host
from pyesdb.model.errors import ConflictError, RequestError
from pyesdb.model.members import ListedNode, MemberList
from pyesdb.model.results import MemberState


def to_member(node: ListedNode) -> Member:
    """Return the name and the address of a listed node."""
    return Member(node.name, node.host, node.port, node.log_port)


def first_list(cluster: str, database: str, members: Iterable[Member]) -> MemberList:
    """Return the first member list of a catalog."""
    return MemberList(cluster, database, 1, tuple([ListedNode(*member) for member in members]))


def get_join_limit(members: MemberList) -> int:
    """Return how many nodes may join together. A single node needs two to form a group."""
    return max(2, (len(members.names("active", "leaving")) + 1) // 2)


def with_joining(members: MemberList, nodes: Sequence[Member]) -> MemberList:
    """Add nodes as joining. Nodes that are already listed do not change.

    Raises RequestError, and ConflictError while nodes are leaving.
    """
    for node in nodes:
        if (listed := members.find(node.name)) and to_member(listed) != node:
            raise RequestError(
                f"The cluster has a node {node.name} already, at {url_host(listed.host)}:"
                f"{listed.port}. Nothing was changed. Choose another name, or remove that node "
                "first."
            )
    if leaving := members.names("leaving"):
        raise ConflictError(
            f"The cluster is still removing {name_nodes(leaving)}, so nothing was changed. Wait "
            f"until that is done, or cancel it: `pyesdb cluster drain --undo {_to_args(leaving)}`"
        )
    number = members.number + 1
    new = [
        ListedNode(*node, state="joining", added=number, moved=number)
        for node in nodes
        if not members.find(node.name)
    ]
    if not new:
        return members
    joining = members.names("joining")
    if joining and not joining.issubset([node.name for node in nodes]):
        raise ConflictError(
            f"The cluster is still adding {name_nodes(joining)}, so nothing was changed. Wait "
            "until that is done, name all nodes that should join in one command, or cancel it: "
            f"`pyesdb cluster remove {_to_args(joining)}`"
        )
    if len(joining) + len(new) > get_join_limit(members):
        raise RequestError(
            f"This cluster can add at most {get_join_limit(members)} nodes at a time, or the new "
            "nodes could outvote the others. Nothing was changed. Add them in several steps."
        )
    result = _next_list(members, [*members.nodes, *new])
    check_reachable(check_members(map(to_member, result.nodes)))
    return result


def mark_leaving(members: MemberList, names: Collection[str]) -> MemberList:
    """Begin to remove nodes. A joining node is dropped at once, because it holds no stores.

    Raises ConflictError during a change of other nodes.
    """
    if not members.names().intersection(names):
        return members
    if joining := members.names("joining").difference(names):
        if members.names("active").intersection(names):
            raise ConflictError(
                f"The cluster is still adding {name_nodes(joining)}, so nothing was changed. Wait "
                f"until that is done, or cancel it: `pyesdb cluster remove {_to_args(joining)}`"
            )
        if len(members.names("active")) == 1:
            raise RequestError(
                f"A single node cannot grow to two, so {name_nodes(joining)} would never join. "
                "Nothing was changed. Remove all joining nodes."
            )
    if leaving := members.names("leaving").difference(names):
        raise ConflictError(
            f"The cluster is still removing {name_nodes(leaving)}, so nothing was changed. Wait "
            "until that is done, or name all nodes that should leave in one command."
        )
    nodes = [
        replace(node, state="leaving") if node.name in names else node
        for node in members.nodes
        if not (node.name in names and node.state == "joining")
    ]
    return _next_list(members, nodes)


def mark_active(members: MemberList, names: Collection[str], state: MemberState) -> MemberList:
    """Make the named nodes active if they are in `state`."""
    chosen = members.names(state).intersection(names)
    nodes = [
        replace(node, state="active") if node.name in chosen else node for node in members.nodes
    ]
    return _next_list(members, nodes)


def drop_leaving(members: MemberList, names: Collection[str]) -> MemberList:
    """Drop the named nodes if they are leaving."""
    chosen = members.names("leaving").intersection(names)
    return _next_list(members, [node for node in members.nodes if node.name not in chosen])


def change_address(members: MemberList, member: Member) -> MemberList:
    """Give a listed node another address. Raises RequestError if another node has it."""
    listed = members.find(member.name)
    if listed is None or to_member(listed) == member:
        return members
    moved = ListedNode(*member, state=listed.state, added=listed.added, moved=members.number + 1)
    result = _next_list(members, [moved if node is listed else node for node in members.nodes])
    check_members(map(to_member, result.nodes))
    return result


def check_majority(members: MemberList, names: Collection[str], running: Collection[str]) -> None:
    """Raise ConflictError unless most of the nodes that remain after a removal are running."""
    remaining = members.names("active", "leaving").difference(names)
    down = remaining.difference(running)
    if 2 * len(down) >= len(remaining):
        raise ConflictError(
            f"Without {name_nodes(names)}, the cluster would have no majority, because it has no "
            f"answer from {name_nodes(down)}. Nothing was changed. Start these nodes first."
        )


def _next_list(members: MemberList, nodes: Iterable[ListedNode]) -> MemberList:
    ordered = tuple(sorted(nodes, key=lambda node: node.name))
    if ordered == members.nodes:
        return members
    return replace(members, number=members.number + 1, nodes=ordered)


def name_nodes(names: Collection[str]) -> str:
    """Format node names for a message: "node a", "nodes a and b"."""
    return f"node{'s' * (len(names) > 1)} {' and '.join(sorted(names))}"


def _to_args(names: Collection[str]) -> str:
    return " ".join(sorted(names))

"""Adds the members' part to a cluster's status: changes in progress, and lists that differ."""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime
from typing import NamedTuple

from msgspec.structs import replace

from pyesdb.cluster.members import even_size_warning, url_host
from pyesdb.cluster.membership.view import MemberView
from pyesdb.cluster.remedies import Remedy
from pyesdb.model.members import ListedNode
from pyesdb.model.results import ClusterState, NodeState


class Observations(NamedTuple):
    """What a node observes besides the announcements."""

    connected: Collection[str]
    """The other nodes whose log servers are connected."""
    group_size: int
    """How many log servers count toward the majority."""
    former_servers: int
    asking: Collection[str]
    """The nodes that have asked for the list recently."""
    obstacle: str
    """Why a single node cannot grow yet."""
    now: datetime


def add_member_status(state: ClusterState, view: MemberView, seen: Observations) -> ClusterState:
    """Return the status with joining and leaving nodes, and with warnings about the members."""
    members, request = view.saved.members, view.saved.request
    nodes = {node.name: node for node in state.nodes}
    warnings = view.differences(seen.connected, with_joining=False)
    for listed in members.nodes if members else ():
        node = nodes.get(listed.name)
        if listed.state == "joining":
            is_running = listed.name in view.running() or listed.name in seen.asking
            nodes[listed.name] = _joining_node(listed, node, seen, is_running=is_running)
        elif node is not None and listed.state == "leaving":
            problem = "it is being removed, and leaves when the other nodes have all its stores"
            nodes[listed.name] = replace(node, state="leaving", problem=problem)
        elif (
            node is not None
            and node.name in request.remove
            and node.silent_since
            and node.left == 0
        ):
            del nodes[node.name]  # drained, stopped and taken out of this node's --nodes
    if members and not members.find(view.node):
        del nodes[view.node]  # a warning names it
    if members and (request.add or request.remove) and not request.is_passive:
        asked = ",".join(sorted((members.names() | request.add) - request.remove))
        warnings.append(
            f"node {view.node} asks for the members {asked}, and the other nodes do not all ask "
            f"for them: {Remedy.SAME_NODES}. {Remedy.USE_COMMANDS}"
        )
    if not (members and members.names("joining", "leaving")):
        warnings += filter(None, [even_size_warning(len(view.listed))])
    problem = state.problem
    if seen.former_servers:
        note = (
            f"the majority of the log servers counts {seen.former_servers} more than are members, "
            f"because a node was replaced, removed or never added: {Remedy.REMOVE_STOPPED}"
        )
        if 2 * len(seen.connected) > seen.group_size:
            warnings.append(note)
        else:  # one more stopped node would cost the majority
            problem = problem or note
    return replace(
        state,
        nodes=tuple([nodes[name] for name in sorted(nodes)]),
        problem=problem,
        warnings=(*warnings, *state.warnings),
        former_servers=seen.former_servers,
        guests=view.unlisted(seen.connected),
    )


def _joining_node(
    listed: ListedNode, node: NodeState | None, seen: Observations, *, is_running: bool
) -> NodeState:
    if not is_running:
        problem = (
            f"it is joining, and does not run: {Remedy.START_OR_CANCEL.format(node=listed.name)}"
        )
    elif seen.obstacle:
        problem = f"it cannot join yet: {seen.obstacle}"
    else:
        problem = "it is joining"
    address, since = f"{url_host(listed.host)}:{listed.port}", None if is_running else seen.now
    node = node or NodeState(listed.name, address, since, "", 0.0, "")
    return replace(node, state="joining", problem=problem)

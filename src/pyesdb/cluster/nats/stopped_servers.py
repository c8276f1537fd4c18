"""Decides which stopped servers may be removed from the group of nats-servers.

A former server counts toward the majority until it is removed. But JetStream gives a removed
server's replicas to other servers, empty. If the server only seemed to be stopped, a log would then
have two majorities.

Invariant: if a server may belong to an unlisted node, it is removed only if that node is drained
and has no logs.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from pyesdb.cluster.nats.configuration import to_node_name

_SERVER_NAME = re.compile(r"[a-z0-9_-]+")


class Server(NamedTuple):
    """Another server of the group, as its leader sees it."""

    name: str
    peer: str
    """The id by which the group knows the server."""
    is_offline: bool
    """JetStream sets this when a server announces its shutdown, or after about 3 minutes."""
    is_connected: bool

    @property
    def node(self) -> str:
        """The server's node; "" if the leader has not seen the server since the leader started."""
        return to_node_name(self.name) if _SERVER_NAME.fullmatch(self.name) else ""


class GroupState(NamedTuple):
    """The state of the nodes, as the leader's node sees it."""

    own: str
    listed: frozenset[str]
    emptied: frozenset[str]
    """The drained nodes whose servers hold no logs."""


@dataclass
class NodeKnowledge:
    """Callbacks for the facts that only the rest of the node knows."""

    lists_agree: Callable[[], bool] = lambda: True
    has_all_leaders: Callable[[], bool] = lambda: False
    """Whether every log is known to have a leader."""
    list_current_servers: Callable[[], frozenset[str] | None] = lambda: None
    """Returns the servers that running members announce; None without a recorded member list."""


def find_removable(
    servers: Sequence[Server], state: GroupState, knowledge: NodeKnowledge
) -> list[Server]:
    """Return the servers that are not connected, and that no node needs any more."""
    current = knowledge.list_current_servers()
    running = {
        server.node
        for server in servers
        if server.is_connected and not server.is_offline
        # a removed directory may run a server with a member's name
        if current is None or server.name in current
    }
    running.add(state.own)
    is_complete = state.listed - state.emptied <= running

    def is_removable(server: Server) -> bool:
        if not server.node:  # if every node has a running server, this one must be a former one
            return server.is_offline and is_complete and knowledge.lists_agree()
        if server.node in state.emptied:
            return server.is_offline or server.node not in state.listed
        # A missing node may be the last one with a log's newest entries.
        is_replaced = server.node in running and server.node in state.listed
        return is_replaced and (is_complete or knowledge.has_all_leaders())

    return [server for server in servers if not server.is_connected and is_removable(server)]

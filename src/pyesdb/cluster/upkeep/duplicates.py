"""Finds two running nodes of one name, such as a node and a clone of its machine.

The log server of a clone has the name and the Raft state of the original, so it would vote and
acknowledge entries in the original's name. It must never connect, so a node asks the other nodes
before it starts its log server.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from pyesdb.cluster.nats.configuration import node_of
from pyesdb.cluster.peers import ask_each
from pyesdb.cluster.remedies import Remedy
from pyesdb.model.administration import ListLogServers
from pyesdb.model.errors import InvalidConfig
from pyesdb.telemetry.log import logger

if TYPE_CHECKING:
    from pyesdb.cluster.members import Cluster, Member
    from pyesdb.cluster.peers import Peers
    from pyesdb.model.results import RemoteLogServer

GONE_S = 15.0
"""How long the others may list a log server whose machine has died. They drop it after 6 to 8 s."""
_ASK_S = 3.0
_AGAIN_S = 0.25


def check_only_one(cluster: Cluster, peers: Peers) -> None:
    """Raise InvalidConfig if a log server of this node's name runs. Its own must not run yet."""
    end, is_logged = time.monotonic() + GONE_S, False
    while True:
        lists = _ask(cluster.others, peers)
        hosts = {host for servers in lists for host in _hosts(cluster.node, servers)}
        if not hosts:
            return
        if time.monotonic() >= end:
            raise second_node(cluster.node, hosts)
        if not is_logged:
            logger.info(
                "the other nodes are still connected to a node %s; waiting until it is gone",
                cluster.node,
            )
            is_logged = True
        time.sleep(_AGAIN_S)


def second_node(node: str, hosts: Iterable[str] = ()) -> InvalidConfig:
    """The error of a node whose name is in use."""
    return InvalidConfig(
        f"another node with the name {node} runs{_at(hosts)} and is connected to the "
        "cluster, so this node does not start. Stop the other node and its nats-server first, or "
        "start this node with its own --node and an empty directory"
    )


def find_duplicates(cluster: Cluster, running: Sequence[Member], peers: Peers) -> dict[str, str]:
    """The problem of each node that runs twice, by name.

    That happens if the first one was paused or cut off while the second one started.
    """
    return {
        member.name: f"it runs twice{_at(hosts)}, which can lose events. {Remedy.STOP_CLONE}"
        for servers in _ask(running, peers)
        for member in cluster.members
        if len(hosts := _hosts(member.name, servers)) > 1
    }


def _ask(members: Sequence[Member], peers: Peers) -> list[list[RemoteLogServer]]:
    """The log servers that each node is connected to. Nodes of former releases do not answer."""
    answers = ask_each(members, lambda one: peers.ask(one, ListLogServers(), _ASK_S), _ASK_S)
    return [answer for answer in answers.values() if isinstance(answer, list)]


def _hosts(node: str, servers: Iterable[RemoteLogServer]) -> list[str]:
    return [server.host for server in servers if node_of(server.name) == node]


def _at(hosts: Iterable[str]) -> str:
    listed = " and ".join(sorted(set(hosts)))
    return f" (connected from {listed})" if listed else ""

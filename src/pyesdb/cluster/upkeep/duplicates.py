"""Detects two running nodes with the same name, such as a node and a clone of its machine.

A clone's log server must never connect: it has the original's name and Raft state, so it would vote
and acknowledge entries as the original. A node therefore asks the other nodes whether its name is
in use before it starts its log server.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence

from pyesdb.cluster.members import Cluster, Member
from pyesdb.cluster.nats.configuration import node_of
from pyesdb.cluster.peers import Peers, gather_answers
from pyesdb.cluster.remedies import Remedy
from pyesdb.model.calls.administration import ListLogServers
from pyesdb.model.errors import InvalidConfig
from pyesdb.model.results import RemoteLogServer
from pyesdb.runtime.telemetry.log import cluster_logger as logger

GONE_S = 15.0
"""How long to wait for other nodes to drop a dead machine's log server. That takes 6 to 8 s."""
_ASK_S = 3.0
_RETRY_S = 0.25


def check_no_duplicate(cluster: Cluster, peers: Peers) -> None:
    """Raise InvalidConfig if another log server uses this node's name.

    Call this before the node starts its own log server.
    """
    deadline, is_logged = time.monotonic() + GONE_S, False
    while True:
        lists = _list_log_servers(cluster.others, peers)
        hosts = {host for servers in lists for host in _find_node_hosts(cluster.node, servers)}
        if not hosts:
            return
        if time.monotonic() >= deadline:
            raise duplicate_node_error(cluster.node, hosts)
        if not is_logged:
            logger.info(
                "The cluster is still connected to another log server with this node's name, %s. "
                "Waiting for that connection to end.",
                cluster.node,
            )
            is_logged = True
        time.sleep(_RETRY_S)


def duplicate_node_error(node: str, hosts: Iterable[str] = ()) -> InvalidConfig:
    """Return the error for a node whose name is already in use."""
    return InvalidConfig(
        f"Another node with the name {node} runs{_origin(hosts)} and is connected to the "
        "cluster, so this node does not start. Stop the other node and its nats-server first, or "
        "start this node with its own --node and an empty directory."
    )


def find_duplicates(cluster: Cluster, running: Sequence[Member], peers: Peers) -> dict[str, str]:
    """Return a problem message for each node that runs twice, by node name.

    A node can run twice if the first instance was paused or partitioned while the second started.
    """
    return {
        member.name: f"it runs twice{_origin(hosts)}, which can lose events. {Remedy.STOP_CLONE}"
        for servers in _list_log_servers(running, peers)
        for member in cluster.members
        if len(hosts := _find_node_hosts(member.name, servers)) > 1
    }


def _list_log_servers(members: Sequence[Member], peers: Peers) -> list[list[RemoteLogServer]]:
    """Ask each node which log servers it is connected to. Older releases do not answer."""
    return list(gather_answers(peers, members, ListLogServers(), _ASK_S).values())


def _find_node_hosts(node: str, servers: Iterable[RemoteLogServer]) -> list[str]:
    return [server.host for server in servers if node_of(server.name) == node]


def _origin(hosts: Iterable[str]) -> str:
    listed = " and ".join(sorted(set(hosts)))
    return f" (connected from {listed})" if listed else ""

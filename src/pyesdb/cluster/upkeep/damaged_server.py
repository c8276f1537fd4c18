"""Decides whether a node may delete the data of its nats-server, whose Raft state is damaged.

Invariant: the data is deleted only while the servers of all other nodes are connected, and one of
them leads each log. A leader has every committed entry, and the complete group can remove the
former server. The node's store replicas are not touched.
"""

from __future__ import annotations

from pyesdb.cluster.members import Cluster
from pyesdb.cluster.nats.configuration import to_node_name
from pyesdb.cluster.peers import Peers, gather_answers
from pyesdb.model.calls.administration import DescribeCluster, ListLogServers
from pyesdb.model.errors import Unavailable

_ASK_S = 3.0
_STATUS_S = 30.0


def check_others_have_logs(cluster: Cluster, peers: Peers) -> None:
    """Raise PyesdbError unless the other nodes can rebuild all log replicas of this node."""
    others = {member.name for member in cluster.others}
    if not others:
        raise Unavailable("There is no other node.")
    answers = gather_answers(peers, cluster.others, ListLogServers(), _ASK_S)
    if silent := others - answers.keys():
        raise Unavailable(f"Node {min(silent)} does not answer.")
    for name, servers in sorted(answers.items()):
        if missing := others - {name, *[to_node_name(server.name) for server in servers]}:
            raise Unavailable(f"The log servers of {name} and {min(missing)} are not connected.")
    state = peers.ask(cluster.others[0], DescribeCluster(), _STATUS_S)
    if state.problem:
        raise Unavailable("The logs of the other nodes do not answer.")
    for store in state.stores:
        if not store.asleep and store.leader not in others:
            raise Unavailable(f"No other node leads the log of store {store.store_id}")

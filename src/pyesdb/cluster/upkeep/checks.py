"""Checks a node's secret, name and clock against the other nodes, and whether they have its logs.

A mismatched node would serve only stale replicas or disrupt the other nodes, so it refuses to
start. Mismatches that appear later are logged, and a node with a wrong clock hands its work over to
the other nodes. This node counts as mismatched only if it differs from more than half of the other
nodes.
"""

import socket
import time
from collections.abc import Callable, Iterable, Sequence

from pyesdb.cluster.members import Cluster, Member, url_host
from pyesdb.cluster.nats.configuration import to_node_name
from pyesdb.cluster.nats.supervisor import LogServer
from pyesdb.cluster.peers import Peers, gather_answers
from pyesdb.cluster.remedies import Remedy
from pyesdb.model.calls.administration import DescribeCluster, ListLogServers
from pyesdb.model.error_text import SEE_ERRORS
from pyesdb.model.errors import InvalidConfig, Unavailable
from pyesdb.model.results import RemoteLogServer
from pyesdb.runtime.telemetry.log import cluster_logger as logger

CLOCK_S = 5.0
"""The maximum difference between clocks. The leader of a log sets the time of its events."""
CONNECTED_S = 15.0
"""How long to wait for the nats-server of a reachable node to connect."""
EVERY_S = 60.0
"""How often to repeat the checks after startup."""
CLOCK_EVERY_S = 10.0
"""How often to run the clock check alone."""
_PROBE_S = 1.0
_POLL_S = 0.1
GONE_S = 15.0
"""How long to wait for other nodes to drop a dead machine's log server. That takes 6 to 8 s."""
_ASK_S = 3.0
_RETRY_S = 0.25
_STATUS_S = 30.0


class PeerChecks:
    """Checks this node against the other nodes, through its nats-server.

    `follow` deletes this node's logs and returns True if another node has a newer log generation.
    The checks need it because the other servers also refuse a server of an older generation, which
    would look like a mismatch.
    """

    def __init__(self, server: LogServer, follow: Callable[[], bool] = lambda: False) -> None:
        self.server = server
        self._follow = follow

    def wait(self) -> None:
        """Wait until each running node has accepted or refused the connection, then run the checks.

        Raises InvalidConfig if this node does not match the other nodes.
        """
        group, deadline = self.server.group, time.monotonic() + CONNECTED_S
        probed_at = time.monotonic()  # most nodes connect at once and need no probe
        while time.monotonic() < deadline:
            silent = set(group.find_absent()) - set(group.find_refusing())
            if not silent:
                break
            if time.monotonic() - probed_at > _PROBE_S:
                if not any(map(is_log_port_open, silent)):
                    break
                probed_at = time.monotonic()
            time.sleep(_POLL_S)
        self.check()
        self.check_clock()
        # a clone gets this far if `check_no_duplicate` could not query the other nodes
        if group.has_duplicate_name():
            raise build_duplicate_error(self.server.cluster.node)

    def check(self) -> None:
        """Raise InvalidConfig if this node's name is in use, or most other nodes refuse its server.

        Servers refuse each other if their secrets or cluster names differ.
        """
        cluster = self.server.cluster
        group = self.server.group
        is_refused = group.find_refusing() and not self._follow()
        # ask again, because another thread may have begun the new generation meanwhile
        if is_refused and (refusing := group.find_refusing()):
            self._report_mismatch(
                refusing,
                f"{_format_names(refusing)} and this node have different secrets or cluster names",
                "give all nodes the same --cluster and the same content of --cluster-secret-file. "
                "If they match, a node has an earlier cluster's directory: start that node with an "
                "empty directory",
            )
        for name in group.list_connected():
            if to_node_name(name) == cluster.node and name != self.server.server_name:
                raise build_duplicate_error(cluster.node)

    def check_clock(self) -> None:
        """Raise InvalidConfig if the clock of this node differs from most other clocks."""
        ahead = self.server.group.measure_clocks()
        others = self.server.cluster.others
        if differing := [peer for peer in others if abs(ahead.get(peer.name, 0)) > CLOCK_S]:
            seconds = ahead[differing[0].name]
            self._report_mismatch(
                differing,
                f"the clock of this node is {abs(seconds):.0f} s "
                f"{'behind' if seconds > 0 else 'ahead of'} that of {_format_names(differing)}",
                "synchronize the clocks of all machines, for example with chrony",
            )

    def is_clock_wrong(self) -> bool:
        """Return True if a majority of all nodes agrees on a time that differs from this node's."""
        ahead = self.server.group.measure_clocks()
        return is_clock_outvoted([ahead.get(peer.name, 0.0) for peer in self.server.cluster.others])

    def report(self) -> None:
        """Run the startup checks again, and log the error instead of raising it."""
        try:
            self.check()
            self.check_clock()
        except InvalidConfig as error:
            logger.error("%s", error)

    def _report_mismatch(self, nodes: list[Member], problem: str, remedy: str) -> None:
        if 2 * len(nodes) > len(self.server.cluster.others):
            raise InvalidConfig(f"{problem}: {remedy}")
        logger.warning("%s: %s", problem, remedy)


def is_clock_outvoted(ahead: list[float]) -> bool:
    """True if a majority of the nodes agrees on a time that differs from this node's clock.

    `ahead` lists the clock offset of each other node, in seconds. If all clocks differ, no node is
    outvoted. Otherwise the nodes would keep handing their work to each other.
    """
    differing = [seconds for seconds in ahead if abs(seconds) > CLOCK_S]
    agreeing = (sum(0 <= other - offset <= CLOCK_S for other in differing) for offset in differing)
    return 2 * max(agreeing, default=0) > len(ahead) + 1


def is_log_port_open(member: Member) -> bool:
    """Return True if a node's log server accepts connections from this machine."""
    try:
        socket.create_connection((member.host, member.log_port), _PROBE_S).close()
    except OSError:
        return False
    return True


def _format_names(members: Iterable[Member]) -> str:
    return " and ".join([f"{member.name} ({url_host(member.host)})" for member in members])


def check_no_duplicate(cluster: Cluster, peers: Peers) -> None:
    """Raise InvalidConfig if another log server uses this node's name.

    Call this before the node starts its own log server. The server of a cloned machine has the
    original's name and Raft state, so it would vote and acknowledge entries as the original.
    """
    deadline, is_logged = time.monotonic() + GONE_S, False
    while True:
        lists = _list_log_servers(cluster.others, peers)
        hosts = {host for servers in lists for host in _find_node_hosts(cluster.node, servers)}
        if not hosts:
            return
        if time.monotonic() >= deadline:
            raise build_duplicate_error(cluster.node, hosts)
        if not is_logged:
            logger.info(
                "The cluster is still connected to another log server with this node's name, %s. "
                "Waiting for that connection to end.",
                cluster.node,
            )
            is_logged = True
        time.sleep(_RETRY_S)


def build_duplicate_error(node: str, hosts: Iterable[str] = ()) -> InvalidConfig:
    """Return the error for a node whose name is already in use."""
    return InvalidConfig(
        f"Another node with the name {node} runs{_to_origin(hosts)} and is connected to the "
        "cluster, so this node does not start. Stop the other node and its nats-server first. "
        f"{SEE_ERRORS}"
    )


def find_duplicates(cluster: Cluster, running: Sequence[Member], peers: Peers) -> dict[str, str]:
    """Return a problem message for each node that runs twice, by node name.

    A node can run twice if the first instance was paused or partitioned while the second started.
    """
    return {
        member.name: f"it runs twice{_to_origin(hosts)}, which can lose events. {Remedy.STOP_CLONE}"
        for servers in _list_log_servers(running, peers)
        for member in cluster.members
        if len(hosts := _find_node_hosts(member.name, servers)) > 1
    }


def _list_log_servers(members: Sequence[Member], peers: Peers) -> list[list[RemoteLogServer]]:
    """Ask each node which log servers it is connected to."""
    return list(gather_answers(peers, members, ListLogServers(), _ASK_S).values())


def _find_node_hosts(node: str, servers: Iterable[RemoteLogServer]) -> list[str]:
    return [server.host for server in servers if to_node_name(server.name) == node]


def _to_origin(hosts: Iterable[str]) -> str:
    listed = " and ".join(sorted(set(hosts)))
    return f" (connected from {listed})" if listed else ""


def check_others_have_logs(cluster: Cluster, peers: Peers) -> None:
    """Raise PyesdbError unless the other nodes can rebuild all log replicas of this node.

    A damaged server's data may be deleted only while the servers of all other nodes are connected,
    and one of them leads each log. A leader has every committed entry, and the complete group can
    remove the former server.
    """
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

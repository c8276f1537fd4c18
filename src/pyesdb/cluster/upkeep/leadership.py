"""Transfers the leadership of Raft groups while another node is better connected.

If the leader and a follower cannot reach each other, the follower keeps starting elections.
JetStream has no pre-vote, so each election deposes the leader for several seconds. That ends only
when a node that reaches both becomes the leader.
"""

import asyncio
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager

from pyesdb.cluster.nats.configuration import to_node_name
from pyesdb.cluster.nats.connection import API_S, NatsConnection
from pyesdb.cluster.nats.replies import JetStreamState, RaftGroup
from pyesdb.cluster.nats.supervisor import LogServer
from pyesdb.cluster.upkeep.heartbeats import Heartbeats
from pyesdb.runtime.concurrency.periodic import run_periodic
from pyesdb.runtime.telemetry.log import cluster_logger as logger

EVERY_S = 0.25
"""Poll often: heartbeats take three seconds to reveal a failed link, and an election can begin
after four."""
_ANSWER_S = 1.0


class LeadershipTransfer:
    """Transfers leadership away from this node's server, for streams and for the server group."""

    def __init__(
        self, server: LogServer, connection: NatsConnection, heartbeats: Heartbeats
    ) -> None:
        self._server = server
        self._connection = connection
        self._heartbeats = heartbeats
        self._better_nodes: frozenset[str] = frozenset()
        self._has_warned = False

    def running(self) -> AbstractContextManager[None]:
        """Call `hand_over_if_cut_off` periodically, for the duration of a block."""
        return run_periodic(self.hand_over_if_cut_off, "pyesdb-leadership", EVERY_S)

    def hand_over_if_cut_off(self) -> None:
        """Transfer leadership to better connected nodes, if this node cannot reach some node."""
        self._better_nodes = self._heartbeats.find_better_connected()
        if not self._better_nodes:
            self._has_warned &= not self._heartbeats.reaches_all()
            return
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "This node cannot reach all nodes, but node %s can, and takes over its logs. "
                "Check the network between the nodes.",
                " and ".join(sorted(self._better_nodes)),
            )
        state = self._fetch_state()
        pending = self._step_down(
            {
                stream.name: {"placement": {"preferred": successor}}
                for stream in state.streams
                if (successor := self._pick_successor(stream.cluster))
            }
        )
        if successor := self._pick_successor(state.meta_cluster):
            self._server.group.step_down(successor)
        wait([pending], API_S)

    def hand_over_logs(self) -> None:
        """Step down as the leader of all logs, without choosing a successor."""
        led = [info for info in self._fetch_state().streams if self._list_followers(info.cluster)]
        wait([self._step_down({stream.name: {} for stream in led})], API_S)

    def _fetch_state(self) -> JetStreamState:
        """Fetch local stream state. A cluster-wide listing would wait for the unreachable node."""
        return self._server.monitor.read("/jsz?streams=true", JetStreamState) or JetStreamState()

    def _list_followers(self, group: RaftGroup) -> list[str]:
        """Return the other servers of a Raft group, if this node's server leads the group."""
        if group.leader != self._server.server_name:
            return []
        return [replica.name for replica in group.replicas]

    def _pick_successor(self, group: RaftGroup) -> str | None:
        """Return the server that should take over a group from this node's server, or None."""
        followers = self._list_followers(group)
        if all(self._heartbeats.is_reachable(to_node_name(name)) for name in followers):
            return None
        return next((name for name in followers if to_node_name(name) in self._better_nodes), None)

    def _step_down(self, requests: dict[str, dict[str, object]]) -> Future[None]:
        """Send a step-down request for each stream. The next round retries any failures."""

        async def send_all() -> None:
            calls = [
                self._connection.ask(f"STREAM.LEADER.STEPDOWN.{name}", body, _ANSWER_S)
                for name, body in requests.items()
            ]
            await asyncio.gather(*calls, return_exceptions=True)

        return self._connection.start(send_all())

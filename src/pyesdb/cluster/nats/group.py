"""Tracks the group of nats-servers, and changes it as nats-server's system user."""

import asyncio
import json
import re
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

import nats
from nats.errors import Error

from pyesdb.cluster.members import Cluster, Member, url_host
from pyesdb.cluster.nats.configuration import SYSTEM_USER, NatsSettings, to_node_name
from pyesdb.cluster.nats.connection import to_epoch_us
from pyesdb.cluster.nats.data import ServerData
from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.cluster.nats.replies import JetStreamState, RaftGroup, Routes
from pyesdb.model.error_text import SEE_ERRORS
from pyesdb.model.results import RemoteLogServer
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import cluster_logger as logger

_REFUSED = re.compile(
    r"(\S+) - rid:\d+ - (?:Route Error 'Authorization Violation'|.*Cluster Name Conflict)"
)
"""Matches the address of a server that refused our connection. Incoming routes use other ports."""
_TIMEOUT_S = 5.0
_SERVER_NAME = re.compile(r"[a-z0-9_-]+")


class ServerGroup:
    """The nats-servers of all nodes. `settings` and `data` describe this node's running server."""

    def __init__(self, cluster: Cluster, settings: NatsSettings, data: ServerData) -> None:
        self._cluster, self._settings, self._data = cluster, settings, data
        self.emptied: frozenset[str] = frozenset()
        """The drained nodes whose servers no longer hold any logs."""

    def _fetch_group_state(self) -> RaftGroup:
        state = self._settings.monitor.read("/jsz", JetStreamState)
        return state.meta_cluster if state else RaftGroup()

    def has_majority(self) -> bool:
        """True if the group has a leader, and more than half of its servers run."""
        if not self._cluster.others:
            return True
        group = self._fetch_group_state()
        running = 1 + sum(1 for server in group.replicas if not server.offline)
        return bool(group.leader) and 2 * running > group.cluster_size

    def is_formed(self, state: JetStreamState, *, is_joining: bool = False) -> bool:
        """True if streams can be used."""
        if state.disabled or not state.config:
            return False
        if self._cluster.others and not (
            state.meta_cluster.leader and (is_joining or not self.count_former_servers())
        ):
            return False
        return self.accepts_clients()

    def accepts_clients(self) -> bool:
        """True if this node's server accepts clients, which it does after opening all streams."""
        with suppress(OSError), socket.create_connection((LOOPBACK, self._settings.port), 1):
            # while our server is down, another program may have its port
            return self._settings.monitor.ask("/varz") is not None
        return False

    def leader(self) -> str:
        """Return the name of the server that leads the group, or ""."""
        return self._fetch_group_state().leader

    def size(self) -> int:
        """Return how many servers count toward the group's majority."""
        return self._fetch_group_state().cluster_size or 1

    def count_former_servers(self) -> int:
        """Count the servers in the group that belong to no member, and are not connected."""
        nodes = {member.name for member in self._cluster.members}
        return max(0, self.size() - len(nodes.union(map(to_node_name, self.list_connected()))))

    def nodes(self) -> set[str]:
        """Return the nodes of the group's other servers, where their names are known."""
        return {to_node_name(peer.name) for peer in self._fetch_group_state().replicas}

    def remove_former_servers(self, own_name: str, knowledge: NodeKnowledge) -> bool:
        """Remove former servers, if this server leads. Return True if none remains."""
        if not self._cluster.others:
            return True
        group = self._fetch_group_state()
        if not group.leader:
            return False
        is_complete = self.size() == len(self._cluster.members) and not self.emptied
        if is_complete or group.leader != own_name:
            return True
        connected = self.list_connected()
        servers = [
            Server(peer.name, peer.peer, peer.offline, peer.name in connected)
            for peer in group.replicas
            if peer.name
        ]
        listed = frozenset([member.name for member in self._cluster.members])
        state = GroupState(self._cluster.node, listed, self.emptied)
        removable = find_removable(servers, state, knowledge)
        for server in removable:
            error = remove_server(self._settings, server.peer)
            logger.info("Removing the server %s: %s", server.name, error or "done")
        return not removable

    def step_down(self, successor: str) -> None:
        """Make another server the leader of the group."""
        error = step_down(self._settings, successor)
        logger.debug("Handing over the group of log servers to %s: %s", successor, error or "done")

    def find_absent(self) -> tuple[Member, ...]:
        """Return the other members whose servers are not connected to this node's server."""
        nodes = set(map(to_node_name, self.list_connected()))
        return tuple([member for member in self._cluster.others if member.name not in nodes])

    def list_connected(self) -> set[str]:
        """Return the names of the servers that are connected to this node's server."""
        return {server.name for server in self.list_remote_servers()}

    def list_remote_servers(self) -> list[RemoteLogServer]:
        """Return the servers connected to this node's server. Two may have the same name."""
        routes = (self._settings.monitor.read("/routez", Routes) or Routes()).routes
        servers = {
            route.remote_id: RemoteLogServer(route.remote_name, route.ip)
            for route in routes
            if route.remote_name
        }
        return list(servers.values())

    def measure_clocks(self) -> dict[str, float]:
        """Return how many seconds the clock of each answering node is ahead of the local clock.

        A difference that the round-trip time could explain counts as 0.
        """
        count = len(self.list_connected()) + 1
        try:
            offsets = asyncio.run(_read_clock_offsets(self._settings, count))
        except OSError, Error, ValueError, KeyError:
            return {}
        return {to_node_name(name): seconds for name, seconds in offsets.items()}

    def has_duplicate_name(self) -> bool:
        """True if a second server with this server's name has connected since the node started."""
        return "Remote server has a duplicate name" in self._data.read_log_tail(self._data.began)

    def find_refusing(self) -> list[Member]:
        """Return the other members whose servers use a different cluster name or secret."""
        addresses = set(_REFUSED.findall(self._data.read_log_tail(self._data.began)))
        return [member for member in self.find_absent() if addresses & _resolve(member)]

    def explain_timeout(self, state: JetStreamState | None, timeout_s: float) -> str:
        """Explain why the group has not formed in time."""
        name, log = self._cluster.name, self._data.log
        prefix = f"The log servers of the cluster {name!r} were not ready within {timeout_s:g} s: "
        if state is None:
            return f"{prefix}this node's log server does not answer; see {log}"
        if state.disabled:
            return (
                f"{prefix}this node's log server cannot use its disk: {self._data.explain_exit()}"
            )
        if missing := self.find_absent():
            return prefix + describe_missing(missing)
        size, leader = state.meta_cluster.cluster_size, state.meta_cluster.leader
        return (
            f"{prefix}all are connected; their group has {size} servers and "
            f"{f'the leader {leader}' if leader else 'no leader'}. Check {log}. {SEE_ERRORS}"
        )


def describe_missing(missing: tuple[Member, ...]) -> str:
    """Return the error message for members whose servers are not connected."""
    hosts = ", ".join([f"{peer.name} ({url_host(peer.host)}:{peer.log_port})" for peer in missing])
    return (
        f"no connection to {hosts}. Start these nodes with the same cluster name, secret and list "
        "of nodes, and check that the ports can be reached"
    )


def _resolve(member: Member) -> set[str]:
    """Resolve the addresses of a member's server, in the format that nats-server logs."""
    with suppress(OSError):
        results = socket.getaddrinfo(member.host, member.log_port, type=socket.SOCK_STREAM)
        return {f"{url_host(str(address[0]))}:{member.log_port}" for *_, address in results}
    return set()


def remove_server(settings: NatsSettings, peer: str) -> str:
    """Remove a server permanently. JetStream then replaces its replicas.

    Returns "" on success, or else the reason for the failure.
    """
    return _request_change(settings, "SERVER.REMOVE", {"peer_id": peer})


def step_down(settings: NatsSettings, successor: str) -> str:
    """Transfer JetStream's meta leadership to `successor`. Return an error message, or ""."""
    body: dict[str, object] = {"placement": {"preferred": successor}}
    return _request_change(settings, "META.LEADER.STEPDOWN", body)


def _request_change(settings: NatsSettings, endpoint: str, body: dict[str, object]) -> str:
    try:
        answer = asyncio.run(_call_api(settings, endpoint, body))
    except (OSError, Error, ValueError) as error:
        return str(error) or type(error).__name__
    return "" if answer.get("success") else str(answer.get("error"))


async def _read_clock_offsets(settings: NatsSettings, count: int) -> dict[str, float]:
    client = await _connect(settings)
    offsets: dict[str, float] = {}
    try:
        inbox = client.new_inbox()
        answers = await client.subscribe(inbox)
        before = now_us()
        await client.publish("$SYS.REQ.SERVER.PING", b"", reply=inbox)
        while len(offsets) < count:
            server = json.loads((await answers.next_msg(_TIMEOUT_S)).data)["server"]
            time, after = to_epoch_us(server["time"]), now_us()
            offsets[server["name"]] = (min(0, time - before) + max(0, time - after)) / 1e6
    except TimeoutError:
        pass  # a server has stopped in the meantime
    finally:
        await client.close()
    return offsets


async def _connect(settings: NatsSettings) -> Any:
    async def on_error(error: Exception) -> None:
        """Log at debug level. The NATS client's default callback logs a traceback per attempt."""
        logger.debug("The system user's connection to the log server failed: %r", error)

    return await nats.connect(  # pyright: ignore[reportUnknownMemberType]
        settings.url,
        user=SYSTEM_USER,
        password=settings.system_password,
        allow_reconnect=False,
        connect_timeout=2,
        error_cb=on_error,
    )


async def _call_api(
    settings: NatsSettings, endpoint: str, body: dict[str, object]
) -> dict[str, object]:
    client = await _connect(settings)
    try:
        answer = await client.request(f"$JS.API.{endpoint}", json.dumps(body).encode(), _TIMEOUT_S)
        return json.loads(answer.data)
    finally:
        await client.close()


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
    """Return the servers that are not connected, and that no node needs any more.

    A former server counts toward the majority until it is removed. But JetStream gives a removed
    server's replicas to other servers, empty. If the server only seemed to be stopped, a log would
    then have two majorities.

    Invariant: if a server may belong to an unlisted node, it is removed only if that node is
    drained and has no logs.
    """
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

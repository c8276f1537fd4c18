"""A model of the nats-servers, with the habits of JetStream that make changes of members hard.

Every server that connects joins the group, and may get logs. A stopped server counts toward the
majority until it is removed. A leader knows only the names of servers that it has seen since its
own start. A removed server's logs go to other servers, and it may join again after a while.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import Any

from pyesdb.cluster.nats.replies import StreamInfo
from pyesdb.model.errors import Unavailable
from tests.support.cluster.answers import to_info

OFFLINE_TICKS = 3
BANNED_TICKS = 12


@dataclass(eq=False)
class Server:
    """The files of one nats-server, and its process."""

    node: str
    name: str
    generation: int = 1
    is_running: bool = False
    routes: frozenset[str] = frozenset()
    """The nodes in its configuration, including its own."""
    is_guest: bool = False
    is_draining: bool = False
    seen: dict[Server, int] = field(default_factory=dict)
    """The tick at which it last saw each server, since it started."""
    started: int = 0
    banned_until: int = 0

    def __repr__(self) -> str:
        return self.name


class Servers:
    """All servers that ever ran. The group and the logs belong to the newest generation."""

    def __init__(self, random: Random, can_reach: Callable[[str, str], bool]) -> None:
        self._random, self._can_reach = random, can_reach
        self.now = 0
        self.generation = 1
        self.running: list[Server] = []
        self.group: list[Server] = []
        self.leader: Server | None = None
        self.logs: dict[int, list[Server]] = {}
        """The servers of each log, by incarnation."""
        self.on_remove: Callable[[Server], None] = lambda _: None
        self._made = 0

    def make(self, node: str, generation: int = 1) -> Server:
        self._made += 1
        return Server(node, f"{node}-{self._made}", generation)

    def start(self, server: Server) -> None:
        server.is_running, server.seen, server.started = True, {}, self.now
        self.running.append(server)
        if server.generation > self.generation:
            self.generation, self.group, self.leader, self.logs = server.generation, [], None, {}

    def stop(self, server: Server) -> None:
        server.is_running = False
        self.running.remove(server)
        if self.leader is server:
            self.leader = None

    def reached_by(self, server: Server) -> list[Server]:
        """Return a running server and the servers that are connected to it."""
        if len(server.routes) == 1:
            return [server]
        return [
            other
            for other in self.running
            if other.generation == server.generation
            and len(other.routes) > 1
            and self._can_reach(server.node, other.node)
        ]

    def has_majority(self, server: Server, voters: list[Server]) -> bool:
        return 2 * len(set(self.reached_by(server)).intersection(voters)) > len(voters)

    def has_leader(self, server: Server) -> bool:
        """Whether a server reaches a leader that has a majority."""
        return self.leader in self.reached_by(server) and self.has_majority(server, self.group)

    def has_log(self, server: Server, incarnation: int) -> bool:
        return self.has_majority(server, self.logs.get(incarnation, []))

    def tick(self) -> None:
        self.now += 1
        for server in self.running:
            reached = self.reached_by(server)
            server.seen |= dict.fromkeys(reached, self.now)
            is_complete = server.routes <= {other.node for other in reached}
            if not self.group and is_complete and server.generation == self.generation:
                self.group = reached
        if not (self.leader and self.has_leader(self.leader)):
            able = [one for one in self.running if self.has_majority(one, self.group)]
            able = [one for one in able if one in self.group]
            self.leader = self._random.choice(able) if able else None
        if self.leader:
            for server in self.reached_by(self.leader):
                if server not in self.group and server.banned_until <= self.now:
                    self.group.append(server)
            for log in self.logs.values():  # a removed server may have found no successor
                if len(log) == 2:
                    with suppress(Unavailable):
                        self.fill(log, 3)

    # -- logs

    def _free_servers(self, taken: list[Server]) -> list[Server]:
        reached = self.reached_by(self.leader) if self.leader else []
        return [
            server
            for server in reached
            if server in self.group
            and server not in taken
            and not (server.is_guest or server.is_draining)
        ]

    def fill(self, log: list[Server], count: int) -> None:
        """Give a log `count` replicas. Raises Unavailable if too few servers accept one."""
        free = self._free_servers(log)
        if len(log) + len(free) < count:
            raise Unavailable("no suitable peers")
        log += self._random.sample(free, max(0, count - len(log)))

    def replace_replica(self, incarnation: int, name: str) -> None:
        log = self.logs[incarnation]
        self.fill(log, len(log) + 1)
        log[:] = [server for server in log if server.name != name]

    def remove(self, peer: str) -> str:
        (server,) = [server for server in self.group if server.name == peer]
        self.on_remove(server)
        self.group.remove(server)
        server.banned_until = self.now + BANNED_TICKS
        for log in self.logs.values():
            if server in log:
                log.remove(server)
                with suppress(Unavailable):
                    self.fill(log, len(log) + 1)
        return ""

    def step_down(self, successor: str) -> str:
        self.leader = next((one for one in self.group if one.name == successor), self.leader)
        return ""

    # -- what a server answers

    def monitor(self, server: Server, path: str) -> dict[str, Any]:
        reached = self.reached_by(server)
        if path == "/routez":
            others = [other.name for other in reached if other is not server]
            return {"routes": [{"remote_id": name, "remote_name": name} for name in others]}
        if len(server.routes) == 1:
            return {"config": {}}
        is_known = server in self.group
        group: dict[str, Any] = {"cluster_size": len(self.group if is_known else server.routes)}
        if is_known and self.leader and self.has_leader(server):
            group["leader"] = self.leader.name
            group["replicas"] = list(self._peers(server, self.group))
        return {"meta_cluster": group}

    def _peers(self, leader: Server, servers: list[Server]) -> Iterator[dict[str, Any]]:
        reached = self.reached_by(leader)
        for server in servers:
            if server is not leader:
                silent = self.now - leader.seen.get(server, leader.started)
                is_named = server in leader.seen or server in reached or servers is not self.group
                yield {
                    "name": server.name if is_named else "Server name unknown at this time",
                    "peer": server.name,
                    "current": server in reached,
                    "active": int(server in reached),
                    "offline": server not in reached and silent >= OFFLINE_TICKS,
                }

    def stream_infos(self, server: Server, count: int, *, whole: bool) -> list[StreamInfo]:
        """Describe the logs that answer. With `whole`, raise Unavailable unless all do."""
        answering = [key for key in self.logs if self.has_log(server, key)]
        if not self.has_leader(server) or (whole and len(answering) < len(self.logs)):
            raise Unavailable("The logs do not answer.")
        reached, infos = self.reached_by(server), []
        for key in answering:
            leader = next(one for one in self.logs[key] if one in reached)
            group = {"leader": leader.name, "replicas": list(self._peers(leader, self.logs[key]))}
            config = {"name": f"L-{key}", "num_replicas": count}
            infos.append(to_info({"config": config, "cluster": group}))
        return infos

"""Keeps the logs on the servers that are to have them.

JetStream places the replicas of a log when it is made. They leave a node that is drained, and their
number follows the setting `--replicas`. Each node does this for the logs that its server leads.

Invariant: a replica leaves only if all others have the whole log.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from pyesdb.cluster.connection import API_S, StreamError
from pyesdb.cluster.log_configuration import node_of
from pyesdb.model.errors import Unavailable
from pyesdb.telemetry.log import logger

if TYPE_CHECKING:
    from pyesdb.cluster.connection import Connection
    from pyesdb.cluster.log_server import LogServer
    from pyesdb.cluster.replication import Replication
    from pyesdb.node.context import Context

EVERY_S = 3.0
SETTLED_S = 60.0
"""How often to list the logs while none has to move: every server works for each list."""


class MovingLogs:
    """What one node does for that."""

    def __init__(
        self, server: LogServer, connection: Connection, replication: Replication, node: Context
    ) -> None:
        self._server = server
        self._connection = connection
        self._replication = replication
        self._node = node
        self._settled_until = 0.0

    def move(self) -> None:
        """Bring the logs in line that this node's server leads."""
        drained = {name for name, one in self._node.catalog.nodes().items() if one.drained}
        self._server.take_no_logs(yes=self._server.cluster.node in drained)
        if not drained and time.monotonic() < self._settled_until:
            return
        self._settled_until = 0.0
        try:
            streams = self._replication.streams(whole=True)
            having = {name for log in self._replication.sizes(streams) for name in log.nodes}
            self._server.emptied = frozenset(drained - having)
            for stream in streams:
                if stream.get("cluster", {}).get("leader") == self._server.server_name:
                    self._fit(stream, drained)
            if not drained and all(map(self._has_its_replicas, streams)):
                self._settled_until = time.monotonic() + SETTLED_S
        except Unavailable as error:
            logger.debug("the logs are not moved now: %s", error)

    def step_down(self) -> None:
        """Let other servers lead the logs that this node's server leads."""
        try:
            for stream in self._replication.streams():
                group = stream.get("cluster", {})
                if group.get("leader") == self._server.server_name and group.get("replicas"):
                    self._ask(f"STREAM.LEADER.STEPDOWN.{stream['config']['name']}", {})
        except Unavailable as error:
            logger.debug("the logs get no other leader now: %s", error)

    def _has_its_replicas(self, stream: dict[str, Any]) -> bool:
        config = stream["config"]
        return config["num_replicas"] == self._replication.replicas_of(config["name"])

    def _fit(self, stream: dict[str, Any], drained: set[str]) -> None:
        config = stream["config"]
        wanted = self._replication.replicas_of(config["name"])
        try:
            if config["num_replicas"] != wanted:
                self._ask(f"STREAM.UPDATE.{config['name']}", {**config, "num_replicas": wanted})
                logger.info("the log %s has %d replicas now", config["name"], wanted)
            elif (leaving := leaving_server(stream, drained)) is not None:
                self._ask(f"STREAM.PEER.REMOVE.{config['name']}", {"peer": leaving})
                logger.info("the log %s leaves the server %s", config["name"], leaving)
        except StreamError as error:  # there is no other server for it yet
            logger.info("the log %s stays where it is: %s", config["name"], error)

    def _ask(self, what: str, body: dict[str, Any]) -> None:
        self._connection.call(self._connection.ask(what, body), 2 * API_S)


def leaving_server(stream: dict[str, Any], drained: set[str]) -> str | None:
    """The server that a log leaves next: that of a drained node, if all others have the log.

    One after the other: a new replica must have the log before the next one leaves.
    """
    group = stream["cluster"]
    replicas: list[dict[str, Any]] = group.get("replicas") or []
    whole = [each["name"] for each in replicas if each.get("current") and not each.get("offline")]
    names = [*[each["name"] for each in replicas], group["leader"]]
    for name in names:
        if node_of(name) in drained and {*whole, group["leader"]}.issuperset({*names} - {name}):
            return str(name)
    return None

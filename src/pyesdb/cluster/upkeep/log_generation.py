"""Deletes a node's logs after an operator has created new logs on another node (`lost_logs`).

Each generation of logs has its own log servers, which never connect to servers of another
generation. A node that was offline therefore cannot bring back abandoned logs. Only nodes with the
same database identity are considered, so that a node of an earlier cluster with the same name and
secret cannot cause the deletion of the current logs.
"""

import logging
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

from pyesdb.cluster.nats.supervisor import LogServer
from pyesdb.cluster.peers import Peers, gather_answers
from pyesdb.engine.node import directory
from pyesdb.model.calls.administration import DescribeLogs
from pyesdb.runtime.concurrency.periodic import run_periodic

EVERY_S = 3.0
_ASK_S = 3.0


class GenerationWatch:
    """Compares this node's log generation with the other nodes. `base` is the node's directory."""

    def __init__(
        self, base: Path, server: LogServer, peers: Peers, ask_members: Callable[[], None]
    ) -> None:
        self._base = base
        self._server = server
        self._peers = peers
        self._ask_members = ask_members

    def follow(self) -> bool:
        """Delete this node's logs and return True if another node has a newer generation."""
        marker = directory.read_marker(self._base)
        has_joined = marker is not None and marker.format == directory.CLUSTERED
        request = DescribeLogs(marker.database if marker and has_joined else "")
        generations = gather_answers(self._peers, self._server.cluster.others, request, _ASK_S)
        newest = max(generations.values(), default=0)
        if newest > self._server.data.generation:
            self._ask_members()  # a new server takes the size of its group from its routes
        return self._server.begin_generation(newest)

    def running(self) -> AbstractContextManager[None]:
        """Poll the other nodes periodically, for the duration of a block."""

        def poll() -> None:
            self._ask_members()
            self.follow()

        return run_periodic(poll, "pyesdb-log-generation", EVERY_S, level=logging.ERROR)

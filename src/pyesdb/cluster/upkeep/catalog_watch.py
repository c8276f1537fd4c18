"""Prevents a node from serving clients when it cannot follow the catalog.

The catalog contains the access tokens, so such a node would accept removed tokens. If the cause may
be temporary, `Node.follows_catalog` is false and the server refuses clients. If the cause requires
a restart or an operator, the process exits.

A node that can reach neither the log nor another node cannot detect changes. Its barriers fail, so
it serves only local reads, and it has no event that was stored after a removal that it has missed.
"""

import logging
import os
import shlex
import time
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress

from pyesdb.cluster.members import Member
from pyesdb.cluster.nats.connection import NO_STREAM, StreamError
from pyesdb.cluster.peers import Peers, gather_answers
from pyesdb.engine.log.catalog_periods import has_missed_close
from pyesdb.engine.log.contract import State
from pyesdb.engine.node.lifecycle.tokens import list_tokens
from pyesdb.engine.node.node import Node
from pyesdb.engine.node.replicas.catalog import mark_outdated
from pyesdb.engine.store.reading import answers
from pyesdb.model.calls.administration import ListTokens
from pyesdb.model.error_text import SEE_ERRORS
from pyesdb.model.errors import PyesdbError, StoreFailed, Unavailable
from pyesdb.model.names import SYSTEM
from pyesdb.model.results import CopyState
from pyesdb.platform.signals import terminate
from pyesdb.runtime.concurrency.periodic import run_periodic
from pyesdb.runtime.telemetry.log import cluster_logger as logger

EVERY_S = 2.0
ASK_S = 2.0
"""Timeout for a request to another node or to the log."""
START_S = 15.0
"""How long a starting node tries to catch up before it serves clients. Elections take less time."""


class CatalogWatch:
    """Compares the catalog of a node with its log, and with the catalogs of the other nodes."""

    def __init__(self, node: Node, peers: Peers) -> None:
        self._node = node
        self._peers = peers
        self._fatal_error: PyesdbError | None = None
        """The error that requires the process to exit."""
        self._catalogs: dict[str, CopyState] = {}
        """The catalog of each other node at the previous check."""
        self._follows = True

    @contextmanager
    def running(self, *, has_log: bool) -> Generator[None]:
        """Catch up if the log answers, then check periodically for the duration of a block.

        If an error requires the node to exit, raises that error before the node serves any client.
        """
        if has_log and not self._try_catch_up_at_start():
            self._catalogs = self._peers.fetch_catalogs()  # our stream may have been deleted
        if reason := self._find_fatal_error():
            raise reason
        with run_periodic(self.check, "pyesdb-catalog", EVERY_S, level=logging.WARNING):
            yield

    def check(self) -> None:
        """Decide whether the node may serve clients. After a fatal error, terminate the process."""
        if self._fatal_error is not None:
            return
        if reason := self._find_fatal_error():
            self._fatal_error = reason
            logger.error("This node cannot follow the catalog, so it stops: %s", reason)
            terminate(os.getpid())
            return
        node = self._node
        node.has_removed_tokens = self._has_removed_tokens()
        was_following, self._follows = self._follows, node.follows_catalog
        if was_following and not self._follows:
            problem = node.system.health.problem
            cause = problem or "it cannot reach the log, and access tokens have changed"
            logger.error(
                "This node cannot follow the catalog, so it refuses clients (%s). If that lasts, "
                "run `pyesdb cluster status` with the cluster secret.",
                cause,
            )
        elif self._follows and not was_following:
            logger.info("This node follows the catalog again.")

    def raise_fatal_error(self) -> None:
        """If `check` has terminated the process, raise the error that caused the exit."""
        if self._fatal_error is not None:
            raise self._fatal_error

    def _find_fatal_error(self) -> PyesdbError | None:
        """Return the error that permanently stops this node from following the catalog, if any."""
        node, health = self._node, self._node.system.health
        if newer := health.newer_entry:
            return newer
        if health.needs_copy or self._is_stream_deleted() or not node.layout.file(SYSTEM).exists():
            mark_outdated(node)
            return Unavailable(
                "The catalog of this node is too old: restart the node, and it will copy the "
                "catalog from another node."
            )
        if health.log_state is State.DIVERGED:
            directory = shlex.quote(str(node.base))
            return StoreFailed(
                "The catalog of this node has another history than its log, so only this node may "
                "have some events. Nothing was deleted. First save them in a new directory: "
                f"`pyesdb store backup --all --dir BACKUPS --data {directory}`. {SEE_ERRORS}"
            )
        return health.stop_error

    def _is_stream_deleted(self) -> bool:
        """True if other nodes have ended the period this node follows, and deleted its stream."""
        node, closes = self._node, [replica.closed for replica in self._catalogs.values()]
        applied = node.system.applier.newest_entry
        if node.replication is None or not has_missed_close(applied, closes):
            return False
        try:
            node.replication.first_entry(0)
        except Unavailable as error:
            is_missing = isinstance(error, StreamError) and error.number == NO_STREAM
            return is_missing and node.system.applier.newest_entry == applied
        return False

    def _has_removed_tokens(self) -> bool:
        """True if the local catalog cannot catch up, and has a token that a newer catalog lacks."""
        earlier, self._catalogs = self._catalogs, self._peers.fetch_catalogs()
        applied = self._node.system.peek(answers.last_applied)
        names = {name for name, replica in earlier.items() if replica.entry > applied}
        ahead = [member for member in self._peers.others() if member.name in names]
        suspected = self._node.has_removed_tokens or (bool(ahead) and self._differs_from(ahead))
        return suspected and not self._try_catch_up()

    def _differs_from(self, others: Sequence[Member]) -> bool:
        """True if this node accepts a token that any of the given nodes has removed or changed."""
        own = set(list_tokens(self._node))
        tokens_by_node = gather_answers(self._peers, others, ListTokens(), ASK_S)
        return any(own.difference(tokens) for tokens in tokens_by_node.values())

    def _try_catch_up_at_start(self) -> bool:
        deadline = time.monotonic() + START_S
        while self._node.follows_catalog and time.monotonic() < deadline:
            if self._try_catch_up():
                return True
            time.sleep(0.1)
        return False

    def _try_catch_up(self) -> bool:
        with suppress(PyesdbError):
            self._node.system.catch_up(ASK_S)
            return True
        return False

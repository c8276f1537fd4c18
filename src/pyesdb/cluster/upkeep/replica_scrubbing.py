"""Reads all pages of this node's replicas after startup and once a day, to find damage early.

Normal calls rarely read old events, so they do not detect damage there. Without this check, damage
could accumulate until no intact replica is left to repair the others.
"""

import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from pathlib import Path

from pyesdb.cluster.placement import Placement
from pyesdb.engine.node.catalog.catalog import Record
from pyesdb.engine.node.node import Node
from pyesdb.engine.sqlite import cipher, pages
from pyesdb.engine.store.checking.verify import verify, verify_file
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model.errors import DatabaseClosed, PyesdbError
from pyesdb.runtime.telemetry.log import cluster_logger as logger

EVERY_S = 24 * 3600.0
RETRY_S = 600.0
"""The delay before an unfinished check is retried."""
POLL_S = 5.0
"""How often to check for replicas that are due."""
PAUSE_S = 0.05
"""The pause after each MiB, which leaves disk and interpreter time for client calls."""
_SUSPECTS = 1000
"""At most this many suspect pages are reread. A page can look damaged while it is being written."""
_FAILS_VERIFY = "it does not pass verification"


def is_intact(path: Path, keys: cipher.Keys | None, pause: Callable[[int, int], None]) -> bool:
    """Read a replica's whole file, calling `pause` between steps. Raises PyesdbError.

    An encrypted file has no checksums. Verifying it makes the cipher authenticate the used pages.
    """
    if cipher.read_check(path):
        return verify_file(path, {}, pause, keys=keys).ok
    return not pages.find_damaged(path, pause, 1)


class ReplicaScrubber:
    """A task that checks the replicas one at a time. The node replaces damaged replicas."""

    def __init__(self, node: Node, placement: Placement) -> None:
        self._placement = placement
        self._node = node
        self._stopped = threading.Event()
        self._due: dict[int, float] = {}
        """When each recently checked replica is due again, by incarnation."""
        self._sleeping_due = 0.0

    def running(self) -> AbstractContextManager[None]:
        """Check the replicas for the duration of a block."""
        return self._node.periodic_tasks.running("scrubbing", self.scrub, POLL_S, self._stopped)

    def scrub(self) -> None:
        """Check all replicas that are due."""
        node, now = self._node, time.monotonic()
        self._scrub_due_replicas([node.system, *node.unsettled()])
        if now >= self._sleeping_due:
            self._sleeping_due = now + RETRY_S
            self._due = {incarnation: due for incarnation, due in self._due.items() if due > now}
            for record in node.catalog.records().values():
                if runtime := node.running(record.store_id):
                    self._scrub_due_replicas([runtime])
                elif record.ready:
                    self._scrub_sleeping(record)
            self._sleeping_due = now + EVERY_S

    def _scrub_sleeping(self, record: Record) -> None:
        """Check a replica that has no runtime. Start a runtime only if a page looks damaged."""
        node, path = self._node, self._node.layout.file(record.store_id)
        self._pause()
        if node.replica_keys.error_for(record):
            return
        with suppress(PyesdbError):
            if path.exists() and is_intact(path, node.replica_keys.of(record), self._pause):
                return
        node.file_states.forget(record.incarnation)  # damage does not change a file's stamp
        if node.reconciler is not None:  # it replaces a replica that is missing or unreadable
            node.reconciler.recheck(record.store_id)
        with suppress(PyesdbError):
            if path.exists():
                self._due.pop(record.incarnation, None)
                self._scrub_due_replicas([node.runtime(record.store_id)])

    def _pause(self, *_: int) -> None:
        if self._stopped.wait(PAUSE_S):
            raise DatabaseClosed

    def _scrub_due_replicas(self, replicas: list[StoreRuntime]) -> None:
        for replica in replicas:
            is_due = self._due.get(replica.incarnation, 0.0) <= time.monotonic()
            if replica.end_error is not None or replica.health.needs_copy or not is_due:
                continue
            self._due[replica.incarnation] = time.monotonic() + RETRY_S
            try:
                self._check_pages(replica)
                self._due[replica.incarnation] = time.monotonic() + EVERY_S
            except DatabaseClosed:
                raise
            except PyesdbError as error:
                if replica.end_error is None and replica.path.exists():
                    logger.warning("Store %s cannot be checked: %s", replica.store_id, error)

    def _check_pages(self, replica: StoreRuntime) -> None:
        def check_active(*_: int) -> None:
            if self._stopped.is_set():
                raise DatabaseClosed
            if replica.end_error is not None:
                raise replica.end_error

        def pause(*_: int) -> None:
            self._stopped.wait(PAUSE_S)
            check_active()

        if cipher.read_check(replica.path):
            suspects = (
                [] if is_intact(replica.path, replica.readers.keys, pause) else [_FAILS_VERIFY]
            )
        else:
            pairs = pages.find_damaged(replica.path, pause, _SUSPECTS)
            suspects = [f"page {number}: {problem}" for number, problem in pairs]
        if not suspects:
            return
        damage = suspects[0]
        # the write-ahead log may hold an intact version, or the page may only lack its checksum
        is_certain = pages.UNREADABLE in damage
        if (
            not is_certain
            and replica.peek(lambda reader: verify(reader, replica.path, {}, check_active)).ok
        ):
            return
        if replica is self._node.system:
            logger.error(
                "%s is damaged: %s: restart this node, which repairs it.", replica.path, damage
            )
        elif self._placement.replicas_of(replica.incarnation) == 1:
            logger.error("%s is damaged: %s: restore a backup.", replica.path, damage)
        else:
            replica.health.mark_replica_damaged(damage)

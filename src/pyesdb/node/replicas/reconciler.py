"""The thread that keeps this node's replicas in line with the catalog."""

from __future__ import annotations

import threading
import time
from typing import TYPE_CHECKING

from pyesdb.concurrency.signals import SyncWaiter
from pyesdb.model.errors import Corrupt, DatabaseClosed, PyesdbError, StoreNotFound, StoreRemoved
from pyesdb.node.catalog import catalog as c
from pyesdb.node.locking import locked
from pyesdb.node.recovery import reconcile
from pyesdb.node.replicas import copies
from pyesdb.node.replication import PlacementRules
from pyesdb.telemetry.clock import now_us
from pyesdb.telemetry.log import logger

if TYPE_CHECKING:
    from pyesdb.node.context import Context
    from pyesdb.store.runtime import StoreRuntime

_AGAIN_S = 5.0
"""The pause before a failed step is retried."""
_ABANDONED_S = 30.0
"""After this time another node finishes the creation of a store."""


class Reconciler:
    """A thread that creates, renews and deletes replicas whenever the catalog changes."""

    def __init__(self, node: Context) -> None:
        self._node = node
        self._known: dict[str, c.Record] = {}
        self._rules = PlacementRules()
        """The rules under which the known records were reconciled."""
        self._kept: dict[str, StoreRuntime] = {}
        """The stores that follow their logs. The node has only weak references to them."""
        self._waiter = SyncWaiter()
        self._stopped = False
        self._thread = threading.Thread(target=self._run, name="pyesdb-reconciler", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread after it has finished the current store."""
        self._stopped = True
        self._waiter.wake()
        self._thread.join(copies.STEP_S)

    def _run(self) -> None:
        head = self._node.system.changes.head
        while not self._stopped:
            head.add(self._waiter)
            try:
                self.reconcile_all()
            except DatabaseClosed:
                return
            except Exception as error:  # noqa: BLE001  (this thread must continue)
                logger.warning("the replicas could not be reconciled with the catalog: %r", error)
            self._waiter.wait(_AGAIN_S)
        head.discard(self._waiter)

    def check_again(self, store_id: str) -> None:
        """Recheck a store whose new replica this node may not need. Any thread may call this."""
        self._known.pop(store_id, None)
        self._waiter.wake()

    def reconcile_all(self) -> None:
        """Reconcile the replica of each store whose record has changed."""
        self._forget_moved()
        reconcile.sweep(self._node)
        for store_id, record in self._node.catalog.records().items():
            if self._stopped:
                return
            if self._known.get(store_id) is record or _is_being_made(record):
                continue
            try:
                self._reconcile(record)
            except (StoreNotFound, StoreRemoved):  # its record has changed meanwhile
                continue
            except DatabaseClosed:
                raise
            except Exception as error:  # noqa: BLE001  (the other stores must be reconciled)
                logger.warning(
                    "the replica of store %s could not be reconciled: %r", store_id, error
                )
                continue
            self._known[store_id] = record
        for store_id, runtime in list(self._kept.items()):
            if runtime.ended is not None:  # it was set aside
                self._known.pop(store_id, None)
            elif runtime.problem and not runtime.halted:  # its file could not be opened
                runtime.follow()
            record = self._known.get(store_id)
            if runtime.needs_copy and record and not self._stopped:
                try:
                    copies.renew(self._node, record, time.monotonic() + copies.STEP_S)
                    self._kept[store_id] = self._node.runtime(store_id, copies.STEP_S)
                except Exception as error:  # noqa: BLE001  (as above)
                    logger.warning("store %s cannot be copied yet: %r", store_id, error)
        self._release()

    def _forget_moved(self) -> None:
        """Mark the stores that new placement rules may move, so that they are reconciled again.

        Their records do not change when a template changes their number of replicas.
        """
        old, new = self._rules, self._node.catalog.placement()
        self._rules = new
        if (old.drained, old.zones) != (new.drained, new.zones):
            self._known.clear()
        elif changed := dict(old.replicas.items() ^ new.replicas.items()):
            for store_id, record in self._known.copy().items():
                if record.incarnation in changed:
                    self._known.pop(store_id, None)

    def _release(self) -> None:
        """Delete the replicas that this node should not keep, if the other nodes have them."""
        for store_id in list(self._kept):
            record = self._known.get(store_id)
            if record is None or self._stopped or self._keeps(record):
                continue
            try:
                if copies.release(self._node, record, time.monotonic() + copies.STEP_S):
                    del self._kept[store_id]
            except DatabaseClosed:
                raise
            except Exception as error:  # noqa: BLE001  (as above)
                logger.warning("store %s cannot leave this node yet: %r", store_id, error)

    def _keeps(self, record: c.Record) -> bool:
        replication = self._node.replication
        return replication is None or replication.keeps(record.incarnation)

    def _reconcile(self, record: c.Record) -> None:
        node = self._node
        if record.exists:
            settled = reconcile.matches(node, record)  # else it is in the trash here
            if settled and not self._keeps(record) and not copies.is_here(node, record):
                if node.layout.folder(record.store_id).exists():  # of a former store
                    deadline = time.monotonic() + copies.STEP_S
                    locked(node, record.store_id, deadline, lambda: copies.make_room(node, record))
                return
            try:
                found = node.runtime(record.store_id, copies.STEP_S)
            except PyesdbError as error:
                running = node.running(record.store_id)
                if not isinstance(error, Corrupt) and not (running and running.needs_copy):
                    raise
                copies.renew(node, record, time.monotonic() + copies.STEP_S)
                found = node.runtime(record.store_id, copies.STEP_S)
            self._kept[record.store_id] = found
            return
        self._kept.pop(record.store_id, None)
        reconcile.reconcile(node, record.store_id, time.monotonic() + copies.STEP_S)


def _is_being_made(record: c.Record) -> bool:
    """Whether another node, or this one, is creating a store now."""
    return record.last == c.CREATED and now_us() - record.created < _ABANDONED_S * 1e6

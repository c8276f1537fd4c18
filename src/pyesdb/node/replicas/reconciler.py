"""The thread that keeps this node's replicas in line with the catalog."""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from queue import SimpleQueue
from typing import TYPE_CHECKING

from pyesdb.concurrency.signals import SyncWaiter
from pyesdb.model.errors import Corrupt, DatabaseClosed, PyesdbError, StoreNotFound, StoreRemoved
from pyesdb.node.catalog import catalog as c
from pyesdb.node.locking import locked
from pyesdb.node.recovery import reconcile
from pyesdb.node.replicas import copies
from pyesdb.sqlite import replace_directory
from pyesdb.store import leftovers
from pyesdb.telemetry.clock import now_us
from pyesdb.telemetry.log import logger

if TYPE_CHECKING:
    from pyesdb.node.context import Context
    from pyesdb.store.runtime import StoreRuntime

_AGAIN_S = 5.0
"""The pause before a failed step is retried."""
_RUNNING_S = 1.0
"""The least time between two checks of all running stores."""
_ABANDONED_S = 30.0
"""After this time another node finishes the creation of a store."""


class Reconciler:
    """A thread that creates, renews and deletes replicas whenever the catalog changes.

    It visits a sleeping store once after the start, and then only if the store changes.
    """

    def __init__(self, node: Context) -> None:
        assert node.periods is not None
        self._node = node
        self._records = node.periods.records
        self._position = 0
        """The position in the catalog up to which changes were queued."""
        self._queued: OrderedDict[str, None] = OrderedDict()
        """The ids to reconcile. The last one is next, so that no new change waits for a backlog."""
        self._asked: SimpleQueue[str] = SimpleQueue()
        """The ids that other threads have added."""
        self._unfinished: set[str] = set()
        """The ids to try again later."""
        self._known: dict[str, c.Record] = {}
        """The records that are reconciled."""
        self._kept: dict[str, StoreRuntime] = {}
        """The stores that follow their logs. The node has only weak references to them."""
        self._checked = 0.0
        """When all running stores were last checked (monotonic seconds)."""
        self._waiter = SyncWaiter()
        self._stopped = False
        self._thread = threading.Thread(target=self._run, name="pyesdb-reconciler", daemon=True)
        self._records.listeners.append(self._logs_changed)
        node.on_missing_file = self._on_missing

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
            left_s = self._checked + min(_RUNNING_S, _AGAIN_S) - time.monotonic()
            try:
                self.reconcile_all(only_changed=left_s > 0)
            except DatabaseClosed:
                return
            except Exception as error:  # noqa: BLE001  (this thread must continue)
                logger.warning("the replicas could not be reconciled with the catalog: %r", error)
            self._waiter.wait(left_s if left_s > 0 else _AGAIN_S)
        head.discard(self._waiter)

    def check_again(self, store_id: str) -> None:
        """Reconcile a store although its record has not changed. Any thread may call this."""
        self._asked.put(store_id)
        self._waiter.wake()

    def _on_missing(self, record: c.Record) -> None:
        """Replace a replica whose file has disappeared. Any thread may call this.

        A failed attempt is left to its retry. Otherwise two nodes that lack the same store would
        trigger each other without a pause, because each attempt lists the other node's replicas.
        """
        if record.store_id in self._known and self._keeps(record):
            self.check_again(record.store_id)

    def _logs_changed(self, incarnations: set[int]) -> None:
        self._node.catalog.count()  # reads the ids of new stores
        for incarnation in incarnations:
            self.check_again(self._node.catalog.id_of(incarnation))

    def reconcile_all(self, *, only_changed: bool = False) -> None:
        """Reconcile the stores that have changed, retry failed steps, and check running stores."""
        if not only_changed:
            self._checked = time.monotonic()
            self._queued |= dict.fromkeys(self._unfinished)
            self._unfinished.clear()
            reconcile.sweep(self._node)
        while not self._stopped and (store_id := self._next()) is not None:
            self._visit(store_id)
        if not only_changed:
            self._check_running()
            self._release()

    def _next(self) -> str | None:
        """Remove the next id from the queue. A change during its visit queues it again."""
        is_first = not self._position
        changed, self._position = self._node.catalog.changed_after(self._position)
        if is_first:  # stores with streams come first, because they have entries to apply
            changed.sort(key=lambda record: bool(self._records.of(record.incarnation).periods))
        ids = [record.store_id for record in changed]
        while not self._asked.empty():
            ids.append(self._asked.get())
        for store_id in ids:
            self._queued[store_id] = None
            self._queued.move_to_end(store_id)
        return self._queued.popitem()[0] if self._queued else None

    def _visit(self, store_id: str) -> None:
        self._known.pop(store_id, None)
        self._unfinished.add(store_id)
        record = self._node.catalog.get(store_id)
        if record is not None and _is_being_made(record):
            return
        try:
            if record is not None:
                self._reconcile(record)
                self._known[store_id] = record
        except (StoreNotFound, StoreRemoved):  # its record has changed meanwhile
            return
        except DatabaseClosed:
            raise
        except Exception as error:  # noqa: BLE001  (the other stores must be reconciled)
            logger.warning("the replica of store %s could not be reconciled: %r", store_id, error)
            return
        self._unfinished.discard(store_id)

    def _check_running(self) -> None:
        """Replace the replicas that cannot go on, and let go of stores that have fallen asleep."""
        for store_id, runtime in list(self._kept.items()):
            if runtime.ended is not None:  # it was set aside
                del self._kept[store_id]
                self._unfinished.add(store_id)
            elif (record := self._known.get(store_id)) and self._rests(record):
                self._let_go(store_id)
        for runtime in self._node.runtimes():
            store_id = runtime.store_id
            if runtime.ended is None and runtime.problem and not runtime.halted:
                runtime.follow()  # its file could not be opened
            record = self._known.get(store_id)
            if record and runtime.problem and self._has_lost_file(record):
                self._on_missing(record)
            elif runtime.needs_copy and record and record.ready and not self._stopped:
                try:
                    copies.renew(self._node, record, time.monotonic() + copies.STEP_S)
                    self._kept[store_id] = self._node.runtime(store_id, copies.STEP_S)
                except Exception as error:  # noqa: BLE001  (as above)
                    logger.warning("store %s cannot be copied yet: %r", store_id, error)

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

    def _rests(self, record: c.Record) -> bool:
        """Whether a store sleeps, and this node has all of it and is to keep it.

        A replica with scavenged data keeps its runtime until `scavenging.clean_copies` rewrites it.
        """
        last = self._records.of(record.incarnation).last
        if last is None or not self._keeps(record):
            return False
        running = self._node.running(record.store_id)
        if running is None:
            found = copies.resting_state(self._node, record)
            return found is not None and found.entry >= last and found.is_clean
        is_whole = running.incarnation == record.incarnation and not running.halted
        if not is_whole or running.applier.newest < last:
            return False
        return running.applier.cleaned == leftovers.cleaned_here(running.path)

    def _let_go(self, store_id: str) -> None:
        """Close the files of a sleeping store. Its runtime ends with its last handle."""
        runtime = self._kept.pop(store_id, None)
        if runtime and self._node.opened.close(runtime, was_used=runtime.was_used):
            copies.remember_state(self._node, runtime)

    def _has_lost_file(self, record: c.Record) -> bool:
        """Whether the file of a store has disappeared while the store has a runtime."""
        running = self._node.running(record.store_id)
        if running is None or running.incarnation != record.incarnation or not record.ready:
            return False
        return not running.path.exists() and not replace_directory.wait(running.path)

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
            if settled and self._has_lost_file(record):
                copies.renew(node, record, time.monotonic() + copies.STEP_S)
            if settled and not record.recovered:  # a recovered store may still be sealed
                is_new = copies.is_empty(node, record) and not copies.is_here(node, record)
                if is_new:
                    copies.make_copy(node, record, time.monotonic() + copies.STEP_S)
                if (is_new and copies.is_empty(node, record)) or self._rests(record):
                    self._let_go(record.store_id)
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
        node.file_states.forget(record.incarnation)
        reconcile.reconcile(node, record.store_id, time.monotonic() + copies.STEP_S)


def _is_being_made(record: c.Record) -> bool:
    """Whether another node, or this one, is creating a store now."""
    return record.last == c.CREATED and now_us() - record.created < _ABANDONED_S * 1e6

"""Saves the periods of this node's stuck replicas, and applies or deletes them later."""

import time

from pyesdb.engine.log.sharing import is_shared
from pyesdb.engine.node.catalog.catalog import Record
from pyesdb.engine.node.cluster.saved_periods import SavedPeriod
from pyesdb.engine.node.context import Context
from pyesdb.engine.node.locking import run_locked
from pyesdb.engine.node.reconcile import trash_folder
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.engine.node.replicas.abandoned_streams import has_replica
from pyesdb.engine.sqlite.errors import MovedError
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.model.calls.administration import ListCopies, SavePeriod
from pyesdb.model.errors import Corrupt, StoreStarting, Unavailable
from pyesdb.runtime.telemetry.log import cluster_logger as logger


def save_period(node: Context, request: SavePeriod) -> None:
    """Durably save a period that has ended in a shared stream. Raises PyesdbError."""
    assert node.periods is not None
    assert node.replication is not None
    records, incarnation = node.periods.records, request.incarnation
    ends = records.of(incarnation).get_period_ends()
    period = next((period for period in ends if period.after == request.after), None)
    if period is None or not is_shared(period.stream):
        raise Unavailable("The catalog of this node has no such period in a shared stream.")
    saved = SavedPeriod(incarnation, period.after, ends[period])
    if saved in node.saved_periods.of(incarnation):
        return
    batches = node.replication.read_period(incarnation, period)[: saved.last - saved.after]
    if saved.after + len(batches) < saved.last:
        raise Unavailable("This node has not read all entries of the period yet.")

    def is_needed() -> bool:
        return period in records.of(incarnation).periods and not node.catalog.is_erased(incarnation)

    node.saved_periods.add(saved, batches, is_needed)
    logger.warning(
        "The replica of store %s applies no entries, so its entries up to %d are saved for it.",
        node.catalog.id_of(incarnation),
        saved.last,
    )


def apply_saved(node: Context, record: Record) -> bool:
    """Apply the saved periods to a replica that has no runtime, or is in the trash.

    Returns whether any entries were applied.
    """
    if not node.saved_periods.of(record.incarnation):
        return False
    folder = node.layout.folder(record.store_id) if record.exists else trash_folder(node, record)
    path, keys = folder / "store.db", node.replica_keys.of(record)

    def apply() -> bool:
        if (record.exists and node.running(record.store_id) is not None) or not path.exists():
            return False
        keys()
        applier = Applier(path, "os", record.incarnation, keys=keys, database=node.database)
        applier.journals = node.catalog.shipping.journals
        try:
            return node.saved_periods.apply(record.incarnation, applier, path, keys.codec)
        except Corrupt:  # the runtime reports the damage
            return False
        except MovedError:
            raise StoreStarting(f"Store {record.store_id!r} is being moved: try again.") from None

    return run_locked(node, record.store_id, time.monotonic() + replica_files.STEP_S, apply)


def delete_unneeded(node: Context) -> None:
    """Delete the saved periods that this node's replicas no longer need. Raises PyesdbError."""
    assert node.replication is not None
    for incarnation in node.saved_periods.incarnations():
        store_id = node.catalog.id_of(incarnation)
        if node.catalog.is_erased(incarnation) or _has_left(node, store_id, incarnation):
            node.saved_periods.delete(incarnation)
        elif store_id:
            request = ListCopies(durable=True, removed=True, store_ids=(store_id,))
            for replica in replica_files.list_replicas(node, request):
                if replica.incarnation == incarnation and not replica.problem:
                    node.saved_periods.delete(incarnation, replica.entry)


def _has_left(node: Context, store_id: str, incarnation: int) -> bool:
    """Whether a store has moved to other nodes, and this node has no replica of it."""
    assert node.replication is not None
    record = node.catalog.get(store_id)
    if record is None or record.incarnation != incarnation or node.replication.keeps(incarnation):
        return False
    return not has_replica(node, record)

"""First steps of an open for writing: finish or delete what a crash has left incomplete.

Invariant: the failure of one store does not prevent the database from opening.
"""

import time

from pyesdb.engine.node import reconcile, staging, trash
from pyesdb.engine.node.context import Context
from pyesdb.engine.sqlite import replace_directory
from pyesdb.model.errors import PyesdbError
from pyesdb.runtime.telemetry.log import store_logger as logger


def reconcile_stores(node: Context) -> None:
    """Reconcile every store id, and delete drafts that are no longer needed."""
    if not node.replication:  # else the reconciler does it: it may have to wait for the other nodes
        reconcile.sweep_trash(node)
    trash.erase_expired(node)
    for store_id in _unreconciled_ids(node):
        try:
            reconcile.reconcile(node, store_id, time.monotonic() + 1.0)
        except PyesdbError as error:  # only this store; the next open or call tries again
            logger.warning("Store %s could not be reconciled yet: %s", store_id, error)
    staging.delete_orphans(node)
    staging.delete_empty_stores(node)


def _unreconciled_ids(node: Context) -> list[str]:
    """Store ids whose directories do not match the catalog."""
    moving = replace_directory.unfinished_ids(node.layout.base)
    records = node.catalog.records().items()
    return [id_ for id_, record in records if id_ in moving or not reconcile.matches(node, record)]

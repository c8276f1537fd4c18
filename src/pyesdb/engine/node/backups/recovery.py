"""Recovers a store from the trash, without what its relatives have erased since.

A removed store's file belongs to a log and to a backup, so it cannot change in place. If it lacks
records, or must lose its schedules under another id, it is restored like a backup, as a new
incarnation, and leaves the trash.
"""

from contextlib import suppress
from pathlib import Path

from pyesdb.engine.node import reconcile, staging, trash
from pyesdb.engine.node.backups import later_erasures
from pyesdb.engine.node.backups.backup import find_in_trash, write_trash_backup
from pyesdb.engine.node.backups.restore import restore_backup
from pyesdb.engine.node.catalog import first_event
from pyesdb.engine.node.catalog.catalog import Record
from pyesdb.engine.node.lifecycle import stores
from pyesdb.engine.node.lifecycle.handlers import Handler, RequestContext
from pyesdb.engine.node.node import Node
from pyesdb.engine.store.offline import commit, draft_erasure, draft_schedules
from pyesdb.engine.store.reading.answers import has_subscriptions
from pyesdb.model.calls.administration import RecoverStore, RestoreBackup
from pyesdb.model.errors import Corrupt, PyesdbError, Unavailable


def recover_store(context: RequestContext, request: RecoverStore) -> str:
    """Recover the newest removed store of an id, and return its new id."""
    node = context.node
    target = request.as_ or request.store_id
    record = trash.find_trashed(node, request.store_id)
    if record is None:
        return stores.recover_store(context, request)
    frozen = record.frozen or (target != record.store_id and _may_have_subscriptions(node, record))
    if _lacks_records(node, record, request):
        return _restore(context, request, record, frozen=frozen)
    if target != record.store_id and _has_schedules(node, record):
        with suppress(Corrupt):  # a damaged store returns with its pending ticks
            return _restore(context, request, record, frozen=frozen)
    return stores.recover_store(context, request, frozen=frozen)


def _restore(
    context: RequestContext, request: RecoverStore, record: Record, *, frozen: bool
) -> str:
    node = context.node
    target = request.as_ or request.store_id
    stores.check_own_past(context, record.store_id, record.histories[-1].key)
    if not stores.is_id_free(node, target, context.default):
        raise stores.target_taken_error(target, context.default)
    with staging.new_draft(node, record.store_id) as draft:
        _write_backup(node, record, draft.file)
        restore = RestoreBackup(draft.file, target, frozen, undo_erasures=request.undo_erasures)
        restore_backup(context, restore)
    with first_event.suspend_request():
        trash.erase_from_trash(node, record.store_id, record.incarnation, keep_backups=True)
    return target


def _may_have_subscriptions(node: Node, record: Record) -> bool:
    """Under another id such a store is a copy, so workers would repeat its tenant's effects."""
    stores.finish_removal(node, node.catalog.get(record.store_id))
    try:
        return later_erasures.read_removed(node, record, has_subscriptions)
    except PyesdbError, OSError:  # a damaged store must still be recoverable
        return True


def _has_schedules(node: Node, record: Record) -> bool:
    try:
        return bool(later_erasures.read_removed(node, record, draft_schedules.list_schedules))
    except PyesdbError, OSError:
        return False


def _lacks_records(node: Node, record: Record, request: RecoverStore) -> bool:
    target = request.as_ or record.store_id
    later = later_erasures.collect(
        node, record.histories, [record.store_id], target, skip=record.incarnation
    )
    if not (later.known or later.needed):
        return False
    try:
        own = later_erasures.read_store(node, record)
    except PyesdbError:
        if request.undo_erasures is True:  # a damaged store can only return as it is
            return False
        raise
    is_behind = draft_erasure.find_missing(own, later) or draft_erasure.find_unfinished(own, later)
    return bool(is_behind) or later.needed > own.known


def _write_backup(node: Node, record: Record, file: Path) -> None:
    """In a cluster, another node's replica may have more entries."""
    if node.replication is not None:
        path = reconcile.trash_folder(node, record) / "store.db"
        if not path.exists():
            node.replication.fetch_removed(record.store_id, record.incarnation, 0, file)
            return
        entry = commit.last_entry(path, node.keys.of(record.store_id))
        with suppress(Unavailable):
            node.replication.fetch_removed(record.store_id, record.incarnation, entry + 1, file)
            return
    write_trash_backup(node, *find_in_trash(node, record.store_id, record.incarnation), file, None)


HANDLERS = (
    Handler(RecoverStore, recover_store, lambda _, request, __: request.as_ or request.store_id),
)

"""Answers `AbandonStream`, which precedes the end of a period whose stream has vanished."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from pyesdb.model.administration import AbandonStream, ListCopies
from pyesdb.model.errors import RequestError, Unavailable
from pyesdb.model.names import check_store_id
from pyesdb.model.results import CopyState
from pyesdb.node.periods.periods import log_of
from pyesdb.node.recovery.reconcile import trash_folder
from pyesdb.node.replicas.copies import (
    is_here,
    is_under_former_id,
    list_copies,
    resting_state,
    running_state,
)

if TYPE_CHECKING:
    from pyesdb.node.catalog.catalog import Record
    from pyesdb.node.context import Context


def abandon_stream(node: Context, request: AbandonStream) -> CopyState | None:
    """Apply no further entry of a stream, and return the synced replica; None if there is none.

    If the file cannot be read, as on a full disk, the state has no chain, and the last entry that
    the file may have. Raises Unavailable if that entry is not known.
    """
    assert node.periods is not None
    check_store_id(request.store_id)
    if not request.stream:  # it would stand for the first periods of all stores
        raise RequestError("only a stream with a name can be abandoned")
    node.periods.records.abandoned.add(request.stream)
    catalog = node.catalog
    store_id = catalog.id_of(request.incarnation) or request.store_id  # it may have been recovered
    for record in catalog.get(store_id), *catalog.trash(store_id):
        if record is not None and record.incarnation == request.incarnation:
            return _last_state(node, record)
    raise Unavailable(f"the catalog of this node does not have store {store_id!r} yet")


def _last_state(node: Context, record: Record) -> CopyState | None:
    wanted = ListCopies(durable=True, marks=True, removed=True, store_ids=(record.store_id,))
    runtime, last = node.running(record.store_id), None
    if runtime is not None and runtime.incarnation == record.incarnation:
        last = log_of(runtime).last_offered()
        found = running_state(node, runtime, wanted)
    elif is_here(node, record):
        found = resting_state(node, record, durable=True)
    else:
        in_trash = list_copies(node, wanted)
        found = next((one for one in in_trash if one.incarnation == record.incarnation), None)
        if found is None and not _is_anywhere(node, record):
            return None
    if found is not None and found.chain:
        return found
    if last is None and (cached := resting_state(node, record)):
        last = cached.entry
    if last is None:
        raise Unavailable(f"the copy of store {record.store_id!r} cannot be read, or is moving")
    return CopyState(record.store_id, record.incarnation, last, "", "it cannot be read")


def _is_anywhere(node: Context, record: Record) -> bool:
    """Whether this node has a replica, also one that a recovery has not moved into place yet.

    The places are checked in the order in which another thread may move the replica meanwhile.
    """
    if is_under_former_id(node, record) or trash_folder(node, record).exists():
        return True
    newest_id = node.catalog.id_of(record.incarnation)  # another recovery may have changed it
    return is_here(node, replace(record, store_id=newest_id))

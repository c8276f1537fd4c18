"""Handles requests to abandon a vanished NATS stream, so that its periods can be ended."""

import time
from contextlib import suppress

from msgspec.structs import replace

from pyesdb.engine.log.sharing import is_shared
from pyesdb.engine.node.catalog.catalog import Record
from pyesdb.engine.node.cluster.periods import log_of
from pyesdb.engine.node.context import Context
from pyesdb.engine.node.reconcile import trash_folder
from pyesdb.engine.node.replicas.files import (
    is_here,
    is_under_old_id,
    list_replicas,
    read_idle_state,
    read_live_state,
)
from pyesdb.model.calls.administration import AbandonSharedStream, AbandonStream, ListCopies
from pyesdb.model.errors import PyesdbError, RequestError, Unavailable
from pyesdb.model.names import check_store_id
from pyesdb.model.results import CopyState

ANSWER_US = 10_000_000
"""An answer expires after this time, because a restarted node forgets abandoned streams."""
_SYNCING_S = 2.0
"""The time limit for syncing files in one request, so that the answer does not expire."""
_DELIVERY_S = 0.02
"""How long to wait for a replica that is applying entries. Its file may be blocked."""


def abandon_stream(node: Context, request: AbandonStream) -> CopyState | None:
    """Stop applying a NATS stream. Sync the replica, if there is one, and return its state.

    If the file is unreadable, as on a full disk, the state has no chain, and its entry is an upper
    bound. Raises Unavailable if no upper bound is known.
    """
    assert node.periods is not None
    check_store_id(request.store_id)
    if not request.stream:  # an empty name would match the first periods of all stores
        raise RequestError("Only a stream with a name can be abandoned.")
    node.periods.records.abandoned.add(request.stream)
    # the store may have been recovered under another id
    store_id = node.catalog.id_of(request.incarnation) or request.store_id
    return _state_of(node, store_id, request.incarnation)


def abandon_shared_stream(
    node: Context, request: AbandonSharedStream
) -> dict[int, CopyState | None]:
    """Abandon a shared NATS stream. Return the replica states known so far, by incarnation."""
    assert node.periods is not None
    if not is_shared(request.stream):
        raise RequestError(f"{request.stream!r:.80} is not the name of a shared stream.")
    node.periods.records.abandoned.add(request.stream)
    replicas: dict[int, CopyState | None] = {}
    deadline = time.monotonic() + _SYNCING_S
    for incarnation in request.incarnations:
        with suppress(PyesdbError):
            replicas[incarnation] = _state_of(node, node.catalog.id_of(incarnation), incarnation)
        if time.monotonic() >= deadline:
            break
    return replicas


def _state_of(node: Context, store_id: str, incarnation: int) -> CopyState | None:
    for record in node.catalog.get(store_id), *node.catalog.trash(store_id):
        if record is not None and record.incarnation == incarnation:
            return _read_synced_state(node, record)
    raise Unavailable(f"The catalog of this node does not have store {store_id!r} yet.")


def _read_synced_state(node: Context, record: Record) -> CopyState | None:
    request = ListCopies(durable=True, marks=True, removed=True, store_ids=(record.store_id,))
    runtime, last = node.running(record.store_id), None
    if runtime is not None and runtime.incarnation == record.incarnation:
        is_idle = log_of(runtime).wait_for_delivery(_DELIVERY_S)
        last = log_of(runtime).get_last_offered()
        state = read_live_state(node, runtime, request) if is_idle else None
    elif is_here(node, record):
        state = read_idle_state(node, record, durable=True)
    else:
        in_trash = list_replicas(node, request)
        state = next(
            (replica for replica in in_trash if replica.incarnation == record.incarnation), None
        )
        if state is None and not has_replica(node, record):
            return None
    if state is not None and state.chain:
        return state
    if last is None and (cached := read_idle_state(node, record)):
        last = cached.received
    if last is None:
        raise Unavailable(f"The replica of store {record.store_id!r} cannot be read, or is moving.")
    return CopyState(record.store_id, record.incarnation, last, "", "it cannot be read")


def has_replica(node: Context, record: Record) -> bool:
    """Whether this node has a replica, including one that a recovery has not moved into place.

    The paths are checked in the order in which another thread may move the replica meanwhile.
    """
    if is_under_old_id(node, record) or trash_folder(node, record).exists():
        return True
    newest_id = node.catalog.id_of(record.incarnation)  # another recovery may have changed it
    return is_here(node, replace(record, store_id=newest_id))

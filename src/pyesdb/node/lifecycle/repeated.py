"""Completes a request that another node or an earlier process has recorded in the catalog."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from pyesdb.model import administration as a
from pyesdb.model.errors import StoreNotFound, StoreRemoved
from pyesdb.node.catalog.catalog import CREATE_FAILED, CREATED, ERASED, REMOVED
from pyesdb.node.lifecycle.settings import apply_to_store
from pyesdb.node.recovery import purging
from pyesdb.node.recovery.reconcile import reconcile
from pyesdb.node.replicas import copies
from pyesdb.node.replicas.waiting import wait_for_copies

if TYPE_CHECKING:
    from pyesdb.node.node import Node

FINISH_S = 15.0
"""How long each step may wait."""


class RequestEvent(NamedTuple):
    """The last event of a request in the catalog. Its position is 0 if there is none."""

    position: int = 0
    type: str = ""
    store_id: str = ""
    refusal: str = ""
    """The code of the error, if the event only records that the request was refused."""


def finish_request(node: Node, request: a.Request[Any], event: RequestEvent) -> bool:
    """Do what must follow the last event of a request. Returns False if the request has failed."""
    if node.replication is not None:
        _reach_log(node, request, event)
    if event.type not in (CREATED, REMOVED, ERASED):
        return event.type != CREATE_FAILED
    reconcile(node, event.store_id, time.monotonic() + FINISH_S)
    if isinstance(request, a.RemoveStore) and request.purge:
        _finish_purge(node, event)
    elif isinstance(request, a.EraseFromTrash):
        purging.erase_from_trash(node, event.store_id, request.incarnation, event.position)
    if event.type == CREATED:
        wait_for_copies(node, event.store_id, event.position)
    record = node.catalog.get(event.store_id)
    return record is None or (record.incarnation, record.last) != (event.position, CREATE_FAILED)


def _finish_purge(node: Node, event: RequestEvent) -> None:
    """If the id is used again, keep its set-aside directories: they may be the new store's."""
    record = node.catalog.get(event.store_id)
    if record is not None and record.incarnation > event.position:
        purging.erase_from_trash(node, event.store_id, None, event.position)
    else:
        purging.purge(node, event.store_id, event.position)


def _reach_log(node: Node, request: a.Request[Any], event: RequestEvent) -> None:
    """Put a change of a store into its own log, because the catalogs of other nodes may be late.

    Only a node with a copy can do that; others raise StoreElsewhere. `reconcile` adds a seal.
    """
    record = node.catalog.get(event.store_id)
    if record is None or record.incarnation > event.position:  # the id is used again
        return
    if record.in_trash and record.removal == event.position:
        copies.check_here(node, record)
    elif record.ready and isinstance(request, (a.UpdateStore, a.SetFrozen)):
        copies.check_here(node, record)
        with suppress(StoreNotFound, StoreRemoved):  # it was removed meanwhile
            apply_to_store(node, event.store_id)

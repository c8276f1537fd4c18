"""Completes a request that another node or an earlier process has recorded in the catalog."""

from __future__ import annotations

import time
from typing import NamedTuple

from pyesdb.engine.node.catalog.catalog import CREATE_FAILED, CREATED, ERASED, REMOVED
from pyesdb.engine.node.node import Node
from pyesdb.engine.node.reconcile import reconcile
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.engine.node.replicas.waiting import wait_for_copies

FINISH_S = 15.0
"""How long each step may wait."""


class RequestEvent(NamedTuple):
    """The last event of a request in the catalog. Its position is 0 if there is none."""

    position: int = 0
    type: str = ""
    store_id: str = ""
    refusal: str = ""
    """The code of the error, if the event only records that the request was refused."""


def finish_request(node: Node, event: RequestEvent) -> bool:
    """Complete the steps after a request's last event. Returns False if the request failed."""
    record = node.catalog.get(event.store_id) if node.replication else None
    if record and record.in_trash and record.removal == event.position:
        # Only a node with a replica can seal the store's log.
        replica_files.check_here(node, record)
    if event.type not in (CREATED, REMOVED, ERASED):
        return event.type != CREATE_FAILED
    reconcile(node, event.store_id, time.monotonic() + FINISH_S)
    if event.type == CREATED:
        wait_for_copies(node, event.store_id, event.position)
    record = node.catalog.get(event.store_id)
    return record is None or (record.incarnation, record.last) != (event.position, CREATE_FAILED)

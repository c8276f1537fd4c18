"""Waits until a store's replicas have the store's content, on other nodes or on this node."""

from __future__ import annotations

import time
from contextlib import suppress

from pyesdb.engine.node.catalog import catalog as c
from pyesdb.engine.node.context import Context
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.model.errors import StoreNotFound, StoreRemoved, Unavailable

_CATCH_UP_S = 15.0
_COPIES_S = 600.0
_ROUND_S = 60.0
"""How long to wait for other nodes before the store's existence and placement are rechecked."""
_POLL_S = 0.05


def wait_for_copies(node: Context, store_id: str, incarnation: int) -> None:
    """If a store was created from a draft, wait until a majority of its nodes has a replica.

    The log lacks that content, so until then the loss of one node would lose the content. The wait
    ends if the store is removed. Raises Unavailable.
    """
    deadline = time.monotonic() + _COPIES_S
    while node.replication is not None:
        record = node.catalog.get(store_id)
        if record is None or record.incarnation != incarnation:
            return
        if not record.exists or not record.draft:
            return
        if not node.replication.keeps(incarnation) or replica_files.is_here(node, record):
            with suppress(Unavailable):
                node.replication.wait_for_copies(store_id, incarnation, _ROUND_S)
                return
        if time.monotonic() >= deadline:
            raise Unavailable(
                f"Store {store_id!r} exists, but too few nodes have a copy of it yet. The other "
                "nodes create their copies when they are running. Check `pyesdb cluster status`."
            )
        time.sleep(_POLL_S)


def catch_up(node: Context, record: c.Record) -> None:
    """Apply all of a store's entries locally, so that its content shows whether it is in use."""
    if not replica_files.is_here(node, record):
        replica_files.create_replica(node, record, time.monotonic() + _COPIES_S)
    with suppress(StoreNotFound, StoreRemoved):  # the store was replaced meanwhile
        node.runtime(record.store_id).catch_up(_CATCH_UP_S)

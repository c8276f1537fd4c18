"""Erasing stores in the trash, on request or when they expire.

Stores are identified by incarnation, because the trash may hold several with the same id.

Invariant: a store that is recovered meanwhile is not erased. Recovery and erasure both append to
the store's catalog stream with an expected version, so only one succeeds.
"""

import os
import time

from msgspec.structs import replace

from pyesdb.engine.node import erased_texts, full_disk, reconcile, staging
from pyesdb.engine.node.catalog import catalog as c
from pyesdb.engine.node.catalog import first_event
from pyesdb.engine.node.context import Context
from pyesdb.engine.sqlite.errors import typed_errors
from pyesdb.model.errors import PyesdbError, WrongExpectedVersion
from pyesdb.model.limits import POSITION_MAX
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import logger

_TIMEOUT_S = 15.0
_PERIODIC_TIMEOUT_S = 1.0
"""How long a periodic task waits for a store's lock; the next open deletes what is left."""


def find_trashed(node: Context, store_id: str, incarnation: int | None = None) -> c.Record | None:
    """Find a store in the trash by id: the given incarnation, or else the last one removed."""
    records = node.catalog.trash(store_id)
    if incarnation is not None:
        records = [record for record in records if record.incarnation == incarnation]
    return records[-1] if records else None


def purge(node: Context, store_id: str, up_to: int = POSITION_MAX) -> bool:
    """Erase all trashed incarnations of a store id, and return whether anything was there.

    Stores that were removed after the position `up_to` of the catalog stay. Drafts of ended
    processes are deleted too, because they may be copies of this store.
    """
    records = [record for record in node.catalog.trash(store_id) if record.removal <= up_to]
    for record in records:
        _erase(node, record, None, _TIMEOUT_S)
    _delete_set_aside(node, store_id)
    staging.delete_orphans(node)
    erased_texts.redact(node)
    return bool(records)


def erase_from_trash(
    node: Context, store_id: str, incarnation: int | None, up_to: int = POSITION_MAX
) -> bool:
    """Erase the removed stores of an id, or one incarnation. Return False if none was erased.

    Unlike `purge`, this keeps the directories that were set aside under this id, because they may
    be copies of a live store. `delete_orphans` deletes those that belong to an erased store.
    """
    erased = [
        _erase(node, record, None, _TIMEOUT_S)
        for record in node.catalog.trash(store_id)
        if incarnation in (None, record.incarnation) and record.removal <= up_to
    ]
    reconcile.sweep_trash(
        node
    )  # an interrupted attempt may have recorded an erasure, and left the files
    staging.delete_orphans(node)
    erased_texts.redact(node)
    return any(erased)


def _delete_set_aside(node: Context, store_id: str) -> None:
    """Delete directories of this id that were set aside because the catalog did not know them."""
    with typed_errors(node.layout.trash):
        for name in os.listdir(node.layout.trash):
            match = reconcile.ASIDE.fullmatch(name)
            if match is not None and match[1] == store_id:
                reconcile.delete_folder(node.layout, node.layout.trash / name)


def erase_expired(node: Context) -> None:
    """Erase the expired stores in the trash, unless they are recovered first."""
    now = now_us()
    with full_disk.using_reserve(node.layout), first_event.outside_request():
        for record in node.catalog.trash():
            try:
                _erase(node, record, now, _PERIODIC_TIMEOUT_S)
            except PyesdbError as error:  # only this store; the next run tries again
                logger.warning("Store %s stays in the trash: %s", record.store_id, error)
        erased_texts.redact(node)


def _erase(node: Context, record: c.Record, now: int | None, timeout_s: float) -> bool:
    """Erase an incarnation, if expired at `now` (us) when given; return whether this call did."""
    current: c.Record | None = record
    while current is not None and (now is None or current.trash_until <= now):
        try:
            reconcile.erase(node, replace(current, purge=now is None), time.monotonic() + timeout_s)
        except WrongExpectedVersion:  # the id's stream changed: read the catalog again
            current = find_trashed(node, record.store_id, record.incarnation)
        else:
            return True
    return False

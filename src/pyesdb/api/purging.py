"""Waits until the nodes and the bucket have confirmed the erasure of a store, for all interfaces.

The waits are separate requests, so that a repeated or resent erasure waits again.
"""

from collections.abc import Callable
from contextlib import suppress

from pyesdb.api.backend import AsyncDatabaseBackend, DatabaseBackend
from pyesdb.model.calls import administration as a
from pyesdb.model.errors import AccessDenied, ErasureUnconfirmed, StoreNotFound, Unavailable
from pyesdb.runtime.concurrency.blocking import result_of

Backend = DatabaseBackend | AsyncDatabaseBackend


async def purge(backend: Backend, request: a.PurgeStore, send: Callable[[], object]) -> None:
    """Purge a store, and wait until it and its purged copies are gone."""
    await result_of(send())
    store_ids = [request.store_id]
    if request.with_copies:
        targets = await result_of(backend.administer(a.PlanPurge(request.store_id)))
        store_ids += [target.store_id for target in targets if target.store_id]
    for store_id in dict.fromkeys(store_ids):
        await _confirm(backend, request, store_id, "is removed permanently")


async def erase_from_trash(
    backend: Backend, request: a.EraseFromTrash, send: Callable[[], object]
) -> None:
    """Erase removed stores, and wait until they are gone."""
    try:
        await result_of(send())
    except StoreNotFound:  # this may be the repetition of an unconfirmed erasure
        await _confirm(backend, request, request.store_id, "is not in the trash")
        raise
    await _confirm(backend, request, request.store_id, "has left the trash")


async def _confirm(backend: Backend, request: object, store_id: str, state: str) -> None:
    """Raise ErasureUnconfirmed if a node or a bucket may still have erased stores of an id."""
    kept_by_cluster = not await _is_confirmed(backend, a.FinishErasure(store_id))
    kept_by_backup = False
    if not isinstance(request, a.ExpireFromTrash):
        kept_by_backup = not await _is_confirmed(backend, a.FinishBackupErasure(store_id))
    reasons: list[str] = []
    if kept_by_cluster:
        reasons.append(
            "A node has not confirmed that. Backups, copies and restores must have ended. In a "
            "cluster, all members must run, and no other node."
        )
    if kept_by_backup:
        reasons.append("A bucket may still have the data.")
        reasons += await explain_bucket(backend, store_id)
    if reasons:
        call = "purge" if isinstance(request, a.PurgeStore) else "erasure"
        raise ErasureUnconfirmed(
            f"Store {store_id!r} {state}, but may not be erased everywhere. "
            f"{' '.join(reasons)} Repeat the {call} to finish it.",
            kept_by_cluster=kept_by_cluster,
            kept_by_backup=kept_by_backup,
        )


async def _is_confirmed(backend: Backend, request: a.Request[bool]) -> bool:
    with suppress(Unavailable):  # this error would claim that nothing was changed
        return await result_of(backend.administer(request))
    return False


async def explain_bucket(backend: Backend, store_id: str) -> list[str]:
    """Say why a bucket has not confirmed an erasure, and what to do."""
    try:
        obstacles = await result_of(backend.administer(a.ExplainBackupErasure(store_id)))
    except AccessDenied, Unavailable:
        return ["An administrator can see why with the same call."]
    return obstacles or ["The shipper has not erased it yet. See `pyesdb backup status`."]

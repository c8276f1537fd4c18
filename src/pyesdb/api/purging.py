"""Waits until the nodes and the bucket have confirmed a purge, for all interfaces.

The waits are separate requests, so that a repeated or resent purge waits again.
"""

from contextlib import suppress

from pyesdb.api.backend import AsyncDatabaseBackend, DatabaseBackend
from pyesdb.model.calls import administration as a
from pyesdb.model.errors import AccessDenied, ErasureUnconfirmed, Unavailable
from pyesdb.runtime.concurrency.blocking import result_of

Backend = DatabaseBackend | AsyncDatabaseBackend


async def confirm_purge(backend: Backend, request: a.PurgeStore) -> None:
    """Wait until a purged store and its purged copies are gone. Raises ErasureUnconfirmed."""
    store_ids = [request.store_id]
    if request.with_copies:
        targets = await result_of(backend.administer(a.PlanPurge(request.store_id)))
        store_ids += [target.store_id for target in targets if target.store_id]
    for store_id in dict.fromkeys(store_ids):
        await _confirm(backend, store_id)


async def _confirm(backend: Backend, store_id: str) -> None:
    kept_by_cluster = not await _is_confirmed(backend, a.FinishErasure(store_id))
    kept_by_backup = not await _is_confirmed(backend, a.FinishBackupErasure(store_id))
    reasons: list[str] = []
    if kept_by_cluster:
        reasons.append(
            "A node has not confirmed that. Backups, copies and restores must have ended. In a "
            "cluster, all members must run, and no other node."
        )
    if kept_by_backup:
        reasons += await _explain_bucket(backend, store_id)
    if reasons:
        raise ErasureUnconfirmed(
            f"Store {store_id!r} is removed permanently, but may not be erased everywhere. "
            f"{' '.join(reasons)} Repeat the purge to finish it.",
            kept_by_cluster=kept_by_cluster,
            kept_by_backup=kept_by_backup,
        )


async def _is_confirmed(backend: Backend, request: a.Request[bool]) -> bool:
    with suppress(Unavailable):  # this error would claim that nothing was changed
        return await result_of(backend.administer(request))
    return False


async def _explain_bucket(backend: Backend, store_id: str) -> list[str]:
    try:
        obstacles = await result_of(backend.administer(a.ExplainBackupErasure(store_id)))
    except AccessDenied, Unavailable:
        obstacles = ["An administrator's purge shows why."]
    return ["A bucket may still have the data.", *obstacles]

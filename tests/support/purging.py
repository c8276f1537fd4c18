"""Purges and erasures that do not wait for every confirmation."""

from typing import Any

import pytest

import pyesdb
from pyesdb.api import purging
from pyesdb.api.sync.database import backend_of
from pyesdb.model.calls import administration as a


def confirm_for_simulated_nodes(patch: pytest.MonkeyPatch) -> None:
    """Let purges return on a simulated log, which nothing erases."""
    is_confirmed = purging._is_confirmed

    async def confirm(backend: purging.Backend, request: a.Request[bool]) -> bool:
        return isinstance(request, a.FinishErasure) or await is_confirmed(backend, request)

    patch.setattr(purging, "_is_confirmed", confirm)


def begin_purge(db: pyesdb.Database, store_id: str, *, missing_ok: bool = False) -> None:
    """Record a purge that keeps all copies, and erase the answering node's files."""
    backend_of(db).administer(a.PurgeStore(store_id, missing_ok, purge=True, with_copies=False))


def begin_erasure(db: pyesdb.Database, store_id: str, incarnation: int | None = None) -> None:
    """Record an erasure from the trash, and erase the answering node's files."""
    backend_of(db).administer(a.EraseFromTrash(store_id, incarnation))


def erase_person(store: Any, person: str, **options: Any) -> None:
    """Erase a person, also on a simulated log. Only real nodes erase their logs."""
    try:
        store.erase_person(person, reason="t 7", **options)
    except pyesdb.Unavailable as error:
        if "A node has not confirmed" not in str(error):
            raise

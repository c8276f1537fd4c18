"""Purges that do not wait for every confirmation."""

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

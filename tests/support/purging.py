"""A purge that waits for no confirmation, for tests of the nodes and buckets that owe one."""

import pyesdb
from pyesdb.api.sync.database import backend_of
from pyesdb.model.calls import administration as a


def begin_purge(db: pyesdb.Database, store_id: str, *, missing_ok: bool = False) -> None:
    """Record a purge that keeps all copies, and erase the answering node's files."""
    backend_of(db).administer(a.PurgeStore(store_id, missing_ok, purge=True, with_copies=False))

"""Encryption of stores at rest: creating keys, changing a store's key, checking for support.

Pass keys to `pyesdb.open(config={"encryption": {...}})`; see docs/howto/encryption.md. This module
never stores or shows a key.
"""

from pyesdb.api.sync.database import Database, backend_of
from pyesdb.embedded.database import node_of
from pyesdb.engine.node import key_rotation
from pyesdb.engine.sqlite.cipher import available, read_check, remedy
from pyesdb.model.calls.administration import DescribeServer
from pyesdb.model.durations import Duration, timeout_s
from pyesdb.model.error_text import SEE_ERRORS
from pyesdb.model.errors import RequestError
from pyesdb.model.keys import new_key
from pyesdb.model.names import check_store_id

__all__ = ["available", "is_encrypted", "new_key", "rekey_store", "remedy"]

_IN_CLUSTER = (
    "A store in a cluster keeps its key. Nothing was changed. Give all nodes the new key under a "
    f"new id, and copy the store to that id. {SEE_ERRORS}"
)


def is_encrypted(db: Database, store_id: str) -> bool:
    """Return True if a store's file is encrypted now.

    Args:
        db: An open database.
        store_id: The store's id.

    Raises:
        StoreNotFound: No store has this id.
    """
    return read_check(node_of(db).runtime(check_store_id(store_id)).path) is not None


def rekey_store(db: Database, store_id: str, *, timeout: Duration = 60.0) -> bool:
    """Encrypt or re-encrypt a store with the first key from the key source.

    The source must offer the old key after the new key until this call has returned. The file is
    rewritten while the store is in use: writers wait, readers continue. After an error, the store
    is unchanged.

    Args:
        db: An open database.
        store_id: The store's id.
        timeout: Seconds, at most 120. It limits the wait for the store, not the rewrite.

    Returns:
        False if the store has this key already.

    Raises:
        InvalidConfig: No key is offered.
        AccessDenied: The store's current key is not offered.
        StoreNotFound: No store has this id.
        Unavailable: The store stayed busy until the timeout.
        RequestError: The database is a cluster.
    """
    if backend_of(db).administer(DescribeServer()).raft_group:  # only a node reports one
        raise RequestError(_IN_CLUSTER)
    return key_rotation.rekey_store(node_of(db), store_id, timeout_s(timeout))

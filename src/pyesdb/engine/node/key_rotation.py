"""Changes the key of a store that is in use, or encrypts an unencrypted store.

The file is rewritten into a new directory under the store's lock, and that directory then replaces
the old one. Writers wait, and readers continue. Connections detect the swap, and reopen the file.

Invariants: after any crash, one of the configured keys opens the file; no entry is committed
between the copy and the swap.
"""

import time
from functools import partial

from pyesdb.engine.node import reconcile
from pyesdb.engine.node.catalog import catalog as c
from pyesdb.engine.node.locking import run_without_writers
from pyesdb.engine.node.node import Node
from pyesdb.engine.sqlite import cipher, rekeying, replace_directory
from pyesdb.engine.sqlite.cipher import KeyCheck
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.store.checking.repair import try_repair
from pyesdb.engine.store.reading.answers import last_applied
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model.errors import Internal, InvalidConfig, RequestError, StoreNotFound
from pyesdb.model.keys import Key
from pyesdb.model.names import SYSTEM, check_store_id


def rekey_store(node: Node, store_id: str, timeout_s: float) -> bool:
    """Re-encrypt a store's file with the first key from its key source.

    Returns False if the store has that key already. Raises StoreNotFound, InvalidConfig (no key is
    offered), AccessDenied (no offered key opens the file), Unavailable (the store is busy).
    """
    node.check_writable()
    if store_id == SYSTEM:
        raise RequestError(f"The catalog, {SYSTEM}, keeps the key that it was created with.")
    runtime = node.runtime(check_store_id(store_id))
    keys = node.keys.find_keys(store_id)
    if not keys:
        raise InvalidConfig(
            f"No key is configured for store {store_id!r}: configure the new key first, followed "
            "by the old one, and keep both until this call has returned."
        )
    check = cipher.read_check(runtime.path)
    if check is not None and check.matches(keys[0]):
        return False
    deadline = time.monotonic() + timeout_s
    action = partial(_replace_file, node, runtime, check, keys[0])
    is_replaced = run_without_writers(node, runtime, deadline, action)
    if is_replaced:
        _record_rekey(node, store_id, runtime.incarnation)
    return is_replaced


def _replace_file(node: Node, runtime: StoreRuntime, check: KeyCheck | None, key: Key) -> bool:
    """Replace the file while no process writes; returns False if another call changed the key."""
    if node.catalog.get_ready(runtime.store_id, runtime.incarnation) is None:
        raise StoreNotFound(f"Store {runtime.store_id!r} was removed during the call.")
    if cipher.read_check(runtime.path) != check:
        return False
    runtime.ask(last_applied)  # also checks the WAL, whose damage would drop later commits
    folder = runtime.path.parent
    with map_errors(folder):
        new_path = replace_directory.begin(folder) / runtime.path.name
        keys = node.keys.of(runtime.store_id)
        try_repair(runtime.path)
        rekeying.rewrite(runtime.path, keys, new_path, key)
        # Verify that the new file has the same history and that the offered keys open it.
        if rekeying.summarize_file(runtime.path, keys) != rekeying.summarize_file(new_path, keys):
            raise Internal(f"{new_path} differs from its source: please report this.")
        reconcile.hook("rekeyed")
        replace_directory.replace(folder, reconcile.hook, partial(_close_files, node, runtime))
    runtime.readers.renew()
    return True


def _close_files(node: Node, runtime: StoreRuntime) -> None:
    """Close a store's files, so that Windows can rename their directory."""
    runtime.files.close()
    if reader := node.reading_twin and node.reading_twin.running(runtime.store_id):
        reader.files.close_if_idle()


def _record_rekey(node: Node, store_id: str, incarnation: int) -> None:
    """Record the change for the audit. The key check beside the file stays authoritative."""

    def change(record: c.Record | None) -> tuple[str, c.NewData] | None:
        return None if record is None else (c.REKEYED, {"incarnation": incarnation})

    read = partial(node.catalog.get_ready, store_id, incarnation)
    c.append_change(node.system, c.store_stream(store_id), read, change)

"""The file of `$system`, which the first open of a directory creates.

Invariant: no new catalog is created while the directory has stores of a lost catalog.
"""

import os
import time
from pathlib import Path

from pyesdb.engine.machine.state import MACHINE_VERSION
from pyesdb.engine.node import reconcile
from pyesdb.engine.node.catalog.incarnations import random_start_position
from pyesdb.engine.node.context import Context
from pyesdb.engine.node.directory import MARKER, REBUILD
from pyesdb.engine.node.locking import run_locked
from pyesdb.model.error_text import advice
from pyesdb.model.errors import StoreFailed
from pyesdb.model.names import SYSTEM

_TIMEOUT_S = 15.0


def ensure_system_file(node: Context, path: Path, begins: int = 0) -> None:
    """Create the file if no other process has done so. Raises StoreFailed if it was lost.

    In a cluster, `begins` is the position after which the catalog begins on all nodes.
    """

    def make() -> None:
        if path.exists():
            return
        has_stores = any(not name.startswith(".") for name in os.listdir(node.layout.stores))
        if has_stores and node.replication is None:  # a cluster node can replay the catalog's log
            raise catalog_lost_error(path)
        identity: dict[str, int | str] = {
            "database": node.database,
            "store": SYSTEM,
            "incarnation": 0,
        }
        if node.is_temporary:  # this saves each test with the fixtures a migration
            identity["machine"] = MACHINE_VERSION
        after = random_start_position() if node.replication is None else begins
        key = None if node.replication else node.keys.for_new(SYSTEM)  # every node must read it
        reconcile.make_file(node.layout, identity, key, after)

    run_locked(node, SYSTEM, time.monotonic() + _TIMEOUT_S, make)


def catalog_lost_error(path: Path) -> StoreFailed:
    """The error for a catalog that is missing or belongs to another database."""
    return StoreFailed(
        f"The catalog, {path}, is missing or was replaced, or {MARKER} belongs to another "
        "database" + advice(f": put the original file back, or {REBUILD}")
    )

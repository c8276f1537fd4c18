"""Chooses the advice for a store's file that is damaged or missing.

In a cluster the file is one of several replicas. Restoring a backup in its place would discard the
newer events on all nodes, and only the cluster's status can compare the replicas.
"""

import os
from pathlib import Path

from pyesdb.model.error_text import Message, advice

NODE_FILE = "cluster.json"
"""Only the directory of a cluster node has this file."""
FOR_REPLICA = (
    "other nodes may have an intact copy, so follow `pyesdb cluster status` before you use a backup"
)


def advice_for(path: Path | str, standalone: str) -> Message:
    """Return `remedy_for` as the end of an error's message."""
    return advice(f": {remedy_for(path, standalone)}")


def remedy_for(path: Path | str, standalone: str) -> str:
    """Return `standalone`, unless `path` is a store's file in the directory of a cluster node."""
    stores = Path(path).parent.parent
    is_replica = stores.name in ("stores", "trash") and os.path.exists(stores.parent / NODE_FILE)
    return FOR_REPLICA if is_replica else standalone

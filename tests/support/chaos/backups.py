"""Reads the events of a cluster, of a stopped node's backups, and of a bucket."""

from collections.abc import Iterable
from pathlib import Path
from tempfile import TemporaryDirectory

import pyesdb
from pyesdb import operations
from pyesdb.operations.cluster import open_stopped_node
from tests.support.chaos.history import Broken
from tests.support.chaos.nodes import Nodes

Ids = dict[str, set[str]]
"""The ids of events, by store."""


def read_ids(db: pyesdb.Database, stores: Iterable[str]) -> Ids:
    """Read whole stores, by default reads."""
    return {store: {event.json()["id"] for event in db.store(store).read_all()} for store in stores}


def save_replicas(nodes: Nodes, name: str, stores: Iterable[str]) -> Ids:
    """Back up replicas of a stopped node, restore them elsewhere, and read their ids."""
    with (
        TemporaryDirectory(dir=nodes.folder) as folder,
        open_stopped_node(nodes.data(name), nodes.config) as stopped,
        pyesdb.open(Path(folder, "restored"), config=nodes.config, durability="os") as target,
    ):
        saved: Ids = {}
        for store in stores:
            stopped.backup_store(store, Path(folder, store))
            target.restore_backup(Path(folder, store))
            saved |= read_ids(target, [store])
        return saved


def restore_bucket(nodes: Nodes, url: str, stores: Iterable[str]) -> Ids:
    """Restore a whole database from its continuous backup, and read the ids of some stores."""
    with (
        TemporaryDirectory(dir=nodes.folder) as folder,
        pyesdb.open(folder, config=nodes.config, durability="os") as target,
    ):
        if errors := operations.restore_database(target, url).errors:
            raise Broken(f"the restore from the bucket fails: {errors}")
        return read_ids(target, filter(target.list_stores().__contains__, stores))

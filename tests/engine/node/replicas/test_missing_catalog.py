"""A node whose catalog file has disappeared replays the catalog's log."""

from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.replicas.catalog import mark_outdated
from tests.support.replicated.nodes import replicate


def test_a_node_starts_with_a_missing_catalog_file_although_other_files_remain(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replicate(monkeypatch)
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        db.create_store("shop").append("s", NewEvent("E"))
        mark_outdated(node_of(db))  # as a node does before it exits
    (tmp_path / "data/stores/$system/store.db").unlink()
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        assert [event.type for event in db.store("shop").read("s")] == ["E"]

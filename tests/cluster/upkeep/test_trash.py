"""Replicas in the trash, on one node with simulated logs."""

import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.cluster.placement import Placement
from pyesdb.cluster.upkeep.trash import TrashScrubber, find_missing_replicas
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.backups.backup import find_in_trash, write_trash_backup
from pyesdb.model.results import CopyState
from tests.support.purging import begin_erasure
from tests.support.replicated.nodes import replicate


def test_a_replica_counts_as_missing_if_it_lacks_entries_that_another_node_has() -> None:
    copies = {
        "a": [CopyState("x", 1, 5, ""), CopyState("y", 2, 3, "")],
        "b": [CopyState("x", 1, 4, ""), CopyState("z", 3, 0, "", "it is damaged")],
        "c": [CopyState("x", 1, 6, "")],
    }
    found = find_missing_replicas(Placement("abc", "a", 3), copies, {1: 5, 2: 0, 3: 2})
    assert found == {"a": set(), "b": {1, 2}, "c": {2}}


@pytest.mark.slow
@pytest.mark.parametrize("is_erased", [False, True])
def test_a_store_that_is_erased_while_its_replica_is_copied_does_not_reappear(
    data_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_erased: bool
) -> None:
    replicate(monkeypatch)
    with pyesdb.open(data_dir) as db:
        node = node_of(db)
        incarnation = db.create_store("shop").append("s", NewEvent("E")).token.incarnation
        db.remove_store("shop")
        assert node.reconciler is not None
        node.reconciler.stop()  # it would delete an erased store later
        record, file = find_in_trash(node, "shop", incarnation)
        write_trash_backup(node, record, file, tmp_path / "backup", None)
        shutil.rmtree(file.parent)

        def fetch(_id: str, _incarnation: int, _least: int, path: Path) -> None:
            shutil.copy(tmp_path / "backup", path)
            if is_erased:
                begin_erasure(db, "shop")

        peers: Any = SimpleNamespace(fetch_removed=fetch)
        TrashScrubber(node, Placement("a", "a", 1), peers).check()
        assert list(node.layout.trash.iterdir()) == ([] if is_erased else [file.parent])
        assert not list(node.layout.drafts.iterdir())

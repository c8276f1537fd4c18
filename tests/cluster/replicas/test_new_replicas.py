"""A node builds a missing replica without keeping calls waiting."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from pyesdb import NewEvent, Unavailable
from pyesdb.engine.node.replicas import files as replica_files
from tests.support.cluster.encrypted import wait_for_data
from tests.support.cluster.nodes import Nodes

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("replay_max", "can_copy", "is_copied"), [(200, True, False), (3, True, True), (3, False, True)]
)
def test_a_long_log_is_replayed_only_if_no_node_provides_a_copy(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, replay_max: int, can_copy: bool, is_copied: bool
) -> None:
    store, data = nodes.databases[0].create_store("shop"), list(range(5))
    for value in data:
        store.append("s", NewEvent("E", value))
    wait_for_data(nodes, data)
    nodes.close()
    shutil.rmtree(nodes.base / "c" / "stores" / "shop")
    fetched, real = set[str](), nodes.fetch

    def fetch(store_id: str, incarnation: int, path: Path, **options: bool) -> None:
        fetched.add(store_id)
        if not can_copy:
            raise Unavailable("No other node runs.")
        real(store_id, incarnation, path, **options)

    monkeypatch.setattr(nodes, "fetch", fetch)
    monkeypatch.setattr(replica_files, "REPLAY_MAX", replay_max)
    nodes.open()
    wait_for_data(nodes, data)
    assert ("shop" in fetched) == is_copied

"""Logs that have lost entries, which one node has applied."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

from pyesdb import NewEvent, StoreFailed
from pyesdb.cluster.logs import stream_log
from pyesdb.embedded.database import node_of
from tests.cluster.nodes import Nodes
from tests.cluster.test_copies import are_equal, fill, last_entry, wait_until

pytestmark = pytest.mark.slow


def cut(nodes: Nodes, data_dir: Path) -> int:
    """Let the log and two nodes lose the last event; returns the number of the last entry left."""
    fill(nodes, 3)
    last = last_entry(nodes, "shop")
    nodes.close()
    for name in "ab":
        shutil.copytree(data_dir / name / "stores" / "shop", data_dir / f"{name}-old")
    nodes.open()
    fill(nodes, 1)
    wait_until(lambda: are_equal(nodes, "shop"))
    logs = nodes.replications[0]
    incarnation = next(log.incarnation for log in logs.sizes() if log.store_id == "shop")
    logs.delete(incarnation)
    logs.create("shop", incarnation, last)
    nodes.close()
    for name in "ab":
        shutil.rmtree(data_dir / name / "stores" / "shop")
        (data_dir / f"{name}-old").rename(data_dir / name / "stores" / "shop")
    return last


@pytest.mark.parametrize("goes_on", [False, True])
def test_the_only_copy_of_an_event_that_the_log_has_lost_is_kept(
    nodes: Nodes, data_dir: Path, monkeypatch: pytest.MonkeyPatch, goes_on: bool
) -> None:
    monkeypatch.setattr(stream_log, "_OLD_ANSWERS_S", 0.0)
    cut(nodes, data_dir)
    nodes.open()
    if goes_on:
        fill(nodes, 2)
    third = nodes.databases[2]
    node: Any = node_of(third)
    wait_until(lambda: node.runtime("shop").queue._log.standing.error is not None)
    with pytest.raises(StoreFailed, match="log"):
        third.store("shop").append("s", NewEvent("E"))
    node.reconciler.reconcile_all()
    assert [event.version for event in third.store("shop").read("s")] == [0, 1, 2, 3]

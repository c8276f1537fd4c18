"""Logs that have lost entries, which one node has applied."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from pyesdb import NewEvent, StoreFailed
from pyesdb.cluster.logs import stream_log
from pyesdb.embedded.database import node_of
from tests.support.cluster.copies import fill
from tests.support.cluster.cut_logs import cut
from tests.support.cluster.nodes import Nodes
from tests.support.waiting import until

pytestmark = pytest.mark.slow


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
    until(lambda: node.runtime("shop").queue._log.standing.error is not None)
    with pytest.raises(StoreFailed, match="log"):
        third.store("shop").append("s", NewEvent("E"))
    node.reconciler.reconcile_all()
    assert [event.version for event in third.store("shop").read("s")] == [0, 1, 2, 3]

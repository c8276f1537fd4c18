"""Cuts the end off the files of a log."""

from __future__ import annotations

import shutil
from pathlib import Path

from tests.support.cluster.copies import are_equal, fill, last_entry
from tests.support.cluster.nodes import Nodes
from tests.support.waiting import until


def cut(nodes: Nodes, data_dir: Path) -> int:
    """Let the log and two nodes lose the last event; returns the number of the last entry left."""
    fill(nodes, 3)
    last = last_entry(nodes, "shop")
    nodes.close()
    for name in "ab":
        shutil.copytree(data_dir / name / "stores" / "shop", data_dir / f"{name}-old")
    nodes.open()
    fill(nodes, 1)
    until(lambda: are_equal(nodes, "shop"))
    logs = nodes.replications[0]
    incarnation = next(log.incarnation for log in logs.sizes() if log.store_id == "shop")
    logs.delete(incarnation)
    logs.create("shop", incarnation, last)
    nodes.close()
    for name in "ab":
        shutil.rmtree(data_dir / name / "stores" / "shop")
        (data_dir / f"{name}-old").rename(data_dir / name / "stores" / "shop")
    return last

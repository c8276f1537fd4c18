"""Cuts the end off the files of a log."""

import shutil
from pathlib import Path

from tests.support.cluster.copies import are_equal, fill, last_entry
from tests.support.cluster.nodes import Nodes
from tests.support.waiting import until


def cut(nodes: Nodes, data_dir: Path, later: int = 0) -> int:
    """Let the log and two nodes lose the last event; returns the number of the last entry left.

    They then store `later` other events, while the copy of node c is out of reach.
    """
    fill(nodes, 3)
    last = last_entry(nodes, "shop")
    nodes.close()
    for name in "ab":
        shutil.copytree(data_dir / name / "stores" / "shop", data_dir / f"{name}-old")
    nodes.open()
    fill(nodes, 1)
    until(lambda: are_equal(nodes, "shop"))
    logs = nodes.replications[0]
    incarnation = next(
        log.incarnation for log in logs.streams.list_sizes() if log.store_id == "shop"
    )
    period = logs.streams.get_record(incarnation).current
    logs.delete(incarnation)
    logs.create("shop", incarnation, last, {}, period)
    nodes.close()
    for name in "ab":
        shutil.rmtree(data_dir / name / "stores" / "shop")
        (data_dir / f"{name}-old").rename(data_dir / name / "stores" / "shop")
    if later:
        folder = data_dir / "c" / "stores" / "shop"
        folder.rename(data_dir / "c-newer")
        nodes.open()
        fill(nodes, later, size=1)
        last_entry(nodes, "shop")
        nodes.close()
        shutil.rmtree(folder)
        (data_dir / "c-newer").rename(folder)
    return last

"""The threads of a real node."""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.cluster.serving import SECRET, Cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")]


@pytest.mark.long
def test_an_idle_node_has_at_most_20_threads(cluster: Cluster) -> None:
    nodes = cluster.start()
    with pyesdb.open(cluster.url("a").replace("//", f"//{SECRET}@"), timeout=60) as db:

        def use(number: int) -> None:
            store = db.create_store(f"tenant-{number}")
            store.append("s", NewEvent("E"))
            assert len(list(store.read("s", consistency="linearizable"))) == 1

        with ThreadPoolExecutor(6) as callers:
            list(callers.map(use, range(6)))
    threads = [Path(f"/proc/{node.process.pid}/task") for node in nodes.values()]
    until(lambda: all(len(list(folder.iterdir())) <= 20 for folder in threads))

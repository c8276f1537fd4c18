"""Nodes that an orchestrator starts and restarts, guided only by /health/ready."""

import shutil

import httpx
import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.waiting import until


@pytest.mark.long
@pytest.mark.timeout(240)
def test_a_node_is_ready_only_after_it_has_its_replicas(cluster: Cluster) -> None:
    def wait_until_ready(name: str) -> None:
        url = cluster.url(name).replace("pyesdb:", "http:") + "/health/ready"
        with httpx.Client(trust_env=False, timeout=60) as http:
            until(lambda: http.get(url).is_success)

    nodes = cluster.start(healthy=False)
    for name in nodes:
        wait_until_ready(name)
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        for number in range(10):
            db.create_store(f"t{number}").append("s", NewEvent("E"))
    wait_until_healthy(cluster.url("a"))
    for name, lost in ("b", "b/stores/t3/store.db"), ("c", "c"):
        nodes[name].stop()
        shutil.move(cluster.folder / lost, cluster.folder / f"lost-by-{name}")
        cluster.begin(name).wait_until_ready()
        wait_until_ready(name)
        assert len(list(cluster.folder.glob(f"{name}/stores/t*/store.db"))) == 10
        wait_until_healthy(cluster.url("a"))

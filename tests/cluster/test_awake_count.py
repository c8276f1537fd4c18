"""The status, the metrics and the console show how many stores are awake."""

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from tests.support.cli.fixtures import run_here
from tests.support.cluster.fixtures import SECRET
from tests.support.cluster.serving import Cluster
from tests.support.server.console import browser

pytestmark = pytest.mark.slow


def test_a_store_counts_as_awake_from_its_first_write(cluster: Cluster) -> None:
    cluster.start()
    url = cluster.url("a").replace("//", f"//{SECRET}@")
    with pyesdb.open(url, timeout=60) as db:
        db.store().append("s", NewEvent("E"))
        db.create_store("written").append("s", NewEvent("E"))
        db.create_store("new")
        token = operations.add_token(db, "operator", stores=["*"], may=["admin"])

    [status] = run_here("cluster", "status", "--json", "--url", url).documents
    assert status["awake"] == 2
    assert [store["store"] for store in status["stores"] if store["asleep"]] == ["new"]
    assert "; 2 stores awake" in run_here("cluster", "status", "--url", url).out
    with browser(cluster.members["a"].port, token) as user:
        assert "2 stores awake" in user.get("/server").text
        metrics = user.client.get("/metrics", headers={"Authorization": f"Bearer {token}"})
    assert "pyesdb_stores_awake 2.0" in metrics.text.splitlines()

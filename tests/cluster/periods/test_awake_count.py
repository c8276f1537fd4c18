"""The status, the metrics and the console show which stores are awake, and which share."""

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from tests.support.cli.fixtures import run_here
from tests.support.cluster.fixtures import SECRET
from tests.support.cluster.serving import Cluster
from tests.support.server.console import browser

pytestmark = pytest.mark.slow


@pytest.mark.long
def test_a_store_counts_as_awake_from_its_first_write(cluster: Cluster) -> None:
    cluster.start()
    url = cluster.url("a").replace("//", f"//{SECRET}@")
    with pyesdb.open(url, timeout=60) as db:
        db.store().append("s", NewEvent("E"))
        db.create_store("written", raft_group="shared").append("s", NewEvent("E"))
        db.create_store("new")
        token = operations.add_token(db, "operator", stores=["*"], may=["admin"])

    [status] = run_here("cluster", "status", "--json", "--url", url).documents
    assert (status["awake"], status["sharing"]) == (2, 1)
    assert [store["store"] for store in status["stores"] if store["shared_stream"]] == ["written"]
    assert [store["store"] for store in status["stores"] if store["asleep"]] == ["new"]
    text = run_here("cluster", "status", "--url", url).out
    assert "; 2 stores awake, 1 in shared Raft groups" in text
    assert [line.split()[0] for line in text.splitlines() if "(shared)" in line] == ["written"]
    with browser(cluster.members["a"].port, token) as user:
        assert "2 stores awake" in user.get("/server").text
        assert "1 in shared Raft groups" in user.get("/server").text
        assert "shares a Raft group" in user.get("/stores/written/settings").text
        assert "has its own Raft group" in user.get("/stores/default/settings").text
        metrics = user.client.get("/metrics", headers={"Authorization": f"Bearer {token}"})
    assert set(metrics.text.splitlines()) >= {
        "pyesdb_stores_awake 2.0",
        "pyesdb_stores_sharing 1.0",
        'pyesdb_shared_streams{state="listed"} 1.0',
        'pyesdb_store_raft_group{kind="shared",store="written"} 1.0',
        'pyesdb_store_raft_group{kind="own",store="default"} 1.0',
        'pyesdb_store_raft_group{kind="none",store="new"} 1.0',
    }

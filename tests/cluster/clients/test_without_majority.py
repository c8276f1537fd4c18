"""What clients see of real nodes while no majority has the logs."""

from datetime import UTC, datetime, timedelta
from urllib.request import ProxyHandler, Request, build_opener

import pytest

import pyesdb
from pyesdb import DeadlineExceeded, LeaderUnavailable
from pyesdb.cluster.logs.streams import has_majority
from pyesdb.cluster.nats.replies import StreamInfo
from tests.support.cluster.answers import to_info
from tests.support.cluster.fixtures import SECRET
from tests.support.cluster.lost_logs import Shop
from tests.support.cluster.serving import Cluster
from tests.support.waiting import equals, until


def unheard(cluster: Cluster, name: str) -> float:
    """What the metrics of a node say."""
    url = cluster.url(name).replace("pyesdb:", "http:") + "/metrics"
    request = Request(url, headers={"Authorization": f"Bearer {SECRET}"})
    with build_opener(ProxyHandler({})).open(request, timeout=60) as answer:
        lines: list[str] = answer.read().decode().splitlines()
    (line,) = [line for line in lines if line.startswith("pyesdb_nodes_unheard ")]
    return float(line.split()[1])


def test_a_leader_that_is_cut_off_has_no_majority() -> None:
    def log(*seconds: float, leader: str = "a") -> StreamInfo:
        """`seconds`: since each other replica answered; 0 for never."""
        replicas = [{"active": int(s * 1e9)} for s in seconds]
        return to_info({"cluster": {"leader": leader, "replicas": replicas}})

    assert all(map(has_majority, [to_info({}), log(), log(0.5, 60), log(1, 1, 0, 60)]))
    assert not any(map(has_majority, [log(6, 6), log(0, 0), log(1, 6, 6, 6), log(1, 1, leader="")]))


@pytest.mark.long
@pytest.mark.timeout(280)
def test_a_node_without_a_majority_refuses_writes_and_recovers(cluster: Cluster) -> None:
    shop = Shop(cluster)
    address = cluster.url("a")
    with pyesdb.open(address) as db:
        store = db.store("shop")
        began = datetime.now(UTC)
        assert store.info().stale_since is None
        until(lambda: equals(unheard(cluster, "a"), 0))
        for name in "bc":
            shop.nodes[name].stop()

        doubtful = shop.append_in_vain()
        with pytest.raises((DeadlineExceeded, LeaderUnavailable)):
            store.version("s")
        assert [event.json() for event in store.read("s", consistency="local")] == [*range(5)]
        until(lambda: store.info().stale_since is not None)
        since = store.info().stale_since
        assert since is not None
        assert began - timedelta(minutes=1) < since < datetime.now(UTC)
        until(lambda: all(one.stale_since for one in db.list_stores(system=True).values()))
        until(lambda: equals(unheard(cluster, "a"), 2))
        doubtful += shop.append_in_vain()

        shop.start("b")
        shop.nodes["b"].wait_until_ready()
        until(lambda: store.info().stale_since is None)
        shop.append("a", "back")
        assert [data for data in shop.read("b") if data not in doubtful] == [*range(5), "back"]
        until(lambda: equals(unheard(cluster, "a"), 1))

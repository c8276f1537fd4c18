"""Five real nodes in three zones, of which one is lost at once."""

import os
import signal

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.cluster.nats.process import find_server_pid
from pyesdb.operations.cluster import describe
from tests.support.cluster.serving import Cluster, wait_until_healthy

ZONES = dict(zip("abcde", "xxyyz", strict=True))


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("raft_group")
def test_all_stores_stay_available_when_a_zone_is_lost(cluster: Cluster) -> None:
    cluster.have_five()
    nodes = {name: cluster.begin(name, "--zone", zone) for name, zone in ZONES.items()}
    for node in nodes.values():
        node.wait_until_ready()
    with pyesdb.open(cluster.address("abcde"), timeout=60) as db:
        stores = [db.create_store(f"shop-{number}", timeout=60) for number in range(8)]
        for store in stores:
            store.append("s", NewEvent("E", 0))
        wait_until_healthy(cluster.url("e"))
        found = describe(db, "shop-*").stores
        assert [sorted(ZONES[host] for host in one.hosts) for one in found] == [[*"xyz"]] * 8
        homes = db._backend.connection.homes  # type: ignore[attr-defined]
        assert len({homes.of(store.id) for store in stores}) > 1
        for name in "ab":
            log_server = find_server_pid(cluster.folder / name / "log")
            assert log_server is not None
            nodes[name].stop(signal.SIGKILL)
            os.kill(log_server, signal.SIGKILL)
        for store in stores:
            store.append("s", NewEvent("E", 1))
            assert [event.json() for event in store.read("s")] == [0, 1]

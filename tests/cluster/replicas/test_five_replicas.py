"""`--replicas 5` on five real nodes."""

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.operations.cluster import describe
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.cluster.writer import Writer
from tests.support.waiting import until


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("raft_group")
def test_three_copies_become_five_and_survive_the_loss_of_two_nodes(cluster: Cluster) -> None:
    cluster.have_five()
    nodes = cluster.start()
    writer = Writer(cluster.address("abc"))
    try:
        until(lambda: all(writer.stored.values()))
        for name in "abcde":
            nodes[name].stop()
            nodes[name] = cluster.begin(name, "--replicas", "5")
            nodes[name].wait_until_ready()
            wait_until_healthy(
                cluster.url("e")
            )  # it has the smaller number until it is the last one
    finally:
        writer.stop()
    with pyesdb.open(cluster.url("e"), timeout=60) as db:
        assert {store.hosts for store in describe(db).stores} == {tuple("abcde")}
        db.create_store("new").append("s", NewEvent("E", 0))
        for name in "ab":
            nodes[name].stop()
        for name, stored in (writer.stored | {"new": [0]}).items():
            db.store(name).append("s", NewEvent("E", "last"), timeout=60)
            assert [event.json() for event in db.store(name).read("s")] == [*stored, "last"]

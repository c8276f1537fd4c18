"""Stores in the trash keep their number of copies. The nodes are real processes."""

import shutil
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.store.offline.commit import last_entry
from tests.support.cluster.lost_logs import Shop
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(280)]


def start(shop: Shop, name: str) -> None:
    shop.start(name)
    shop.nodes[name].wait_until_ready()
    wait_until_healthy(shop.cluster.url(name))


def in_trash(cluster: Cluster, name: str) -> list[Path]:
    return sorted((cluster.folder / name / "trash").glob("shop.*/store.db"))


@pytest.mark.long
@pytest.mark.usefixtures("raft_group")
def test_the_trash_survives_the_replacement_of_all_nodes(cluster: Cluster) -> None:
    shop = Shop(cluster)
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        db.remove_store("shop")
        db.create_store("shop").append("s", NewEvent("E", "second"))
        db.remove_store("shop")
        db.create_store("shop")
    wait_until_healthy(cluster.url("a"))
    for name in "abc":
        shop.lose(name)
        start(shop, name)
        assert len(in_trash(cluster, name)) == 2
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        assert [one.json() for one in db.recover_store("shop", as_="x").read("s")] == ["second"]
        db.remove_store("shop", purge=False)
        db.erase_from_trash("shop", incarnation=db.trash()[-1].incarnation)
        db.recover_store("shop")
    shop.check([*range(5)])


@pytest.mark.long
def test_a_damaged_and_an_outdated_replica_in_the_trash_are_replaced(
    cluster: Cluster, tmp_path: Path
) -> None:
    shop = Shop(cluster)
    shop.nodes["c"].stop()
    old = shutil.copytree(cluster.folder / "c" / "stores" / "shop", tmp_path / "old")
    start(shop, "c")
    shop.append("a", "the last event")
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        db.remove_store("shop")
    until(lambda: all(in_trash(cluster, name) for name in "abc"))
    (damaged,), (outdated,) = in_trash(cluster, "b"), in_trash(cluster, "c")

    shop.nodes["c"].stop()
    last = last_entry(outdated, None)
    shutil.rmtree(outdated.parent)
    shutil.move(old, outdated.parent)
    start(shop, "c")
    assert last_entry(outdated, None) == last

    shop.nodes["b"].stop()
    content = damaged.read_bytes()
    damaged.write_bytes(content.replace(b"the last event", b"THE LAST EVENT"))
    assert damaged.read_bytes() != content
    start(shop, "b")
    until(lambda: "Store shop in the trash was copied" in shop.nodes["b"].said)
    assert b"THE LAST EVENT" not in damaged.read_bytes()

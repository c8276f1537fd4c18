"""Scheduled scavenges and backups in a cluster."""

from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.operations import backups_in
from tests.support.cli.fixtures import run_here
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.waiting import equals, until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.long
def test_one_running_node_scavenges_each_store(cluster: Cluster, tmp_path: Path) -> None:
    settings = tmp_path / "pyesdb.toml"
    settings.write_text('scavenge_every = "0.5s"\n')
    nodes = {name: cluster.begin(name, "--config", str(settings)) for name in "abc"}
    for node in nodes.values():
        node.wait_until_ready()
    wait_until_healthy(cluster.url("a"))

    def scavengers() -> list[str]:
        return [name for name, node in nodes.items() if "Scavenged store shop" in node.said]

    with pyesdb.open(cluster.address("abc"), timeout=60) as db:
        store = db.create_store("shop", exist_ok=True)
        store.append("ada", NewEvent("E"))
        store.delete_stream("ada")
        until(scavengers)
    wait_until_healthy(cluster.url("a"))
    (first,) = scavengers()
    nodes.pop(first).stop()
    with pyesdb.open(cluster.address("".join(nodes)), timeout=60) as db:
        db.store("shop").append("bob", NewEvent("E"))
        db.store("shop").delete_stream("bob")
        until(scavengers)
        until(lambda: equals(db.store("shop").stats().events, 0))
    assert len(scavengers()) == 1


@pytest.mark.long
def test_a_node_hard_links_the_backup_of_an_unchanged_store(
    cluster: Cluster, tmp_path: Path
) -> None:
    backups, settings = tmp_path / "backups", tmp_path / "pyesdb.toml"
    settings.write_text(f'backup_to = "{backups}"\nbackup_every = "0.5s"\nbackup_keep = 1000\n')
    nodes = [cluster.begin("a", "--config", str(settings)), *map(cluster.begin, "bc")]
    for node in nodes:
        node.wait_until_ready()
    wait_until_healthy(cluster.url("a"))

    def is_linked(text: bytes) -> bool:
        paths = backups_in(backups, "shop")
        return any(path.stat().st_nlink > 2 and text in path.read_bytes() for path in paths)

    with pyesdb.open(cluster.url("b"), timeout=60) as db:
        store = db.create_store("shop", exist_ok=True)
        for text in b"the first event", b"the second event":
            store.append("s", NewEvent("E", text))
            until(lambda: is_linked(text))  # noqa: B023


@pytest.mark.long
def test_an_erasure_on_another_node_reaches_the_backups(cluster: Cluster, tmp_path: Path) -> None:
    backups = tmp_path / "backups"
    new = tmp_path / "new"
    nodes = [cluster.begin(name) for name in "abc"]
    for node in nodes:
        node.wait_until_ready()
    wait_until_healthy(cluster.url("a"))
    with pyesdb.open(cluster.url("b"), timeout=60) as db:
        db.create_store("gone")
        store = db.create_store("shop")
        for person in "ada", "bob":
            store.append(person, NewEvent("Registered"))
        nodes[0].stop()
        cluster.begin("a", "--backup-to", str(backups)).wait_until_ready()
        wait_until_healthy(cluster.url("a"))
        until(lambda: backups_in(backups, "shop") and backups_in(backups, "gone"))
        store.erase_person("ada", streams=["ada"], reason="asked")
        db.remove_store("gone", purge=True)
        until(lambda: any(backups.glob("shop/*.later")) and any(backups.glob("gone/*.erased")))
    assert run_here("store", "restore", "--from", str(backups), "--data", str(new)).code == 0
    with pyesdb.open(new) as db:
        assert "gone" not in db.list_stores()
        assert [event.stream for event in db.store("shop").read_all()] == ["bob"]

"""What the page about operating a cluster tells its reader to do."""

import os
import shutil
import signal
import time
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.cluster.members import Member
from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.cluster.nats.process import find_server_pid
from pyesdb.operations import add_token, backups_in
from tests.support.cluster.commands import run
from tests.support.cluster.ports import free_ports
from tests.support.cluster.serving import Cluster, wait_until_healthy

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def types(url: str) -> list[str]:
    with pyesdb.open(url) as db:
        found = db.store("shop").read("s", consistency="linearizable", timeout=60)
        return [event.type for event in found]


def append(url: str, kind: str) -> None:
    """Append an event. A new leader may need longer than a call waits on a busy machine."""
    with pyesdb.open(url, timeout=60) as db:
        db.create_store("shop", exist_ok=True).append("s", NewEvent(kind), timeout=60)


@pytest.mark.long
def test_a_node_can_be_replaced_by_a_machine_with_another_address(
    cluster: Cluster, tmp_path: Path
) -> None:
    nodes: dict[str, Any] = dict(cluster.start())
    append(cluster.url("a"), "First")
    nodes["b"].stop()
    shutil.rmtree(tmp_path / "b")
    cluster.members["b"] = Member("b", LOOPBACK, *free_ports(2))
    cluster.begin("b").wait_until_ready()
    for name, other in "ac", "ca":
        wait_until_healthy(cluster.url("b"))
        nodes[name].stop()
        append(cluster.url(other), f"Without-{name}")  # the new node is part of the majority
        cluster.begin(name).wait_until_ready()
    assert types(cluster.url("b")) == ["First", "Without-a", "Without-c"]
    wait_until_healthy(cluster.url("a"))


@pytest.mark.long
def test_a_new_cluster_can_be_restored_from_the_backups_of_an_old_one(
    cluster: Cluster, tmp_path: Path
) -> None:
    backups, settings = str(tmp_path / "backups"), tmp_path / "pyesdb.toml"
    settings.write_text(f'backup_to = "{backups}"\nbackup_every = "1d"\n')
    nodes = cluster.start()
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        db.store().append("s", NewEvent("InDefault"), timeout=60)
        db.save_template("tenant", timeout=7.0, replicas=3)
        db.create_store("acme", template="tenant")
        token = add_token(db, "shop", stores=["*"], may=["read"])
    append(cluster.url("a"), "First")
    nodes["a"].stop()
    cluster.begin("a", "--config", str(settings)).wait_until_ready()
    while not all(backups_in(backups, store_id) for store_id in ("default", "shop")):
        time.sleep(0.05)
    cluster.stop()
    for name in nodes:
        shutil.rmtree(tmp_path / name)
        cluster.members[name] = Member(name, LOOPBACK, *free_ports(2))
    cluster.start()
    assert run("store", "restore", "--from", backups, "--url", cluster.url("a")) == 0
    assert types(cluster.url("c")) == ["First"]
    with pyesdb.open(cluster.url("a").replace("//", f"//{token}@")) as db:
        assert db.templates() == {"tenant": {"timeout": 7.0, "replicas": 3}}
        assert db.store("acme").info().template == "tenant"
    with pyesdb.open(cluster.url("b")) as db:
        default = db.store().read("s", consistency="linearizable", timeout=60)
        assert [event.type for event in default] == ["InDefault"]
    wait_until_healthy(cluster.url("b"))  # a restore waits only until a majority has a copy
    assert run("cluster", "verify", "--url", cluster.url("b")) == 0


@pytest.mark.long
def test_clients_move_away_from_a_node_whose_log_server_hangs(
    cluster: Cluster, tmp_path: Path
) -> None:
    cluster.start()
    hosts = ",".join(cluster.url(name).removeprefix("pyesdb://") for name in "abc")
    pid = find_server_pid(tmp_path / "a" / "log")
    assert pid is not None
    with pyesdb.open(f"pyesdb://{hosts}", timeout=60) as db:
        store = db.create_store("shop")
        store.append("s", NewEvent("First"), timeout=60)
        os.kill(pid, signal.SIGSTOP)
        try:
            store.append("s", NewEvent("Second"), timeout=60)
        finally:
            os.kill(pid, signal.SIGCONT)
    assert types(cluster.url("b")) == ["First", "Second"]

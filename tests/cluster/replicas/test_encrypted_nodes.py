"""Encrypted stores on real nodes, each with a folder of key files."""

import shutil
import signal
import subprocess
import sys
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

import pyesdb
from pyesdb import AccessDenied, NewEvent, operations, select
from tests.support.cluster.commands import run
from tests.support.cluster.encrypted import OTHER_KEY, SHOP_KEY, files_with, saved_files
from tests.support.cluster.lost_logs import recover
from tests.support.cluster.serving import Cluster, Node, stop_together, wait_until_healthy
from tests.support.purging import begin_purge
from tests.support.waiting import equals, until

pytestmark = [pytest.mark.encryption, pytest.mark.slow, pytest.mark.timeout(400)]


class KeyedCluster:
    """Three nodes that read their keys from the same folder."""

    def __init__(self, cluster: Cluster, *options: str, **keys: str) -> None:
        self.cluster, self.folder = cluster, cluster.folder
        self.keys, settings = self.folder / "keys", self.folder / "pyesdb.toml"
        self.keys.mkdir()
        for store_id, key in keys.items():
            (self.keys / store_id).write_text(key)
        self.config: Any = {"encryption": {"key_file": f"{self.keys}/{{store}}", "required": False}}
        settings.write_text(
            f'backup_round = "0.5s"\n[encryption]\nkey_file = "{self.keys}/{{store}}"\n'
            "required = false\n"
        )
        self.options = "--config", str(settings), *options
        self.nodes: dict[str, Node] = {}

    def start(self, names: str = "abc", *options: str) -> None:
        for name in names:
            own = options if name == "a" else ()
            self.nodes[name] = self.cluster.begin(name, *self.options, *own)
        for name in names:
            self.nodes[name].wait_until_ready()

    def stop(self, names: str = "abc", number: signal.Signals = signal.SIGTERM) -> None:
        stop_together([self.nodes[name] for name in names], number)

    def open(self, names: str = "abc") -> pyesdb.Database:
        return pyesdb.open(self.cluster.address(names), timeout=60)

    def read(self, name: str, store_id: str = "shop") -> list[Any]:
        with self.open(name) as db:
            events = db.store(store_id).read("s", consistency="linearizable")
            return [event.json() for event in events]

    def status(self) -> str:
        command = [sys.executable, "-m", "pyesdb.cli", "cluster", "status"]
        command += ["--url", self.cluster.url("a")]
        return subprocess.run(command, check=False, capture_output=True, text=True).stdout

    def wait_until_healthy(self) -> None:
        wait_until_healthy(self.cluster.url("a"))


def test_a_store_without_its_key_blocks_no_other_and_loses_nothing_when_the_key_returns(
    cluster: Cluster, tmp_path: Path
) -> None:
    keyed = KeyedCluster(cluster, shop=SHOP_KEY, gone=OTHER_KEY)
    secret, address = uuid4().hex, uuid4().hex
    keyed.start()
    with keyed.open() as db:
        for store_id in "shop", "gone", "neighbour":
            db.create_store(store_id, raft_group="shared").append("s", NewEvent("E", store_id))
        db.store("shop").append("s", NewEvent("E", secret))
        db.store("neighbour").append("customer-7", NewEvent("Moved", address))
    keyed.stop(number=signal.SIGKILL)
    for key in keyed.keys.iterdir():
        key.unlink()
    keyed.start()
    with keyed.open() as db:
        with pytest.raises(AccessDenied, match="'shop' is encrypted"):
            db.store("shop").append("s", NewEvent("E"))
        assert "give node b the key of store shop" in keyed.status()
        neighbour = db.store("neighbour")
        neighbour.append("s", NewEvent("E", "later"))
        neighbour.delete_stream("customer-7")
        assert files_with(address, [tmp_path])
        until(lambda: neighbour.scavenge().erased)
        assert files_with(address, [tmp_path]) == files_with(secret, [tmp_path]) == []
        assert len(saved_files(tmp_path)) == 6
        begin_purge(db, "gone")
        until(lambda: equals(len(saved_files(tmp_path)), 3))
        (keyed.keys / "shop").write_text(SHOP_KEY)
        db.store("shop").append("s", NewEvent("E", "back"), expected=1)
    keyed.wait_until_healthy()
    assert [keyed.read(name) for name in "abc"] == [["shop", secret, "back"]] * 3
    until(lambda: equals(saved_files(tmp_path), []))


@pytest.mark.long
def test_a_node_is_replaced_and_everything_is_backed_up(cluster: Cluster, tmp_path: Path) -> None:
    bucket = (tmp_path / "bucket").as_uri()
    keys = {"default": OTHER_KEY, "shop": SHOP_KEY, "old": OTHER_KEY, "earlier": OTHER_KEY}
    keyed, secret = KeyedCluster(cluster, "--backup-to", bucket, **keys), uuid4().hex
    keyed.start()
    keyed.wait_until_healthy()
    with keyed.open() as db:
        db.save_template("tenant", allow_redaction=True)
        for store_id in "default", "shop", "old":
            template = None if store_id == "default" else "tenant"
            store = db.create_store(store_id, template=template, exist_ok=True)
            store.append("s", NewEvent("E", secret))
        db.remove_store("old")
        shop = db.store("shop")
        shop.append("customer-7", NewEvent("Moved", {"street": secret}))
        shop.delete_stream("customer-7")
        until(lambda: shop.scavenge().erased)
        shop.append("customer-8", NewEvent("Moved", {"street": secret}))
        redaction = shop.redact(select.stream("customer-8"), data={"street": "*"}, reason="request")
        assert redaction.events == 1
        until(lambda: shop.scavenge().erased)
        assert shop.sql("SELECT stream FROM events ORDER BY 1").rows == [("customer-8",), ("s",)]
    keyed.stop("c")
    shutil.rmtree(tmp_path / "c")
    keyed.start("c")
    keyed.wait_until_healthy()
    assert run("cluster", "verify", "--url", cluster.url("c")) == 0
    with keyed.open("c") as db:
        db.recover_store("old").append("s", NewEvent("E", 2))
        until(lambda: any(window.since for window in operations.backup_windows(bucket, "shop")))
        windows = partial(operations.backup_windows, bucket, "shop")
        between = datetime.now(UTC)
        db.store("shop").append("s", NewEvent("E", secret))
        until(lambda: any(window.until and window.until > between for window in windows()))
        operations.restore_store(db, "shop", at=between, as_="earlier")
        db.backup_store("shop", tmp_path / "backup")
    assert [keyed.read("c", name) for name in keys] == [
        [secret],
        [secret] * 2,
        [secret, 2],
        [secret],
    ]
    key_files = "[abc]/stores/[a-z]*/key.json"
    until(lambda: len(list(tmp_path.glob(key_files))) >= 3 * len(keys))
    keyed.stop()
    assert len(list(tmp_path.glob(key_files))) == 3 * len(keys)
    assert files_with(secret, [tmp_path]) == []
    with pyesdb.open(":memory:", config=keyed.config) as target:
        assert not operations.restore_database(target, bucket).errors
        assert [event.json() for event in target.store("shop").read("s")] == [secret] * 2


@pytest.mark.long
def test_a_directory_is_taken_over_and_its_lost_logs_are_recovered(
    cluster: Cluster, tmp_path: Path
) -> None:
    keys = {"shop": SHOP_KEY, "empty": OTHER_KEY, "old": OTHER_KEY}
    keyed, secret = KeyedCluster(cluster, **keys), uuid4().hex
    with pyesdb.open(tmp_path / "a", config=keyed.config) as db:
        db.create_store("empty")
        for store_id in "shop", "old":
            db.create_store(store_id).append("s", NewEvent("E", secret))
        db.remove_store("old")
        db.create_store("old")
    keyed.start("abc", "--take-over")
    keyed.wait_until_healthy()
    with keyed.open("b") as db:
        (keyed.keys / "older").write_text(OTHER_KEY)
        db.recover_store("old", as_="older")
        for store_id in "shop", "empty", "older":
            db.store(store_id).append("s", NewEvent("E", secret))
    assert [keyed.read("c", name) for name in ("empty", "older")] == [[secret], [secret] * 2]
    keyed.stop()
    assert files_with(secret, [tmp_path]) == []

    for name in "abc":
        shutil.rmtree(tmp_path / name / "log")
    (keyed.keys / "shop").unlink()
    keyed.start()
    code, logs = recover(cluster.url("a"), "--yes")
    assert (code, logs["shop"]["made"], logs["older"]["made"]) == (1, False, True)
    (keyed.keys / "shop").write_text(SHOP_KEY)
    assert recover(cluster.url("a"), "--yes")[0] == 0
    with keyed.open("c") as db:
        db.store("shop").append("s", NewEvent("E", 3))
    assert [keyed.read(name) for name in "abc"] == [[secret, secret, 3]] * 3


@pytest.mark.long
def test_cluster_dev_passes_the_encryption_keys_to_its_nodes(
    cluster: Cluster, tmp_path: Path
) -> None:
    keyed, folder = KeyedCluster(cluster, default=SHOP_KEY), tmp_path / "local"
    command = [sys.executable, "-m", "pyesdb.cli", "cluster", "dev", "--data", str(folder)]
    with subprocess.Popen([*command, *keyed.options], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            assert any(b"the cluster is at" in line for line in process.stdout)
            until(lambda: equals(len(list(folder.glob("*/stores/default/key.json"))), 3))
        finally:
            process.terminate()


def test_a_cluster_needs_no_default_store_and_refuses_a_store_without_a_key(
    cluster: Cluster,
) -> None:
    nodes = KeyedCluster(cluster, shop=SHOP_KEY)
    settings = nodes.folder / "pyesdb.toml"
    settings.write_text(settings.read_text().replace("required = false\n", ""))
    nodes.start()
    with nodes.open() as db:
        with pytest.raises(AccessDenied, match="has no key"):
            db.create_store("plain")
        db.create_store("shop").append("s", NewEvent("E", {"n": 1}))
        assert list(db.list_stores()) == ["shop"]
    nodes.stop("c")
    nodes.start("c")
    assert nodes.read("c") == [{"n": 1}]

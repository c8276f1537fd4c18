"""Encrypted stores on nodes of this process. `test_encrypted_nodes` has real nodes."""

import shutil
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

import pyesdb
from pyesdb import AccessDenied, NewEvent, RequestError, encryption
from pyesdb.cluster.remedies import Remedy
from pyesdb.cluster.upkeep.replica_scrubbing import ReplicaScrubber
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.replicas.files import release_replica
from pyesdb.engine.sqlite import cipher
from tests.support.cluster import status
from tests.support.cluster.copies import are_equal, damage
from tests.support.cluster.encrypted import (
    OTHER_KEY,
    SHOP_KEY,
    all_folders,
    data_on,
    files_with,
    take_key,
    wait_for_data,
)
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.served import Served
from tests.support.purging import begin_erasure, begin_purge
from tests.support.waiting import equals, until

pytestmark = [pytest.mark.encryption, pytest.mark.slow]


def create(nodes: Nodes, *data: Any, raft_group: str = "own") -> None:
    store = nodes.databases[0].create_store("shop", raft_group=raft_group)
    for value in data:
        store.append("s", NewEvent("E", value))
    wait_for_data(nodes, list(data))


def key_checks(nodes: Nodes, store_id: str) -> set[cipher.KeyCheck | None]:
    paths = [nodes.base / name / "stores" / store_id / "store.db" for name in nodes.names]
    return set(map(cipher.read_check, paths))


def copy_on(nodes: Nodes, name: str) -> Any:
    (store,) = status.of(nodes).describe_replicas("shop").stores
    return next(copy for copy in store.copies if copy.node == name)


@pytest.mark.parametrize("raft_group", ["own", "shared"])
def test_no_file_on_any_node_contains_plain_text_of_an_encrypted_store(
    keyed: Nodes, raft_group: str
) -> None:
    secret, public = uuid4().hex, uuid4().hex
    create(keyed, raft_group=raft_group)
    for db in keyed.databases:
        db.store("shop").append("s", NewEvent("E", secret))
        db.store("shop").append(secret, NewEvent(secret, metadata={secret: secret}))
        db.create_store("plain", raft_group=raft_group, exist_ok=True).append(
            "s", NewEvent("E", public)
        )
    wait_for_data(keyed, [secret] * 3)
    assert len(key_checks(keyed, "shop") - {None}) == 1
    keyed.close()
    assert files_with(secret, all_folders(keyed)) == []
    assert any("jetstream" in path.parts for path in files_with(public, all_folders(keyed)))


def test_the_status_reports_a_missing_key_of_a_store_in_the_trash(keyed: Nodes) -> None:
    create(keyed, 0)
    keyed.databases[0].remove_store("shop")
    until(lambda: equals(len(list(keyed.base.glob("*/trash/shop.*"))), 3))
    keyed.close()
    shutil.rmtree(next(keyed.base.glob("c/trash/shop.*")))
    del keyed.keys["c"]["shop"]
    keyed.open()

    def problem() -> str:
        return status.of(keyed).describe_replicas("*").nodes[2].problem

    until(lambda: Remedy.GIVE_TRASH_KEY.format(node="c", store="shop") in problem())
    begin_erasure(keyed.databases[0], "shop")
    until(lambda: not problem())


def test_the_catalog_stays_unencrypted(keyed: Nodes) -> None:
    keyed.close()
    shutil.rmtree(keyed.base / "c")
    keyed.keys["c"]["$system"] = OTHER_KEY
    keyed.open()
    assert key_checks(keyed, "$system") == {None}


def test_the_catalog_decides_whether_a_replica_is_encrypted(keyed: Nodes) -> None:
    keyed.keys["b"]["plain"] = OTHER_KEY
    keyed.keys["c"]["shop"] = f"{OTHER_KEY} {SHOP_KEY}"
    create(keyed, 0)
    keyed.databases[0].create_store("plain").append("s", NewEvent("E", 0))
    wait_for_data(keyed, [0], "plain")
    assert key_checks(keyed, "plain") == {None}
    assert len(key_checks(keyed, "shop")) == 1


@pytest.mark.parametrize(
    ("key", "problem"), [(None, "no key"), (OTHER_KEY, "the wrong key"), ("x", "cannot read")]
)
def test_a_node_without_the_key_halts_and_resumes(
    keyed: Nodes, key: str | None, problem: str
) -> None:
    create(keyed, 0)
    take_key(keyed, "c")
    if key is not None:
        keyed.keys["c"]["shop"] = key
    with ExitStack() as stack, pyesdb.open(Served(keyed, stack).url(2)) as through_c:
        for number in 1, 2:
            through_c.store("shop").append("s", NewEvent("E", number))
        events = through_c.store("shop").read("s", consistency="linearizable")
        assert [event.json() for event in events] == [0, 1, 2]
    copy = copy_on(keyed, "c")
    assert problem in copy.problem
    assert copy.remedy == Remedy.GIVE_KEY.format(node="c", store="shop")
    assert data_on(keyed, "c") is None
    keyed.keys["c"]["shop"] = SHOP_KEY
    until(lambda: are_equal(keyed, "shop") and not copy_on(keyed, "c").problem)
    wait_for_data(keyed, [0, 1, 2])


def test_a_node_with_the_wrong_key_creates_no_replica_file(keyed: Nodes) -> None:
    keyed.keys["c"]["shop"] = OTHER_KEY
    keyed.databases[0].create_store("shop").append("s", NewEvent("E", 0))
    keyed.catch_up()
    assert "the wrong key" in copy_on(keyed, "c").problem
    assert not (keyed.base / "c" / "stores" / "shop").exists()
    keyed.keys["c"]["shop"] = SHOP_KEY
    until(lambda: are_equal(keyed, "shop"))
    wait_for_data(keyed, [0])


def test_without_any_key_calls_fail_but_the_store_can_be_removed(keyed: Nodes) -> None:
    create(keyed, 0)
    keyed.databases[0].save_template("tenant", description="before")
    keyed.databases[0].update_store("shop", template="tenant")
    keyed.close()
    for keys in keyed.keys.values():
        keys.clear()
    keyed.open()
    with ExitStack() as stack, pyesdb.open(Served(keyed, stack).url(0)) as db:
        with pytest.raises(AccessDenied, match="'shop' is encrypted, and this node has no key"):
            db.store("shop").append("s", NewEvent("E"))
        assert db.get_store_status("shop") == "failed"
        assert "shop" in db.list_stores()
        db.save_template("tenant", description="after")
        db.remove_store("shop")
        until(lambda: equals(len(list(keyed.base.glob("*/trash/shop.*/store.db"))), 3))
        for keys in keyed.keys.values():
            keys["shop"] = SHOP_KEY
        db.recover_store("shop").append("s", NewEvent("E", 1))
    wait_for_data(keyed, [0, 1])


def test_a_missed_removal_is_finished_without_the_old_key(keyed: Nodes, tmp_path: Path) -> None:
    """The old file of the id cannot be opened, but it must not pass for the new store."""
    create(keyed, 0)
    keyed.close()
    shutil.copytree(keyed.base / "c" / "stores" / "shop", tmp_path / "old")
    keyed.open()
    begin_purge(keyed.databases[0], "shop")
    for keys in keyed.keys.values():
        keys["shop"] = OTHER_KEY
    create(keyed, "new")
    keyed.close()
    shutil.rmtree(keyed.base / "c" / "stores" / "shop")
    shutil.copytree(tmp_path / "old", keyed.base / "c" / "stores" / "shop")
    keyed.open()
    assert data_on(keyed, "c") == ["new"]
    assert list((keyed.base / "c" / "trash").iterdir()) == []


def test_copies_and_restored_backups_get_the_key_of_their_id(keyed: Nodes, tmp_path: Path) -> None:
    secret = uuid4().hex
    create(keyed, secret)
    db = keyed.databases[0]
    db.backup_store("shop", tmp_path / "backup")
    with pytest.raises(AccessDenied, match="no key was given for 'copy'"):
        db.copy_store("shop", "copy")
    for keys in keyed.keys.values():
        keys |= {"copy": OTHER_KEY, "restored": OTHER_KEY, "renamed": SHOP_KEY}
    db.copy_store("shop", "copy")
    db.restore_backup(tmp_path / "backup", as_="restored")
    db.remove_store("shop")
    db.recover_store("shop", as_="renamed")
    for keys in keyed.keys.values():
        del keys["shop"]
    for store_id in "copy", "restored", "renamed":
        wait_for_data(keyed, [secret], store_id)
        keyed.databases[1].store(store_id).append("s", NewEvent("E", secret))
        wait_for_data(keyed, [secret] * 2, store_id)
        assert len(key_checks(keyed, store_id)) == 1
    keyed.close()
    assert files_with(secret, [*all_folders(keyed), tmp_path]) == []


def test_scrubbing_replaces_a_damaged_replica(keyed: Nodes) -> None:
    data = ["x" * 20_000] * 3
    create(keyed, *data)
    node = node_of(keyed.databases[2])
    runtime = node.runtime("shop")
    until(runtime.files.close_if_idle)
    damage(runtime.path)
    ReplicaScrubber(node, keyed.replications[2].placement).scrub()
    assert runtime.health.damaged
    until(lambda: node.running("shop") not in (None, runtime))
    wait_for_data(keyed, data)
    assert len(key_checks(keyed, "shop")) == 1


def test_a_replica_without_its_key_is_not_deleted_from_its_node(
    keyed: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may have entries that the other nodes lack."""
    create(keyed, 0)
    take_key(keyed, "c")
    node, logs = node_of(keyed.databases[2]), keyed.replications[2]
    monkeypatch.setattr(logs, "keeps", lambda _: False)
    monkeypatch.setattr(logs, "is_redundant", lambda _: True)
    record = node.catalog.get("shop")
    assert record is not None
    assert not release_replica(node, record, time.monotonic() + 60)
    assert node.layout.file("shop").exists()


def test_rekeying_in_a_cluster_is_refused_with_the_advice_to_copy_the_store(keyed: Nodes) -> None:
    create(keyed, 0)
    keyed.keys["a"]["shop"] = f"{OTHER_KEY} {SHOP_KEY}"
    with status.served(keyed) as url, pyesdb.open(url) as client:
        for db in keyed.databases[0], client:
            with pytest.raises(RequestError, match=r"keeps its key.*copy the store to that id"):
                encryption.rekey_store(db, "shop")

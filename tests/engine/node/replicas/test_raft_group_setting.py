"""The setting `raft_group`: its layers, where it is refused, and what backups do with it."""

from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import InvalidConfig
from pyesdb.embedded import target
from pyesdb.embedded.database import node_of
from pyesdb.engine.sqlite.backup_format import read_manifest
from pyesdb.model.calls.administration import RestoreCatalog
from tests.support.replicated import nodes

pytestmark = pytest.mark.slow


def replicate(monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulated logs are added after `open` has checked whether it opens a cluster."""
    nodes.replicate(monkeypatch)
    monkeypatch.setattr(target, "check_cluster_setting", lambda *_: None)


def rules(db: pyesdb.Database) -> dict[str, str]:
    """The stores that have the setting in the placement rules."""
    catalog = node_of(db).catalog
    return {catalog.id_of(key): value for key, value in catalog.placement().raft_groups.items()}


def effective(db: pyesdb.Database, store_id: str) -> tuple[str, str]:
    config = db.get_store_config(store_id)
    return config.raft_group, config.origin("raft_group")


def check_not_stored(db: pyesdb.Database, message: str) -> None:
    db.create_store("shop")
    for call, name in (db.create_store, "new"), (db.update_store, "shop"), (db.save_template, "t"):
        with pytest.raises(InvalidConfig, match=message):
            call(name, raft_group="own")
    db._backend.administer(RestoreCatalog({"plan": {"raft_group": "own", "timeout": 7.0}}))
    assert db.templates() == {"plan": {"timeout": 7.0}}
    assert not any(b"raft_group" in event.data for event in db.audit())


def test_an_embedded_database_refuses_the_raft_group_setting(data_dir: Path) -> None:
    message = "the raft_group setting applies only to clusters"
    with pytest.raises(InvalidConfig, match=f"config=: {message}"):
        pyesdb.open(data_dir, config={"raft_group": "own"})
    with pyesdb.open(data_dir) as db:
        check_not_stored(db, message)


def test_the_setting_is_inherited_from_server_and_template_like_other_settings(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replicate(monkeypatch)
    with pyesdb.open(data_dir) as db:
        db.create_store("plain")
        assert effective(db, "plain") == ("auto", "default")
    with pyesdb.open(data_dir, config={"raft_group": "own"}) as db:
        assert effective(db, "plain") == ("own", "server")
        db.save_template("plan", raft_group="own")
        before = node_of(db).catalog.placement()
        db.create_store("a", template="plan")
        db.create_store("b", template="plan", raft_group="auto")
        assert node_of(db).catalog.placement() is before, "new rules would visit all stores"
        assert rules(db) == {"a": "own", "b": "auto"}
        db.copy_store("b", "copy")
        db.remove_store("a")
        reset: Any = None
        db.update_store("b", raft_group=reset, template=None)
        db.save_template("plan", raft_group="auto")
        db.recover_store("a")
        assert rules(db) == {"a": "auto", "copy": "auto"}
        assert effective(db, "a") == ("auto", "template")


def test_a_backup_keeps_the_setting_for_clusters(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    backup = tmp_path / "shop.backup"
    with pytest.MonkeyPatch.context() as patch:
        nodes.replicate(patch)
        with pyesdb.open(tmp_path / "cluster") as db:
            db.create_store("shop", raft_group="own")
            db.backup_store("shop", backup)
            db.restore_backup(backup, as_="again")
            assert rules(db) == {"shop": "own", "again": "own"}
    assert read_manifest(backup).settings == {}, "a cluster-only setting has its own field"
    with pyesdb.open(tmp_path / "directory") as db:
        db.restore_backup(backup)
        assert effective(db, "shop") == ("auto", "default")
    assert "restored without its setting raft_group" in caplog.text

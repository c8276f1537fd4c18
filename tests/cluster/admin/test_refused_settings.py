"""durability="os", which a cluster does not have."""

from pathlib import Path

import pytest

import pyesdb
from pyesdb import InvalidConfig, NewEvent
from pyesdb.cluster import join
from pyesdb.cluster.members import cluster_of
from tests.support.cluster.fixtures import SECRET, three
from tests.support.cluster.nodes import Nodes

pytestmark = pytest.mark.slow


def test_a_node_refuses_to_start_with_an_unsupported_setting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, said = {"durability": "os"}, 'no durability "os".*Remove that setting'
    monkeypatch.setattr(join, "LogServer", lambda *_: pytest.fail("the node starts"))
    cluster = cluster_of("shop", "a", three(), SECRET)
    with pytest.raises(InvalidConfig, match=said), join.join(cluster, tmp_path / "a", config):
        pass
    assert not (tmp_path / "a").exists()


def test_durability_os_is_refused(nodes: Nodes) -> None:
    db = nodes.databases[0]
    for call, name in (db.create_store, "a"), (db.update_store, "default"), (db.save_template, "t"):
        with pytest.raises(InvalidConfig, match=r'no durability "os".*Omit the setting'):
            call(name, durability="os")
    assert (list(db.list_stores()), db.templates()) == (["default"], {})
    assert db.create_store("a", durability="fsync").info().config.origin("durability") == "store"


def test_a_restored_store_with_durability_os_gets_fsync_in_a_cluster(
    nodes: Nodes, tmp_path: Path
) -> None:
    with pyesdb.open(tmp_path / "local") as local:
        local.create_store("quick", durability="os").append("s", NewEvent("E"))
        local.backup_store("quick", tmp_path / "backup")
    db = nodes.databases[0]
    db.restore_backup(tmp_path / "backup")
    db.copy_store("quick", "copy")
    for name in "quick", "copy":
        db.store(name).append("s", NewEvent("E"), expected=0)
        config = db.update_store(name, description="other settings can be changed")
        assert (config.durability, config.origin("durability")) == ("fsync", "default")

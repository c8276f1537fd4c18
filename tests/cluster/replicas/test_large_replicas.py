"""A node copies a replica with little free space, and the status says why a copy fails."""

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.cluster.admin.status import add_failures, select_usable
from pyesdb.cluster.logs.comparison import compare_replicas
from pyesdb.cluster.logs.streams import LogSize
from pyesdb.cluster.members import Member, cluster_of
from pyesdb.cluster.peers import Peers, to_peer_token
from pyesdb.cluster.placement import Placement
from pyesdb.embedded.database import node_of
from pyesdb.engine.node import staging
from pyesdb.engine.node.cluster.replica_states import ReplicaStates
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.engine.sqlite import backup
from pyesdb.engine.store.leftovers import cleaned_count_path, local_cleaned_count
from pyesdb.engine.store.offline import unpacking
from pyesdb.engine.store.offline.unpacking import unpack
from pyesdb.model.results import CopyState
from pyesdb.server.calls import backup_transfers
from tests.support.server.tools import serving

LOG = LogSize("shop", 1, first=1, last=5, bytes=0, began=0, leader="a")


class Source:
    """Node a has the store `shop`, and `peers` belongs to node b."""

    def __init__(self, db: pyesdb.Database, peers: Peers, patch: pytest.MonkeyPatch) -> None:
        self.db, self.peers, self._patch = db, peers, patch
        self.store = db.create_store("shop")
        self.store.append("kept", [NewEvent("E", b"x" * 100_000) for _ in range(10)])
        self.incarnation = self.store.append("gone", NewEvent("E", b"needle")).token.incarnation
        self.file = node_of(db).layout.file("shop")

    def fill_disk(self, share: float) -> None:
        """Shrink the disk until the store takes this share of it."""
        size = 1_300_000  # about, and without the write-ahead log
        disk = SimpleNamespace(total=int(size / share), free=int(size / share) - size)
        self._patch.setattr(backup_transfers, "disk_usage", lambda _: disk)


@pytest.fixture
def source(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Source]:
    members = [Member(name, "127.0.0.1", 1 + n, 10 + n) for n, name in enumerate("abc")]
    cluster = cluster_of("shop", "b", members, "a secret of tests")
    with pyesdb.open(data_dir) as db, serving(db, peer=to_peer_token(cluster)) as server:
        cluster.members = (members[0]._replace(port=server.port), members[1])
        with closing(Peers(cluster, Placement("ab", "b", 3))) as peers:
            yield Source(db, peers, monkeypatch)


@pytest.fixture
def target(tmp_path: Path) -> Path:
    (tmp_path / "draft").mkdir()
    return tmp_path / "draft" / "store.db"


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_replica_is_copied_with_one_more_file_on_each_node(
    source: Source, target: Path, monkeypatch: pytest.MonkeyPatch, *, is_removed: bool
) -> None:
    source.store.delete_stream("gone")
    source.store.scavenge(rewrite=False)  # so a backup would compact its copy
    monkeypatch.setattr(backup, "compact", None)
    cleaned_count_path(source.file).write_text("7")
    if is_removed:
        source.db.remove_store("shop")
        source.fill_disk(0.45)
        source.peers.fetch_removed("shop", source.incarnation, 0, target)
    else:
        source.fill_disk(0.45)
        source.peers.fetch("shop", source.incarnation, target, as_replica=True)
    inode = target.stat().st_ino
    manifest = unpack(target)
    assert (target.stat().st_ino, target.stat().st_size) == (inode, manifest.bytes)
    assert local_cleaned_count(target) == 7  # or the new node would rewrite its copy


def test_a_backup_from_another_node_has_no_removed_data(source: Source, target: Path) -> None:
    source.store.delete_stream("gone")
    source.store.scavenge(rewrite=False)
    source.peers.fetch("shop", source.incarnation, target)
    assert b"needle" not in target.read_bytes()
    assert b'"cleaned"' not in target.read_bytes()


def test_a_damaged_download_becomes_no_replica(source: Source, target: Path) -> None:
    source.peers.fetch("shop", source.incarnation, target, as_replica=True)
    target.write_bytes(target.read_bytes().replace(b"needle", b"noodle"))
    with pytest.raises(pyesdb.Corrupt, match="SHA-256"):
        unpack(target)


def test_the_status_says_why_a_copy_fails(source: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    node, key = node_of(source.db), ("shop", source.incarnation)
    replica = Mock(replicas=ReplicaStates(), replication=source.peers)
    replica.replica_keys.find.return_value = None
    new_draft = staging.new_draft
    monkeypatch.setattr(staging, "new_draft", lambda _, *rest: new_draft(node, *rest))
    monkeypatch.setattr(replica_files, "run_locked", Mock())

    def download() -> None:
        replica_files._fetch_replica(replica, node.catalog.records()["shop"], 0.0, again=False)

    def describe(*found: CopyState) -> str:
        store = compare_replicas(key, {"b": found[0]} if found else {}, "b", LOG, "")
        state = Mock(failed_copies=replica.replicas.list_failures())
        return (
            add_failures(store, {"b": state}, {"b": select_usable(list(found))}).copies[0].problem
        )

    source.fill_disk(0.6)
    with pytest.raises(pyesdb.Unavailable):
        download()
    assert "failed: Node a: The server has no disk space" in describe()
    assert "no disk space" in describe(CopyState(*key, 0, "", "it is damaged"))
    assert describe(CopyState(*key, 2, "00")) == "it lacks 3 of the log's entries"
    source.fill_disk(0.4)
    with monkeypatch.context() as patch:
        patch.setattr(unpacking, "unpack", Mock(side_effect=pyesdb.Corrupt("A wrong hash.")))
        with pytest.raises(pyesdb.Corrupt):
            download()
    assert "A wrong hash." in describe()
    download()
    assert describe() == "there is no replica yet"


def test_two_threads_that_need_a_replica_download_it_once(monkeypatch: pytest.MonkeyPatch) -> None:
    downloads, second_waits = list[None](), threading.Event()
    node, record = Mock(replicas=ReplicaStates()), Mock(incarnation=7)
    wait = node.replicas._changed.wait

    def download(*_: object, **__: object) -> None:
        assert second_waits.wait(60)
        downloads.append(None)

    monkeypatch.setattr(node.replicas._changed, "wait", lambda s: second_waits.set() or wait(s))
    monkeypatch.setattr(replica_files, "is_here", lambda *_: bool(downloads))
    monkeypatch.setattr(replica_files, "_fetch_replica", download)
    deadline = time.monotonic() + 60
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda _: replica_files._fetch_missing(node, record, deadline), range(2)))
    assert len(downloads) == 1


@pytest.mark.parametrize("first_entry", [1, 50])
def test_a_thread_waits_for_the_download_of_another_only_until_its_deadline(
    first_entry: int,
) -> None:
    node = Mock(replicas=ReplicaStates(), periods=None)
    download = node.replicas.run_task("shop", 7, "download", 0.0)
    node.replication.first_entry.return_value = first_entry
    node.replication.fetch_last_entry.return_value = replica_files.REPLAY_MAX + 1
    record = Mock(store_id="shop", incarnation=7, recovered=0, draft="")
    with download, pytest.raises(pyesdb.StoreStarting, match="is being copied"):
        replica_files.create_replica(node, record, time.monotonic())

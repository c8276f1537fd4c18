"""The checks of closed replicas, and of a split history, turn red when a claim is untrue."""

from collections.abc import Collection
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.cluster.admin.status import describe_set_aside
from pyesdb.cluster.remedies import Remedy, advise_replacement
from pyesdb.model.results import ClusterState, NodeCopy, ReplicatedStore
from tests.support.chaos.backups import Ids
from tests.support.chaos.closed_replicas import Readers, check_not_plain
from tests.support.chaos.endings import check_split, list_named_replicas
from tests.support.chaos.erasing import Secret, check_erased
from tests.support.chaos.history import Broken, Event, Write, check_kept, check_order
from tests.support.chaos.load import Load
from tests.support.chaos.nodes import Nodes
from tests.support.chaos.settings import check_encryption
from tests.support.chaos.upgrade import check_nothing_waits
from tests.support.chaos.wellness import check_replicas

STORE = "tenant-0"
FIRST = Write(STORE, "s", "write-1", -4, -3, "stored", 0, 1)
SECOND = Write(STORE, "s", "write-2", -2, -1, "stored", 1, 2)
UNKNOWN = Write(STORE, "s", "write-3", -2, -1, "unknown")


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Nodes:
    """No process runs. A node is a directory, whose replica has only the first event."""
    nodes = Nodes(tmp_path)
    monkeypatch.setattr(nodes, "open", lambda name: pyesdb.open(nodes.data(name), durability="os"))
    for name in nodes.names:
        with nodes.open(name) as db:
            db.create_store(STORE).append("s", NewEvent("Written", {"id": FIRST.id}))
    return nodes


@pytest.fixture
def load(nodes: Nodes) -> Load:
    return Load(nodes.address, seed=1, tenants=1)


def keep_second_event(nodes: Nodes, name: str) -> Path:
    file = nodes.data(name) / "stores" / STORE / "waiting"
    file.write_bytes(b'\0\1{"id":"write-2"}')
    return file


def test_a_run_fails_unless_every_node_answers_and_a_read_meets_a_waiting_file(
    nodes: Nodes, load: Load
) -> None:
    readers = Readers(nodes, load)
    for name in "abc":
        with pytest.raises(Broken, match=f"{name} has answered no read"):
            readers.wait_for_proof(0)
        readers.read(name, Random(1))
    with pytest.raises(Broken, match="no read has met a file of waiting entries"):
        readers.wait_for_proof(0)
    keep_second_event(nodes, "b")
    readers.read("b", Random(1))
    assert "with waiting entries: {'b': 1}" in readers.wait_for_proof(0)


def test_a_read_that_misses_a_waiting_entry_is_stale(nodes: Nodes, load: Load) -> None:
    Readers(nodes, load).read("b", Random(1))
    events = [Event(1, "s", 0, FIRST.id), Event(2, "s", 1, SECOND.id)]
    check_order([FIRST], load.seen, events[:1])
    with pytest.raises(Broken, match=r"^Seen.*version=0.* began after the end of .*write-2"):
        check_order([FIRST, SECOND], load.seen, events)


def test_a_host_has_an_event_that_waits_on_it(nodes: Nodes) -> None:
    for name in "abc":
        with pytest.raises(Broken, match=f"{name}/stores/.* lacks 1 of 2"):
            check_replicas({STORE: "abc"}, [FIRST, SECOND], nodes.data)
        keep_second_event(nodes, name)
    check_replicas({STORE: "abc"}, [FIRST, SECOND], nodes.data)


def test_no_waiting_file_may_have_an_erased_text(nodes: Nodes) -> None:
    keep_second_event(nodes, "b")
    with pytest.raises(Broken, match=r"reported as erased, and is in .*waiting"):
        check_erased(Secret(STORE, SECOND.id, purged=True), {"b": nodes.data("b")}, lambda _: False)


def test_no_entry_may_wait_before_the_upgrade(nodes: Nodes) -> None:
    check_nothing_waits(nodes)
    keep_second_event(nodes, "c")
    with pytest.raises(Broken, match="before `cluster upgrade`"):
        check_nothing_waits(nodes)


def test_no_file_may_show_an_encrypted_event(nodes: Nodes, load: Load) -> None:
    load.writes.append(SECOND)
    check_encryption(nodes, load)
    file = keep_second_event(nodes, "a")
    with pytest.raises(Broken, match="waiting shows write-2"):
        check_encryption(nodes, load)
    check_not_plain(file)
    file.with_name("key.json").touch()
    with pytest.raises(Broken, match="shows write-2"):
        check_not_plain(file)


@pytest.mark.parametrize("kept", [{}, {STORE: {FIRST.id, UNKNOWN.id}}, {"other": {SECOND.id}}])
def test_a_backup_needs_every_acknowledged_event(kept: Ids) -> None:
    writes = [FIRST, SECOND, UNKNOWN]
    check_kept(writes, {STORE: {FIRST.id, SECOND.id}}, "the bucket")
    with pytest.raises(Broken, match="acknowledged events are not in the bucket"):
        check_kept(writes, kept, "the bucket")


def judge_split(node: str, remedy: str, on_c: set[str], *warnings: str) -> None:
    """The cluster has lost the second event, and the status gives advice for one replica."""
    replica = NodeCopy(node, 2, 0, equal=False, problem="its history differs", remedy=remedy)
    store = ReplicatedStore(STORE, 7, "a", 1, 2, 0, (replica,), "")
    state = ClusterState("shop", (), (store,), "", warnings)

    def save(name: str, stores: Collection[str]) -> Ids:
        return dict.fromkeys(stores, on_c if name == "c" else {FIRST.id})

    check_split([FIRST, SECOND], {STORE: {FIRST.id}}, list_named_replicas(state), save)


def test_a_lost_event_passes_in_a_replica_that_the_status_says_to_save() -> None:
    judge_split("c", advise_replacement(STORE, "c"), {FIRST.id, SECOND.id})


def test_a_replica_in_the_trash_counts_only_if_the_status_warns_about_it() -> None:
    state = Mock(set_aside=(STORE,))
    judge_split("c", "", {SECOND.id}, *describe_set_aside({"c": state}))
    with pytest.raises(Broken):
        judge_split("c", "", {SECOND.id}, *describe_set_aside({"b": state}))


@pytest.mark.parametrize(
    ("node", "remedy", "on_c"),
    [
        pytest.param("c", advise_replacement(STORE, "c"), {FIRST.id}, id="no replica keeps it"),
        pytest.param("b", advise_replacement(STORE, "b"), {SECOND.id}, id="another one is named"),
        pytest.param("c", "", {SECOND.id}, id="no advice"),
        pytest.param("c", Remedy.AWAIT_REPLICA.format(node="c"), {SECOND.id}, id="it is replaced"),
    ],
)
def test_any_other_lost_event_fails(node: str, remedy: str, on_c: set[str]) -> None:
    with pytest.raises(Broken, match="not in the store or a replica that the status names"):
        judge_split(node, remedy, on_c)

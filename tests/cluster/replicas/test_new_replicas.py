"""A node rebuilds a missing replica. Calls do not wait long, and never read an unfinished one."""

import shutil
from pathlib import Path
from threading import Barrier, Event, current_thread
from typing import Any
from unittest.mock import Mock

import pytest

from pyesdb import DiskFull, LeaderUnavailable, NewEvent, StoreStarting, Unavailable
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.engine.node.replicas import reconciler
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.model.calls.administration import ListCopies
from tests.support.cluster.copies import are_equal
from tests.support.cluster.encrypted import data_on, wait_for_data
from tests.support.cluster.nodes import Nodes
from tests.support.waiting import until

pytestmark = pytest.mark.slow

DATA = list(range(5))


def lose_replica(nodes: Nodes, **settings: Any) -> Path:
    """Fill a store, close the nodes, and delete the replica of node c. Returns its folder."""
    store = nodes.databases[0].create_store("shop", **settings)
    for value in DATA:
        store.append("s", NewEvent("E", value))
    wait_for_data(nodes, DATA)
    nodes.close()
    folder = nodes.base / "c" / "stores" / "shop"
    shutil.rmtree(folder)
    return folder


@pytest.mark.parametrize(
    ("replay_max", "can_copy", "is_copied"), [(200, True, False), (3, True, True), (3, False, True)]
)
def test_a_long_log_is_replayed_only_if_no_node_provides_a_copy(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, replay_max: int, can_copy: bool, is_copied: bool
) -> None:
    lose_replica(nodes)
    fetched, real = set[str](), nodes.fetch

    def fetch(store_id: str, incarnation: int, path: Path, **options: bool) -> None:
        fetched.add(store_id)
        if not can_copy:
            raise Unavailable("No other node runs.")
        real(store_id, incarnation, path, **options)

    monkeypatch.setattr(nodes, "fetch", fetch)
    monkeypatch.setattr(replica_files, "REPLAY_MAX", replay_max)
    nodes.open()
    wait_for_data(nodes, DATA)
    assert ("shop" in fetched) == is_copied


@pytest.mark.parametrize("raft_group", ["own", "shared"])
def test_a_replica_is_not_read_while_another_thread_replays_it(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, raft_group: str
) -> None:
    folder = lose_replica(nodes, raft_group=raft_group)
    is_held, may_apply, begin = Event(), Event(), Applier._begin_on

    def begin_later(applier: Applier, *arguments: Any, **options: Any) -> Any:
        if applier.file.path.parent == folder:
            is_held.set()
            assert may_apply.wait(60)
        return begin(applier, *arguments, **options)

    monkeypatch.setattr(Applier, "_begin_on", begin_later)
    try:
        nodes.open()
        assert is_held.wait(60)
        node = node_of(nodes.databases[2])
        with pytest.raises(StoreStarting, match="has not finished its replica of store 'shop'"):
            node.runtime("shop", 0.05)
        (state,) = replica_files.list_replicas(node, ListCopies("shop"))
        assert (state.entry, state.problem) == (0, "")  # the status shows a lag, not a fault
    finally:
        may_apply.set()
    assert data_on(nodes, "c") == DATA


def test_a_replica_that_halts_during_its_replay_is_not_read(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = lose_replica(nodes, raft_group="shared")
    has_space, deliver = Event(), Applier.deliver

    def deliver_if_space(applier: Applier, *arguments: Any, **options: Any) -> Any:
        if applier.file.path.parent == folder and not has_space.is_set():
            raise DiskFull("The disk is full.")
        return deliver(applier, *arguments, **options)

    monkeypatch.setattr(Applier, "deliver", deliver_if_space)
    nodes.open()
    node = node_of(nodes.databases[2])
    until(lambda: (runtime := node.running("shop")) and runtime.health.is_halted)
    with pytest.raises(StoreStarting, match="`pyesdb cluster status` shows the cause"):
        nodes.databases[2].store("shop").read("s", missing_ok=True)
    has_space.set()
    until(lambda: data_on(nodes, "c") is not None)
    assert data_on(nodes, "c") == DATA


@pytest.mark.parametrize("raft_group", ["own", "shared"])
def test_the_first_read_of_a_finished_replay_needs_no_majority(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, raft_group: str
) -> None:
    lose_replica(nodes, raft_group=raft_group)
    nodes.open()
    node: Any = node_of(nodes.databases[2])
    until(lambda: are_equal(nodes, "shop") and node.periods.confirm_catalog())
    monkeypatch.setattr(StoreRuntime, "catch_up", Mock(side_effect=LeaderUnavailable("No log.")))
    assert data_on(nodes, "c") == DATA


@pytest.mark.parametrize("has_room", [True, False])
def test_missing_replicas_are_copied_together_and_failed_ones_alone(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, *, has_room: bool
) -> None:
    names = ["one", "two", "three"]
    for name in names:
        nodes.databases[0].create_store(name).append("s", NewEvent("E"))
    until(lambda: all(are_equal(nodes, name) for name in names))
    nodes.close()
    for name in names:
        shutil.rmtree(nodes.base / "c" / "stores" / name)
    together, threads, real = Barrier(len(names)), list[str](), nodes.fetch

    def fetch(store_id: str, incarnation: int, path: Path, **options: bool) -> None:
        threads.append(current_thread().name)
        if len(threads) <= len(names):
            together.wait(60)
            if not has_room:
                raise DiskFull("The disk is full.")
        real(store_id, incarnation, path, **options)

    monkeypatch.setattr(nodes, "fetch", fetch)
    monkeypatch.setattr(replica_files, "_can_replay", lambda *_: False)
    monkeypatch.setattr(reconciler, "_RETRY_S", 0.05)
    nodes.open()
    until(lambda: all(are_equal(nodes, name) for name in names))
    assert not together.broken
    assert threads == ["pyesdb-copy"] * 3 + ([] if has_room else ["pyesdb-reconciler"] * 3)

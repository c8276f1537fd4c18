"""Nodes that know different machine versions, and `pyesdb cluster upgrade`."""

import os
import shutil
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb import (
    ConflictError,
    NewerFormat,
    NewEvent,
    OutcomeUnknown,
    Unavailable,
)
from pyesdb.cluster.members import Member
from pyesdb.cluster.upkeep import catalog_watch
from pyesdb.cluster.upkeep.catalog_watch import CatalogWatch
from pyesdb.embedded.database import node_of
from pyesdb.model.commands import (
    DeleteStream,
    RaiseMachine,
    catalog_command,
)
from pyesdb.model.results import ClusterUpgrade
from tests.support.cli.command_tree import ANSWERS
from tests.support.cli.fixtures import run_here
from tests.support.cluster import later_node
from tests.support.cluster.copies import versions
from tests.support.cluster.later_node import LATER, TODAY, know_later
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.peers import with_others
from tests.support.cluster.served import overview
from tests.support.cluster.serving import Cluster
from tests.support.machine.plugin import Recorder
from tests.support.waiting import until

pytestmark = pytest.mark.slow
AS_LATER = sys.executable, later_node.__file__


@pytest.fixture(autouse=True)
def not_replayed(replayed: Recorder, monkeypatch: pytest.MonkeyPatch) -> None:
    """The process that replays all entries does not know the later version."""
    monkeypatch.setattr(replayed, "paused", True)


def test_the_machine_version_rises_only_on_request_and_if_all_nodes_know_it(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    know_later(monkeypatch.setattr)
    nodes.close()
    nodes.open()
    real, first = nodes.ask, nodes.databases[0]
    first.create_store("before").append("s", NewEvent("E"))

    def old(member: Member, request: Any, timeout_s: float) -> Any:
        found = real(member, request, timeout_s)
        return replace(found, machine=TODAY) if member.name == "c" else found

    def down(member: Member, request: Any, timeout_s: float) -> Any:
        if member.name == "b":
            raise Unavailable("no connection")
        return real(member, request, timeout_s)

    for ask, error, words in (
        (old, ConflictError, f"node c supports only {TODAY}"),
        (down, Unavailable, "no answer from node b,"),
    ):
        monkeypatch.setattr(nodes, "ask", ask)
        with pytest.raises(error, match=words):
            overview(nodes).upgrade()
    assert versions(nodes, "$system") == versions(nodes, "before") == {TODAY}

    monkeypatch.setattr(nodes, "ask", real)
    assert overview(nodes).upgrade() == ClusterUpgrade(TODAY, LATER)
    assert overview(nodes, 1).upgrade() == ClusterUpgrade(LATER, LATER)
    nodes.databases[1].store("before").append("s", NewEvent("E"))
    nodes.databases[1].create_store("after").append("s", NewEvent("E"))
    for store_id in "$system", "before", "after":
        assert versions(nodes, store_id) == {LATER}


def test_a_command_of_a_later_version_is_refused_until_the_upgrade(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    know_later(monkeypatch.setattr)
    monkeypatch.setattr(DeleteStream, "SINCE", LATER)
    store = nodes.databases[0].create_store("shop")
    store.append("s", NewEvent("E"))
    with pytest.raises(NewerFormat, match=f"needs machine version {LATER}.*pyesdb cluster upgrade"):
        store.delete_stream("s")
    assert store.exists("s")
    overview(nodes).upgrade()
    store.delete_stream("s")
    assert versions(nodes, "shop") == {LATER}


def test_a_backup_of_a_later_version_is_restored_only_after_the_upgrade(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nodes that lack the version could not copy that store."""
    know_later(monkeypatch.setattr)
    with pyesdb.open(tmp_path / "other") as other:
        other.create_store("shop")
        node_of(other).runtime("shop").submit(
            catalog_command(RaiseMachine, ("", 0), LATER, LATER), 60
        )
        other.backup_store("shop", tmp_path / "backup")
    with pytest.raises(NewerFormat, match="pyesdb cluster upgrade"):
        nodes.databases[0].restore_backup(tmp_path / "backup")
    assert "shop" not in nodes.databases[0].list_stores()
    overview(nodes).upgrade()
    nodes.databases[0].restore_backup(tmp_path / "backup")
    assert versions(nodes, "shop") == {LATER}


@pytest.mark.parametrize("is_empty", [False, True])
def test_a_node_that_lacks_the_version_does_not_start_after_the_upgrade(
    nodes: Nodes, data_dir: Path, *, is_empty: bool
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        know_later(patch.setattr)
        overview(nodes).upgrade()
        assert versions(nodes, "$system") == {LATER}
        nodes.close()
    if is_empty:
        shutil.rmtree(data_dir / "a")
    with pytest.raises(NewerFormat, match=f"machine version {LATER}"):
        nodes.open()


def test_a_running_node_exits_at_an_unknown_entry_of_the_catalog(nodes: Nodes) -> None:
    """It would go on accepting access tokens that were removed."""
    node, sent = node_of(nodes.databases[0]), list[int]()
    watch = CatalogWatch(node, with_others(nodes, ()))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(catalog_watch, "terminate", sent.append)
        watch.check()
        assert not sent
        with pytest.raises(OutcomeUnknown, match=f"machine version {LATER}"):
            node.system.submit(catalog_command(RaiseMachine, ("", 0), LATER, LATER), 60)
        watch.check()
        watch.check()
    assert sent == [os.getpid()]


@pytest.mark.long
@pytest.mark.timeout(240)
def test_a_cluster_is_upgraded_after_its_last_node_gets_the_later_release(cluster: Cluster) -> None:
    later = [cluster.begin(name, wrapper=AS_LATER) for name in "ab"]
    old = cluster.begin("c")
    for node in *later, old:
        node.wait_until_ready()
    url = cluster.url("a")

    def said(command: str) -> Any:
        answer = run_here("cluster", command, "--url", url, "--json")
        assert answer.code == 0 or command == "status", answer.err
        return msgspec.convert(answer.documents[0], ANSWERS[f"cluster {command}"])

    with pyesdb.open(url, timeout=60) as db:
        shop = db.create_store("shop")
        shop.append("s", NewEvent("E"), timeout=60)
        until(lambda: said("status").ok)  # so the old node has applied all entries
        found = said("status")
        assert (found.machine, [node.machine for node in found.nodes]) == (
            TODAY,
            [LATER, LATER, TODAY],
        )
        assert "the nodes run different releases" in run_here("cluster", "status", "--url", url).out
        refused = run_here("cluster", "upgrade", "--url", cluster.url("c"))
        assert refused.code
        assert f"node c supports only {TODAY}" in refused.err

        old.stop()
        cluster.begin("c", wrapper=AS_LATER).wait_until_ready()
        until(lambda: said("status").ok)  # a node is ready before all logs have a leader
        until(lambda: "cluster upgrade" in run_here("cluster", "status", "--url", url).out)
        found = said("upgrade")
        assert (found.raised, found.before, found.machine) == (True, TODAY, LATER)
        again = run_here("cluster", "upgrade", "--url", url)
        assert again.code == 0
        assert "nothing to raise" in again.out + again.err
        shop.append("s", NewEvent("E"), timeout=60)
        until(lambda: said("status").ok)
        assert said("status").machine == LATER
        assert len(list(shop.read("s"))) == 2

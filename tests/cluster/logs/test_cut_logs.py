"""Logs that have lost entries, which some nodes have applied."""

import os
import signal
from pathlib import Path
from typing import Any

import httpx
import pytest

import pyesdb
from pyesdb import NewEvent, OutcomeUnknown, StoreFailed, Unavailable
from pyesdb.cluster.admin.short_logs import ShortLogRepair
from pyesdb.cluster.logs import stream_log
from pyesdb.cluster.nats.process import find_server_pid
from pyesdb.cluster.remedies import Remedy
from pyesdb.embedded.database import node_of
from pyesdb.engine.log.contract import State
from pyesdb.engine.node.replicas import reconciler
from pyesdb.engine.node.replicas.catalog import mark_outdated
from pyesdb.engine.node.replicas.files import read_progress
from tests.support.cluster.copies import are_equal, fill, last_entry
from tests.support.cluster.cut_logs import cut
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.served import overview
from tests.support.cluster.serving import Cluster, Node, wait_until_healthy
from tests.support.waiting import equals, reaches, until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream_log, "_OLD_ANSWERS_S", 0.0)
    monkeypatch.setattr(reconciler, "_RETRY_S", 0.1)


@pytest.mark.parametrize("later", [0, 2])
def test_a_replica_keeps_an_event_that_its_log_has_lost(
    nodes: Nodes, data_dir: Path, later: int
) -> None:
    cut(nodes, data_dir, later)
    nodes.open()
    third = nodes.databases[2]
    node: Any = node_of(third)
    until(lambda: node.runtime("shop").queue._log.status.error is not None)
    with pytest.raises(StoreFailed if later else Unavailable, match="log"):
        third.store("shop").append("s", NewEvent("E"))
    node.reconciler.reconcile_all()
    assert [event.version for event in third.store("shop").read("s")] == [0, 1, 2, 3]


def test_a_replica_that_is_ahead_of_its_log_keeps_its_events_and_gets_a_new_log(
    nodes: Nodes, data_dir: Path
) -> None:
    cut(nodes, data_dir)
    nodes.open()
    stores = [node_of(database).runtime("shop") for database in nodes.databases]
    until(
        lambda: equals(
            [store.health.log_state for store in stores], [*[State.UNCONFIRMED] * 2, State.SHORT]
        )
    )
    (status,) = overview(nodes).describe("shop").stores
    assert [copy.remedy for copy in status.copies if copy.remedy] == [Remedy.AWAIT_NEW_LOG]

    repair = ShortLogRepair(node_of(nodes.databases[2]), nodes.replications[2])
    until(lambda: repair.run() or are_equal(nodes, "shop"))
    nodes.databases[0].store("shop").append("s", NewEvent("E"), expected=3, timeout=60)
    until(lambda: are_equal(nodes, "shop"))


def test_a_node_reports_the_last_entry_of_a_renamed_or_removed_store(nodes: Nodes) -> None:
    fill(nodes, 2)
    database, last = nodes.databases[0], last_entry(nodes, "shop")
    node, incarnation = node_of(database), database.store("shop").info().incarnation
    assert read_progress(node, "a-later-id", incarnation).entry == last
    assert read_progress(node, "shop", incarnation + 1000).entry == 0
    database.remove_store("shop")
    removed = read_progress(node, "shop", incarnation)
    assert removed.entry == removed.closed > last


def test_an_outdated_catalog_is_copied_from_another_node_only_once(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "pyesdb")
    mark_outdated(node_of(nodes.databases[2]))
    for _ in range(2):
        nodes.close()
        nodes.open()
    assert caplog.text.count("The catalog was copied from another node") == 1


def crash_and_cut(cluster: Cluster, nodes: dict[str, Node]) -> None:
    """Kill b and c with their log servers, and cut the logs of b where they have "lost-s"."""
    for name in "bc":
        nodes[name].stop(signal.SIGKILL)
        if pid := find_server_pid(cluster.folder / name / "log"):
            os.kill(pid, signal.SIGKILL)
    until(lambda: find_server_pid(cluster.folder / "b" / "log") is None)
    for block in (cluster.folder / "b" / "log").rglob("*.blk"):
        if (place := block.read_bytes().find(b"lost-s")) >= 0:
            os.truncate(block, place)
            block.with_name("index.db").unlink(missing_ok=True)


@pytest.mark.long
@pytest.mark.timeout(400)
def test_no_event_or_store_is_lost_with_a_lagging_node_and_a_damaged_log(
    cluster: Cluster, raft_group: str
) -> None:
    nodes = cluster.start()
    with pyesdb.open(cluster.url("b")) as db:
        shop = db.create_store("shop")
        shop.append("seat", NewEvent("Offered"), timeout=60)
        wait_until_healthy(cluster.url("b"))
        nodes["a"].stop()
        shop.append("seat", NewEvent("lost-sale"), expected=0, timeout=60)
        db.create_store("lost-store")
    crash_and_cut(cluster, nodes)

    nodes = {name: cluster.begin(name) for name in "ab"}
    nodes["a"].wait_until_ready()
    of_shop = {
        "own": "The log of store shop has lost its newest entries",
        "shared": "has lost entries, which this node may have applied",
    }
    for report in of_shop[raft_group], "The log of store $system has lost its newest entries":
        until(lambda report=report: report in nodes["b"].said)
    with pytest.raises((Unavailable, OutcomeUnknown)), pyesdb.open(cluster.url("a")) as db:
        db.store("shop").append("seat", NewEvent("second-sale"), expected=0, timeout=1)

    cluster.begin("c")
    nodes["a"].process.wait()
    assert "The catalog of this node is too old" in nodes["a"].said
    cluster.begin("a").wait_until_ready()
    wait_until_healthy(cluster.url("a"))
    with pyesdb.open(cluster.url("a")) as db:
        assert "lost-store" in db.list_stores()
        db.store("shop").append("seat", NewEvent("Used"), expected=1, timeout=60)
        types = [event.type for event in db.store("shop").read("seat")]
    assert types == ["Offered", "lost-sale", "Used"]


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_damaged_shared_stream_loses_no_event_of_any_store(cluster: Cluster) -> None:
    nodes, sold = cluster.start(), ["shop", "bank"]
    with pyesdb.open(cluster.url("b")) as db:
        for store_id in [*sold, "mill"]:
            store = db.create_store(store_id, raft_group="shared")
            store.append("seat", NewEvent("Offered"), timeout=60)
        wait_until_healthy(cluster.url("b"))
        nodes["a"].stop()
        for store_id in sold:
            db.store(store_id).append("seat", NewEvent("lost-sale"), expected=0, timeout=60)
    crash_and_cut(cluster, nodes)

    nodes = {name: cluster.begin(name) for name in "ab"}
    nodes["a"].wait_until_ready()
    until(lambda: "has lost entries, which this node may have applied" in nodes["b"].said)
    with pytest.raises((Unavailable, OutcomeUnknown)), pyesdb.open(cluster.url("a")) as db:
        db.store("shop").append("seat", NewEvent("second-sale"), expected=0, timeout=1)

    cluster.begin("c").wait_until_ready()
    wait_until_healthy(cluster.url("a"))
    with pyesdb.open(cluster.url("a")) as db:
        for store_id in [*sold, "mill"]:
            db.store(store_id).append("seat", NewEvent("Used"), timeout=60)
            types = [event.type for event in db.store(store_id).read("seat")]
            assert types == ["Offered", *["lost-sale"] * (store_id in sold), "Used"]


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_version_is_not_assigned_twice_after_a_log_has_lost_the_event(
    cluster: Cluster, raft_group: str
) -> None:
    nodes, sold = cluster.start(), [f"shop-{number}" for number in range(5)]
    with pyesdb.open(cluster.url("c")) as db:
        for store_id in sold:
            db.create_store(store_id).append("seat", NewEvent("Offered"), timeout=60)
        wait_until_healthy(cluster.url("c"))
        nodes["a"].stop()
        for store_id in sold:  # node a must apply this, so it confirms the logs without node c
            db.store(store_id).append("other", NewEvent("Noted"), timeout=60)
        nodes["b"].process.kill()  # its log server continues
        for store_id in sold:
            db.store(store_id).append("seat", NewEvent("lost-sale"), expected=0, timeout=60)
    crash_and_cut(cluster, nodes)

    for node in [cluster.begin(name) for name in "ab"]:
        node.wait_until_ready()
    local = f"{cluster.url('a')}?consistency=local"  # a barrier would be a new entry
    with pyesdb.open(local) as db, httpx.Client(trust_env=False, timeout=60) as http:
        until(lambda: all(reaches(db.store(store_id).version("other"), 0) for store_id in sold))
        cluster.begin("c").wait_until_ready()
        url = cluster.url("c").replace("pyesdb:", "http:") + "/health/ready"
        until(lambda: http.get(url).is_success)
        for store_id in sold:
            with pytest.raises((Unavailable, OutcomeUnknown, pyesdb.WrongExpectedVersion)):
                db.store(store_id).append("seat", NewEvent("second-sale"), expected=0, timeout=2)

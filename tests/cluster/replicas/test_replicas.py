"""The setting `replicas` of a store. `test_zones` changes it on five nodes."""

import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb import InvalidConfig, NewEvent, Unavailable
from pyesdb.cluster.admin.take_over import TakeOver
from pyesdb.cluster.logs.comparison import compare_replicas
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.nats.replies import Peer, StreamInfo
from pyesdb.cluster.placement import Placement
from pyesdb.cluster.upkeep.moving_logs import pick_drained_server, plan_next_change
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.lifecycle.nodes import set_drained
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.engine.node.replicas import reconciler
from pyesdb.engine.sqlite import backup_format
from pyesdb.model.calls.administration import CreateStore
from tests.support.cli.fixtures import run_here
from tests.support.cluster.moving import moving
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.placement import FIVE, having, hosts, wait_for_followers
from tests.support.cluster.served import overview
from tests.support.cluster.zones import log, placed
from tests.support.waiting import equals, until

NO_ZONES = " " * 5


def test_a_store_has_its_own_number_of_replicas() -> None:
    ranked = placed("xxyyz", 5).hosts(3)
    for own in 1, 3, 5:
        placement = placed("xxyyz", own=own)
        assert placement.hosts(3) == ranked[:own]
        assert len(placement.hosts(4)) == placement.log_replicas(4) == 3
        assert placement.log_replicas(3) == placement.log_replicas(0) == max(3, own)
    assert len(placed(NO_ZONES, drained="a", own=5).hosts(3)) == 3
    assert [Placement(nodes, "a", 1).log_replicas(3) for nodes in ("a", "abc")] == [1, 3]


def test_a_log_with_one_replica_is_grown_before_that_replica_is_removed() -> None:
    for stream in log("a", 1), log("a", 3), log("ab", 1):
        for replica in stream.group.replicas:
            replica.current = True
        assert pick_drained_server(stream, {"a"}) is None
    more = {"num_replicas": 3, "placement": None}
    assert plan_next_change(log("a", 1), placed(NO_ZONES, 1, "a"), FIVE) == more


def test_the_log_of_a_single_node_reports_no_problem() -> None:
    rest: Any = None
    stream = log("a", 1)
    stream.cluster = None
    with closing(Replication(rest, placed("x", 1), rest)) as logs:
        (found,) = logs.streams.list_sizes([stream])
    assert compare_replicas(("shop", 3), {}, [], found, "").problem == ""


def test_the_status_reports_a_problem_until_the_new_replicas_have_the_log() -> None:
    rest: Any = None
    with closing(Replication(rest, placed(NO_ZONES, own=5), rest)) as logs:
        found = logs.streams.list_sizes([log("abc"), log(FIVE, 5, desired={}), log(FIVE, 5)])
    problems = [compare_replicas(("shop", 3), {}, [], one, "").problem for one in found]
    assert list(map(bool, problems)) == [True, True, False]


def test_a_node_reads_the_newest_catalog_before_it_changes_the_number() -> None:
    placement = placed(NO_ZONES)
    duty, node, asked = moving(placement, lambda **_: [log(FIVE, 5)])
    rules = [placement.rules]
    node.system.catch_up = lambda _: rules.append(placed(NO_ZONES, own=5).rules)
    node.catalog.placement = lambda: placement.follow(rules[-1]) or rules[-1]
    duty.move()
    asked.assert_not_called()


def test_an_unresponsive_log_blocks_no_other_log() -> None:
    def streams(*, whole: bool = False) -> list[StreamInfo]:
        if whole:
            raise Unavailable("some logs do not answer at the moment")
        return [log("abc")]

    duty, _, asked = moving(placed("       ", drained="d", own=5), streams)
    duty.move()
    assert asked.call_args.args[2]["num_replicas"] == 5
    assert not duty._server.group.emptied  # the other log may be on d


def test_a_log_is_moved_off_the_server_of_a_drained_node_that_has_stopped() -> None:
    stream = log("dbc")
    stream.group.replicas = [Peer(f"{name}-1", current=True) for name in "bc"]
    duty, _, asked = moving(placed(NO_ZONES, drained="d"), lambda **_: [stream])
    duty.move()
    asked.assert_not_called()  # node d manages the logs that its server leads
    duty.is_running = lambda node: node != "d"
    duty.move()
    assert asked.call_args.args[2] == {"peer": "d-1"}


def test_the_replicas_setting_does_not_prevent_a_take_over_or_a_read_only_open(
    tmp_path: Path,
) -> None:
    pyesdb.open(tmp_path / "data").close()
    TakeOver(tmp_path / "data", {"replicas": 3}).close()
    with pyesdb.open(tmp_path / "data", read_only=True, config={"replicas": 3}) as db:
        assert db.get_store_config("default").replicas == 1


@pytest.mark.slow
def test_two_nodes_do_not_delete_their_replicas_because_of_each_other(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The only node that is to have a store is drained, just after it has said that it keeps it."""
    nodes.databases[0].create_store("shop").append("s", NewEvent("E"))
    until(lambda: equals(having(nodes, "shop"), set("abc")))
    by_name: dict[str, Any] = dict(zip("abc", map(node_of, nodes.databases), strict=True))
    for node in by_name.values():
        node.reconciler.stop()

    def agree() -> None:
        nodes.catch_up()
        for node in by_name.values():
            node.catalog.placement()

    nodes.databases[0].update_store("shop", replicas=1)
    agree()
    record, end = by_name["a"].catalog.get("shop"), time.monotonic() + 120
    home, second, third = nodes.replications[0].placement._rank_nodes(record.incarnation)
    until(lambda: replica_files.release_replica(by_name[third], record, end))
    real = by_name[second].replication.is_redundant

    def is_redundant(copy: Any) -> bool:
        until(lambda: real(copy))
        set_drained(by_name[third], home, drained=True)
        agree()
        replica_files.release_replica(by_name[home], record, end)
        return True

    monkeypatch.setattr(by_name[second].replication, "is_redundant", is_redundant)
    assert replica_files.release_replica(by_name[second], record, end)
    assert having(nodes, "shop") == {home}


def test_an_embedded_database_refuses_the_replicas_setting(tmp_path: Path) -> None:
    said = "the replicas setting applies only to clusters"
    with pytest.raises(InvalidConfig, match=f"config=: {said}"):
        pyesdb.open(tmp_path / "data", config={"replicas": 3})
    assert not (tmp_path / "data").exists()
    with pyesdb.open(tmp_path / "data") as db:
        calls = (db.create_store, "a"), (db.update_store, "default"), (db.save_template, "t")
        for call, name in calls:
            with pytest.raises(InvalidConfig, match=said):
                call(name, replicas=3)
        assert (list(db.list_stores()), db.templates()) == (["default"], {})
        assert db.get_store_config("default").replicas == 1
    answer = run_here("store", "create", "a", "--replicas", "3", "--data", str(tmp_path / "data"))
    assert (answer.code, said in answer.err) == (2, True)


@pytest.mark.slow
def test_the_replicas_setting_is_validated_and_works_with_templates_and_backups(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Too many copies are refused, a template changes them, and backups keep the setting."""
    monkeypatch.setattr(reconciler, "_RETRY_S", 0.1)
    db = nodes.databases[0]
    config = db.get_store_config("default")
    assert (config.replicas, config.origin("replicas")) == (3, "default")
    for call, name in (db.create_store, "a"), (db.update_store, "default"), (db.save_template, "t"):
        with pytest.raises(InvalidConfig, match=r"needs 5 nodes.*this cluster has 3"):
            call(name, replicas=5)

    db.save_template("t", replicas=1)
    db._backend.administer(CreateStore("shop", {}, template="t"))
    (home,) = hosts(nodes, "shop")
    db = nodes.databases[nodes.names.index(home)]
    db.store("shop").append("s", NewEvent("E"))
    nodes.catch_up()
    wait_for_followers(nodes, "shop")
    assert having(nodes, "shop") == {home}
    db.save_template("t", replicas=3)
    until(lambda: equals(having(nodes, "shop"), set(nodes.names)))

    db.update_store("shop", replicas=1)
    db.backup_store("shop", tmp_path / "backup")
    manifest = backup_format.read_manifest(tmp_path / "backup")
    assert (manifest.settings, manifest.template_settings) == ({}, {})
    with pyesdb.open(tmp_path / "local") as local:
        assert local.restore_backup(tmp_path / "backup").read("s").first()
        assert local.get_store_config("shop").origin("replicas") == "default"
    assert "restored without its setting replicas" in caplog.text
    assert manifest.replicas == {"settings": 1, "template_settings": 3}
    real, five = backup_format.read_manifest, {"settings": 5}
    monkeypatch.setattr(
        backup_format, "read_manifest", lambda path: replace(real(path), replicas=five)
    )
    db.restore_backup(tmp_path / "backup", as_="five")
    assert db.get_store_config("five").replicas == 5
    (warning,) = overview(nodes, nodes.names.index(home)).describe("").warnings
    assert warning.startswith("store five has 3 of its 5 replicas")

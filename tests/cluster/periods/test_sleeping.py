"""Stores that sleep and wake, on real log servers."""

import os
import shutil
import threading
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, StoreStatus, select
from pyesdb.cluster.logs.new_streams import choose_stream_key
from pyesdb.cluster.upkeep import sleeping, unused_streams
from pyesdb.cluster.upkeep.replica_scrubbing import ReplicaScrubber
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.cluster.file_states import FileStates
from pyesdb.engine.node.cluster.periods import call_later
from pyesdb.engine.node.lifecycle.listing import status_of
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.engine.sqlite.connection import FileConnection
from pyesdb.engine.sqlite.files import content_stamp
from pyesdb.engine.store.offline.commit import commit_into, last_entry
from pyesdb.model.commands import Barrier, with_digest
from pyesdb.model.ids import uuid7_bytes
from pyesdb.operations.cluster import describe
from pyesdb.operations.scavenge_schedule import ScavengeSchedule
from tests.support.cluster.copies import are_equal, fill, truncate
from tests.support.cluster.lost_logs import Shop, recover
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.served import overview
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.purging import begin_purge
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow


@pytest.fixture
def drowsy(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> Nodes:
    monkeypatch.setattr(sleeping, "IDLE_S", 0.0)
    return nodes


def periods(nodes: Nodes, number: int = 0) -> Any:
    return node_of(nodes.databases[number]).periods


def allow_awake(nodes: Nodes, most: int) -> None:
    for number in range(len(nodes.databases)):
        periods(nodes, number).awake_max = most


def record(nodes: Nodes, store_id: str, number: int = 0) -> Any:
    node: Any = node_of(nodes.databases[number])
    node.system.catch_up(60)
    return node.periods.records.of(node.catalog.get(store_id).incarnation)


def put_to_sleep(nodes: Nodes) -> None:
    """Wait until no store has a stream, on any node."""
    allow_awake(nodes, 0)
    nodes.catch_up()
    until(lambda: not any(periods(nodes, n).with_streams() for n in range(len(nodes.databases))))
    allow_awake(nodes, 200)


def data(database: pyesdb.Database, store_id: str = "shop") -> list[Any]:
    return [one.json() for one in database.store(store_id).read("s", consistency="linearizable")]


def test_only_a_write_creates_a_stream_for_a_sleeping_store(drowsy: Nodes) -> None:
    first, second, third = drowsy.databases
    first.save_template("plan", max_events=1)
    first.create_store("shop", template="plan")
    assert not second.store("shop").exists("s")
    assert list(third.store("shop").read_all(consistency="linearizable")) == []
    assert record(drowsy, "shop").version == 0
    assert not record(drowsy, "shop").periods

    second.store("shop").append("s", NewEvent("E", 1))
    put_to_sleep(drowsy)
    asleep = record(drowsy, "shop")
    first.save_template("plan", max_events=3)
    first.update_store("shop", max_events=2)
    assert [data(database) for database in drowsy.databases] == [[1]] * 3
    assert record(drowsy, "shop") == asleep

    third.store("shop").append("s", NewEvent("E", 2))
    with pytest.raises(pyesdb.LimitExceeded):
        third.store("shop").append("s", NewEvent("E", 3))


def test_a_missing_file_is_a_failure_only_after_the_first_write(drowsy: Nodes) -> None:
    first, late, _ = drowsy.databases
    node: Any = node_of(late)
    node.reconciler.stop()  # it would make the file
    first.create_store("shop")
    node.system.catch_up(60)
    assert status_of(node, node.catalog.get("shop")) == (StoreStatus.RUNNING, "")
    assert not node.layout.file("shop").exists()

    first.store("shop").append("s", NewEvent("E"))
    node.system.catch_up(60)
    status, reason = status_of(node, node.catalog.get("shop"))
    assert status is StoreStatus.FAILED
    assert "copies it from another node" in reason


def test_a_copy_runs_while_its_last_replica_is_on_the_way(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, late, _ = nodes.databases
    first.create_store("shop").append("s", NewEvent("E"))
    node: Any = node_of(late)
    node.reconciler.stop()  # it would fetch the file
    first.copy_store("shop", "copy")
    node.system.catch_up(60)
    assert status_of(node, node.catalog.get("copy")) == (StoreStatus.RUNNING, "")
    assert not node.layout.file("copy").exists()

    monkeypatch.setattr(replica_files, "REPLICAS_S", 0.0)
    assert status_of(node, node.catalog.get("copy"))[0] is StoreStatus.FAILED


def test_the_stores_that_have_been_idle_longest_go_to_sleep_and_drop_their_runtimes(
    drowsy: Nodes,
) -> None:
    first = drowsy.databases[0]
    put_to_sleep(drowsy)
    for store_id in "abc":
        incarnation = first.create_store(store_id).append("s", NewEvent("E")).token.incarnation
        for upkeep in drowsy.sleeping:  # until it has seen the append
            until(
                lambda one=incarnation, each=upkeep: equals(each._last_writes.get(one, [0])[0], 1)
            )
    allow_awake(drowsy, 2)
    until(lambda: not record(drowsy, "a").periods)
    assert [record(drowsy, store_id).last for store_id in "bc"] == [None, None]
    for database in drowsy.databases:
        node: Any = node_of(database)
        until(lambda kept=node.reconciler._unsettled: equals(kept.keys(), {"b", "c"}))
    stores = {one.store_id: one for one in overview(drowsy).describe("?").stores}
    assert [(one.asleep, one.problem) for one in stores.values()] == [
        (True, ""),
        *[(False, "")] * 2,
    ]
    assert [(copy.equal, copy.problem) for copy in stores["a"].copies] == [(True, "")] * 3


@pytest.mark.parametrize("is_replaced", [False, True])
def test_an_idle_replica_empties_its_wal_before_it_closes_unless_its_file_was_replaced(
    drowsy: Nodes, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, is_replaced: bool
) -> None:
    """All threads of the node stand still while a connection closes."""
    fill(drowsy, 2)
    node = node_of(drowsy.databases[0])
    runtime, prepared = node.runtime("shop"), list[Any]()
    real = FileConnection.empty_wal
    monkeypatch.setattr(FileConnection, "empty_wal", lambda one: (prepared.append(one), real(one)))
    writer = runtime.applier.file.connection
    if is_replaced:
        shutil.copy(runtime.path, runtime.path.with_name("copy")).replace(runtime.path)
    until(lambda: node.open_stores.close(runtime))
    own: Any = SimpleNamespace(file_states=FileStates(tmp_path))
    replica_files.cache_state(own, runtime)
    assert (writer in prepared) != is_replaced
    assert bool(own.file_states.incarnations()) != is_replaced


def test_a_store_with_one_replica_stays_awake(drowsy: Nodes) -> None:
    first = drowsy.databases[0]
    first.create_store("shop", replicas=1)
    drowsy.catch_up()
    incarnation = node_of(first).catalog.records()["shop"].incarnation
    host = drowsy.names.index(drowsy.replications[0].placement.hosts(incarnation)[0])
    drowsy.databases[host].store("shop").append("s", NewEvent("E"))
    allow_awake(drowsy, 0)
    first.create_store("other").append("s", NewEvent("E"))
    until(lambda: not record(drowsy, "other").periods)
    assert record(drowsy, "shop").last is None


def test_a_waiting_consumer_wakes_a_store_when_an_event_is_due(drowsy: Nodes) -> None:
    fill(drowsy, 1)
    store = drowsy.databases[1].store("shop")
    store.save_subscription("mail", select.stream("s"))
    with store.consume("mail") as consumer:
        consumer.defer(consumer.get(60), until=timedelta(seconds=3))
        consumer.flush()
        put_to_sleep(drowsy)
        assert consumer.get(60).last_reason == "deferred"


def test_a_waiting_consumer_wakes_a_store_when_a_lease_expires(drowsy: Nodes) -> None:
    fill(drowsy, 1)
    first, second, _ = [database.store("shop") for database in drowsy.databases]
    first.save_subscription("mail", select.stream("s"), ack_timeout=3)
    data(drowsy.databases[1])  # its copy has the subscription then
    with first.consume("mail") as stuck, second.consume("mail") as consumer:
        held = stuck.get(60)
        put_to_sleep(drowsy)
        assert consumer.get(60).id == held.id


@pytest.mark.parametrize("is_read", [True, False])
def test_the_events_of_a_sleeping_store_expire(
    drowsy: Nodes, is_read: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(drowsy, 1)
    put_to_sleep(drowsy)
    drowsy.databases[0].update_store("shop", max_age=0.001)
    drowsy.close()
    drowsy.open()
    _, second, third = drowsy.databases
    assert record(drowsy, "shop").last is not None
    if is_read:
        monkeypatch.setattr("pyesdb.engine.store.expiry.READ_WAIT_S", 60)
        assert list(second.store("shop").read("s")) == []
    else:
        schedule = ScavengeSchedule(second, 86400)
        schedule._round -= 1
        assert schedule.scavenge_due() == ["shop"]
    assert list(third.store("shop").read("s", missing_ok=True, consistency="linearizable")) == []


def test_a_follower_gets_new_events_after_its_store_has_slept(drowsy: Nodes) -> None:
    fill(drowsy, 1)
    with drowsy.databases[2].store("shop").follow() as follower:
        assert follower.get(60) is not None
        for number in range(3):
            put_to_sleep(drowsy)
            drowsy.databases[number % 2].store("shop").append("s", NewEvent("E", number))
            assert follower.get(60).json() == number


def test_a_store_in_the_trash_has_no_stream(drowsy: Nodes) -> None:
    first, second, third = drowsy.databases
    fill(drowsy, 1)
    put_to_sleep(drowsy)
    first.freeze_store("shop")
    assert record(drowsy, "shop").last is None
    with pytest.raises(pyesdb.StoreFrozen):
        third.store("shop").append("s", NewEvent("E"))
    first.thaw_store("shop")
    second.remove_store("shop")
    until(lambda: not record(drowsy, "shop").periods)
    third.recover_store("shop", as_="again").append("s", NewEvent("E", 2))
    assert len(data(first, "again")) == 2


def test_a_restored_store_sleeps_and_wakes(drowsy: Nodes, tmp_path: Any) -> None:
    first, second, _ = drowsy.databases
    fill(drowsy, 2)
    put_to_sleep(drowsy)
    first.backup_store("shop", tmp_path / "backup")
    first.restore_backup(tmp_path / "backup", as_="again").append("s", NewEvent("E"))
    put_to_sleep(drowsy)
    second.store("again").append("s", NewEvent("E"))
    assert len(data(first, "again")) == 4


def test_the_log_of_a_store_that_has_slept_and_woken_is_truncated(
    drowsy: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(drowsy, 3)
    put_to_sleep(drowsy)
    fill(drowsy, 3)
    until(lambda: are_equal(drowsy, "shop"))
    truncate(drowsy, monkeypatch)
    (log,) = [log for log in drowsy.replications[0].streams.list_sizes() if log.store_id == "shop"]
    assert log.first == log.last > record(drowsy, "shop").current.after + 1
    assert drowsy.replications[1].first_entry(log.incarnation) == log.first


def test_a_lost_replica_is_fetched_and_a_divergent_one_is_not_used(drowsy: Nodes) -> None:
    path = drowsy.base / "c" / "stores" / "shop" / "store.db"
    fill(drowsy, 1)
    put_to_sleep(drowsy)
    drowsy.close()
    old = shutil.copytree(path.parent, drowsy.base / "old")
    drowsy.open()
    fill(drowsy, 1)
    put_to_sleep(drowsy)
    last = record(drowsy, "shop").last
    drowsy.close()
    shutil.rmtree(drowsy.base / "b" / "stores" / "shop")
    shutil.rmtree(path.parent)
    old.rename(path.parent)
    while last_entry(path, None) < last:
        commit_into(path, [with_digest(Barrier, uuid7_bytes())], None)

    drowsy.open()
    assert len(data(drowsy.databases[1])) == 2
    with pytest.raises(pyesdb.StoreFailed, match="ended with a different entry"):
        drowsy.databases[2].store("shop").append("s", NewEvent("E"))
    (store,) = overview(drowsy).describe("shop").stores
    assert [bool(copy.problem) for copy in store.copies] == [False, False, True]


@pytest.mark.parametrize("fault", ["a page", "emptied", "deleted"])
def test_the_daily_check_repairs_a_sleeping_replica(
    drowsy: Nodes, fault: str, caplog: pytest.LogCaptureFixture
) -> None:
    path = drowsy.base / "c" / "stores" / "shop" / "store.db"
    fill(drowsy, 30, 1000)
    put_to_sleep(drowsy)
    drowsy.close()
    drowsy.open()
    node: Any = node_of(drowsy.databases[2])
    until(lambda: "shop" in node.reconciler._reconciled)
    assert node.running("shop") is None
    with path.open("r+b") as file:  # while it is open, no other file gets its inode
        if fault == "a page":
            file.seek(file.read().rindex(b"x" * 100))
            file.write(b"y")
            file.flush()
        elif fault == "emptied":
            file.truncate()
        else:
            path.unlink()
        ReplicaScrubber(node, drowsy.replications[2].placement).scrub()
        assert fault != "a page" or str(path) in caplog.text
        until(lambda: path.exists() and path.stat().st_ino != os.fstat(file.fileno()).st_ino)
    until(lambda: are_equal(drowsy, "shop"))
    assert record(drowsy, "shop").last is not None


def test_a_start_and_a_status_open_only_the_sleeping_files_that_have_changed(
    drowsy: Nodes, monkeypatch: pytest.MonkeyPatch, tmp_path: Any
) -> None:
    stores = drowsy.base / drowsy.names[0] / "stores"
    for store_id in "outdated", "unchanged":
        drowsy.databases[0].create_store(store_id)
    drowsy.close()
    shutil.copytree(stores / "outdated", tmp_path / "outdated")
    drowsy.open()
    for store_id in "outdated", "unchanged":
        drowsy.databases[0].store(store_id).append("s", NewEvent("E"))
    put_to_sleep(drowsy)
    node: Any = node_of(drowsy.databases[0])
    until(lambda: all(map(node.open_stores.close, node.open_stores.all())))
    for store_id in "outdated", "unchanged":
        replica_files.read_idle_state(node, node.catalog.get(store_id))
    drowsy.close()
    shutil.rmtree(stores / "outdated")
    shutil.copytree(tmp_path / "outdated", stores / "outdated")

    opened: list[Any] = []
    read = replica_files._read_file_state

    def noting(node: Any, found: Any, path: Any, **options: Any) -> Any:
        opened.append(path.parent)
        return read(node, found, path, **options)

    monkeypatch.setattr(replica_files, "_read_file_state", noting)
    drowsy.open()
    node = node_of(drowsy.databases[0])
    last = record(drowsy, "outdated").last

    def is_renewed() -> bool:
        try:
            return equals(last_entry(stores / "outdated" / "store.db", None), last)
        except pyesdb.PyesdbError:  # the file is missing while the node replaces its folder
            return False

    until(is_renewed)
    until(lambda: "unchanged" in node.reconciler._reconciled)
    (store,) = overview(drowsy).describe("unchanged").stores
    assert [(copy.equal, copy.problem) for copy in store.copies] == [(True, "")] * 3
    assert stores / "outdated" in opened
    assert stores / "unchanged" not in opened


def test_the_cached_state_of_a_new_replica_matches_its_file(drowsy: Nodes) -> None:
    drowsy.databases[0].create_store("shop")
    node: Any = node_of(drowsy.databases[1])
    until(lambda: "shop" in node.reconciler._reconciled)
    store, stamp = node.catalog.get("shop"), content_stamp(node.layout.file("shop"))
    cached = node.file_states.get(store.incarnation, stamp).of("shop", store.incarnation)
    assert cached == replica_files.read_idle_state(node, store, durable=True)


def test_the_cached_state_of_a_store_that_goes_to_sleep_matches_its_file(
    drowsy: Nodes, tmp_path: Any
) -> None:
    fill(drowsy, 2)
    node: Any = node_of(drowsy.databases[1])
    runtime = node.runtime("shop")
    put_to_sleep(drowsy)
    until(lambda: node.open_stores.close(runtime))
    own: Any = SimpleNamespace(file_states=FileStates(tmp_path))
    replica_files.cache_state(own, runtime)
    cached = own.file_states.get(runtime.incarnation, content_stamp(runtime.path))
    read: Any = replica_files.read_idle_state(node, node.catalog.get("shop"), durable=True)
    assert (cached.entry, cached.chain.hex(), cached.is_clean) == (read.entry, read.chain, True)

    own.file_states.forget(runtime.incarnation)
    node.close_removed(node.catalog.get("shop"), pyesdb.StoreStarting("its file is replaced"))
    replica_files.cache_state(own, runtime)
    assert own.file_states.incarnations() == []


@pytest.mark.parametrize("is_stored", [False, True])
def test_waking_a_store_reuses_its_new_stream_after_catalog_errors(
    drowsy: Nodes, monkeypatch: pytest.MonkeyPatch, is_stored: bool
) -> None:
    """With `is_stored`, the last request finds the record of an earlier one, which had failed."""
    monkeypatch.setattr("pyesdb.cluster.logs.new_streams._LEADER_S", 60.0)
    shop = drowsy.databases[0].create_store("shop")
    records, replication = periods(drowsy).records, drowsy.replications[0]
    of_shop = shop.info().incarnation
    write, offered, discarded = records.write, list[Any](), list[Any]()

    answered = threading.Event()

    def failing(incarnation: int, wanted: Any, then: Any, *more: Any) -> None:
        def on_done(found: Any) -> None:
            then(found)
            if isinstance(found, bool) and incarnation == of_shop:
                answered.set()

        if incarnation == of_shop:
            offered.append(wanted.periods[-1].stream)
            if len(offered) <= 3:
                return on_done(pyesdb.OutcomeUnknown("the catalog did not answer"))
            if is_stored:
                return write(incarnation, wanted, lambda _: write(incarnation, wanted, on_done))
        return write(incarnation, wanted, on_done, *more)

    monkeypatch.setattr(records, "write", failing)
    monkeypatch.setattr(replication, "discard_stream", discarded.append)
    shop.append("s", NewEvent("E", 1))
    assert answered.wait(60)
    assert offered == [record(drowsy, "shop").current.stream] * 4
    assert discarded == []


def test_a_stream_that_is_lost_after_an_error_of_the_catalog_is_not_recorded(
    drowsy: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = drowsy.databases[0].create_store("shop")
    of_shop, records, lost = shop.info().incarnation, periods(drowsy).records, list[str]()
    write = records.write

    def lose(on_done: Any) -> None:
        drowsy.replications[0].streams.delete_stream(lost[0])
        on_done(pyesdb.OutcomeUnknown("the catalog did not answer"))

    def failing(incarnation: int, wanted: Any, on_done: Any, *more: Any) -> None:
        if incarnation != of_shop or lost:
            return write(incarnation, wanted, on_done, *more)
        lost.append(wanted.periods[-1].stream)
        return call_later(0.0, lambda: lose(on_done))

    monkeypatch.setattr(records, "write", failing)
    shop.append("s", NewEvent("E", 1))
    assert record(drowsy, "shop").current.stream != lost[0]


def test_a_sleeping_store_whose_replicas_are_all_lost_is_not_recreated_empty(
    drowsy: Nodes,
) -> None:
    fill(drowsy, 1)
    put_to_sleep(drowsy)
    drowsy.close()
    for name in drowsy.names:
        shutil.rmtree(drowsy.base / name / "stores" / "shop")
    drowsy.open()
    for database in drowsy.databases:
        with pytest.raises(pyesdb.Unavailable, match="No other node"):
            database.store("shop").append("s", NewEvent("E"))
    assert not list(drowsy.base.glob("*/stores/shop"))


def test_an_unused_stream_is_deleted_once_it_is_too_old_to_be_recorded(
    drowsy: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    logs = drowsy.replications[0]
    fill(drowsy, 1)
    node, recorded = node_of(drowsy.databases[0]), set(logs.streams.list_keys())
    new, expired = (
        {choose_stream_key(now, 3, is_shared=shares).key for shares in (False, True)}
        for now in (periods(drowsy).records.now() + 3_600_000_000, 0)
    )
    for key in new | expired:
        logs.streams.call_api(
            "CREATE", f"{drowsy.prefix}-{key}", logs._new_streams.build_config(key, 3, 1)
        )
    unused_streams.delete_unused_streams(node, logs)
    assert set(logs.streams.list_keys()) == recorded | new

    monkeypatch.setattr(unused_streams, "parse_deadline", lambda _: 0)  # as in two hours
    unused_streams.delete_unused_streams(node, logs)
    assert set(logs.streams.list_keys()) == recorded
    assert record(drowsy, "shop").current.stream in recorded


@pytest.mark.parametrize("is_first_period", [True, False])
def test_the_upkeep_deletes_a_stream_that_a_purge_failed_to_delete(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, is_first_period: bool
) -> None:
    def fail(_: int) -> None:
        raise pyesdb.Unavailable("no leader")

    if is_first_period:  # a copy begins with a stream that has no record
        nodes.databases[0].copy_store("default", "shop")
    fill(nodes, 1)
    incarnation = nodes.databases[0].store("shop").info().incarnation
    stream = record(nodes, "shop").current.stream or str(incarnation)
    for logs in nodes.replications:
        monkeypatch.setattr(logs, "delete", fail)
    begin_purge(nodes.databases[0], "shop")
    unused_streams.delete_unused_streams(node_of(nodes.databases[0]), nodes.replications[0])
    until(lambda: stream not in nodes.replications[0].streams.list_keys())


# -- real nodes


def asleep(url: str) -> dict[str, bool]:
    with pyesdb.open(url, timeout=60) as db:
        return {one.store_id: one.asleep for one in describe(db, "[a-z]*").stores}


@pytest.mark.long
@pytest.mark.timeout(280)
def test_stores_sleep_and_wake_although_one_node_has_been_down_from_the_start(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYESDB_MAX_AWAKE_STORES", "0")
    shop = Shop(cluster)
    until(lambda: all(asleep(cluster.url("a")).values()))
    for node in shop.nodes.values():
        node.stop()
    shutil.rmtree(cluster.folder / "c")  # it is replaced
    shop.start("ab")
    for name in "ab":
        shop.nodes[name].wait_until_ready()
    for number, name in enumerate("aba", 5):
        shop.append(name, number)
        until(lambda: all(asleep(cluster.url("a")).values()))
    shop.start("c")
    shop.nodes["c"].wait_until_ready()
    wait_until_healthy(cluster.url("a"))
    shop.check([*range(8)])


@pytest.mark.long
@pytest.mark.timeout(280)
def test_sleeping_stores_keep_their_events_when_the_logs_are_lost(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The recovery begins on a node whose catalog does not know the last period."""
    monkeypatch.setenv("PYESDB_MAX_AWAKE_STORES", "0")
    shop = Shop(cluster)
    shop.nodes["b"].stop()
    shop.append("a", 5)
    until(lambda: all(asleep(cluster.url("a")).values()))
    shop.lose("ac", "log")
    shutil.rmtree(cluster.folder / "b" / "log")
    shop.start("abc")
    for node in shop.nodes.values():
        node.wait_until_ready()
    recover(cluster.url("b"), "--yes")
    shop.nodes["b"].stop()  # it ends by itself, because its catalog is too old
    shop.start("b")
    shop.nodes["b"].wait_until_ready()
    shop.check([*range(6)])
    assert recover(cluster.url("a")) == (0, {})

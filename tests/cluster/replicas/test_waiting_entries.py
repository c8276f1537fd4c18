"""Only a store's home applies a command at once. Its other closed replicas keep it in a file."""

import gc
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from threading import Event
from unittest.mock import Mock, call

import msgspec
import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb import NewEvent
from pyesdb.cluster.logs.comparison import compare_replicas, find_disputed, have_same_history
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.engine.node.replicas import reconciler, small_files
from pyesdb.engine.node.statistics import StoreSampler
from pyesdb.engine.shipping.shipper import Shipper
from pyesdb.engine.sqlite import files as sqlite_files
from pyesdb.engine.sqlite.backup_format import read_manifest
from pyesdb.engine.store.reading import answers
from pyesdb.engine.store.writing import waiting
from pyesdb.model.calls.administration import CompareBackup, ListCopies, ReadSmallReplicas
from pyesdb.operations import restore_database
from pyesdb.operations.cluster import open_stopped_node
from pyesdb.runtime.concurrency.signals import SyncWaiter
from tests.support.cluster.copies import are_equal
from tests.support.cluster.encrypted import SHOP_KEY, files_with
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.served import overview
from tests.support.cluster.tenants import share
from tests.support.scale.tools import record_opens
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow


class Shop:
    """The store "shop" in a shared stream. `other` is a node that is not its home."""

    def __init__(self, nodes):
        self.nodes = nodes
        share(nodes)
        self.incarnation = nodes.databases[0].create_store("shop").info().incarnation
        hosts = nodes.replications[0].placement.hosts(self.incarnation)
        self.home_number = nodes.names.index(hosts[0])
        self.number = nodes.names.index(hosts[1])
        self.data = []
        self.append()
        until(lambda: are_equal(nodes, "shop"))
        self.close_other()

    @property
    def home(self):
        return self.nodes.databases[self.home_number].store("shop")

    @property
    def database(self):
        return self.nodes.databases[self.number]

    @property
    def other(self):
        return node_of(self.database)

    @property
    def file(self):
        return self.nodes.base / self.nodes.names[self.number] / "stores" / "shop" / waiting.NAME

    def append(self, count=1):
        for _ in range(count):
            self.data.append(f"needle {len(self.data)}")
            self.entry = self.home.append("s", NewEvent("E", self.data[-1])).token.applied

    def append_waiting(self, count=3):
        self.append(count)
        until(lambda: equals(self.other.reconciler._settled.get(self.incarnation), self.entry))
        assert waiting.read_records(self.file)[-1].seq == self.entry

    def close_other(self):
        def is_closed():
            runtime = self.other.running("shop")
            return runtime is None or self.other.open_stores.close(runtime)

        until(lambda: equals(self.other.reconciler._settled.get(self.incarnation), self.entry))
        until(is_closed)

    def drop_runtime(self):
        def has_ended():
            self.other.reconciler.drop_idle_runtimes(time.monotonic() + 3600)
            gc.collect()
            return self.other.running("shop") is None

        until(has_ended)

    def state(self, **options):
        (state,) = replica_files.list_replicas(self.other, ListCopies("shop", **options))
        return state

    def restart(self):
        self.nodes.close()
        self.nodes.open()
        share(self.nodes)


def data_in(store):
    return [event.json() for event in store.read("s")]


@pytest.fixture(autouse=True)
def quick_reconciler(monkeypatch):
    monkeypatch.setattr(reconciler, "_RETRY_S", 0.05)


@pytest.fixture
def shop(nodes):
    return Shop(nodes)


@pytest.fixture(params=["running", "without a runtime", "restarted"])
def late(shop, request):
    """Three entries wait on `other`."""
    shop.append_waiting()
    if request.param == "without a runtime":
        shop.drop_runtime()
    if request.param == "restarted":
        shop.restart()
        until(lambda: equals(shop.other.reconciler._settled.get(shop.incarnation), shop.entry))
    assert len(waiting.read_records(shop.file)) == 3
    return shop


def test_further_entries_wait_too_and_a_read_applies_them(late):
    stamp = late.file.with_name("store.db").stat().st_mtime_ns
    late.append_waiting(2)
    assert len(waiting.read_records(late.file)) == 5
    assert late.file.with_name("store.db").stat().st_mtime_ns == stamp
    assert data_in(late.database.store("shop")) == late.data
    assert not late.file.exists()


def test_a_backup_has_the_waiting_entries(late, tmp_path):
    assert late.database.backup_store("shop", tmp_path / "shop.db").position == 4


def test_a_roll_call_counts_the_entries_and_a_sync_applies_them(late):
    progress = replica_files.read_progress(late.other, "shop", late.incarnation)
    state = late.state()
    assert (state.entry, state.waiting) == (late.entry - 3, 3)
    assert progress[:2] == (state.received, state.waiting_clock)
    synced = late.state(durable=True)
    assert (synced.entry, synced.waiting, synced.clock) == (late.entry, 0, progress.clock)
    assert not late.file.exists()


def test_a_sync_opens_a_late_replica_only_once(late, monkeypatch):
    reread = Mock(wraps=replica_files._read_file_state)
    monkeypatch.setattr(replica_files, "_read_file_state", reread)
    assert late.state(durable=True, marks=True).marks[late.entry]
    assert [read for read in reread.call_args_list if read.kwargs["durable"]] == []


@pytest.mark.parametrize("has_room", [True, False])
def test_a_synced_replica_stays_open_if_there_is_room(shop, monkeypatch, has_room):
    """Otherwise its close has emptied the write-ahead log, which then needs no sync."""
    shop.append_waiting()
    if not has_room:
        monkeypatch.setattr(shop.other.open_stores.budget, "stores", 0)
    sync = Mock(wraps=sqlite_files.sync)
    monkeypatch.setattr(sqlite_files, "sync", sync)
    assert shop.state(durable=True).entry == shop.entry
    assert shop.other.running("shop").files.is_open == has_room
    assert (call(shop.file.with_name("store.db-wal")) in sync.call_args_list) == has_room


def test_a_small_replica_is_sent_with_its_waiting_entries(shop):
    shop.append_waiting()
    request = ReadSmallReplicas({shop.incarnation: True})
    (replica,) = small_files.read_replicas(shop.other, request)
    assert replica.entry == shop.entry


def test_the_status_and_the_statistics_open_no_replica(shop, monkeypatch):
    shop.append_waiting()
    admin = overview(shop.nodes, shop.number)
    sampler = StoreSampler()
    collect = partial(admin.figures.collect, shop.other, sampler, "shop".__eq__)
    shop.state()
    with monkeypatch.context() as patch:
        opens = record_opens(patch)
        state = shop.state(marks=True)
        (sample,) = sampler.all(shop.other, "shop".__eq__)
    assert (opens, state.waiting, sample.is_late) == ([], 3, True)
    (figures,) = collect()
    assert figures.events == 4
    monkeypatch.setattr(admin.figures, "_ask_others", lambda _: [])  # the home is silent
    assert collect() == [figures]
    assert shop.file.exists()


def test_the_status_compares_waiting_entries_by_their_times(shop):
    shop.append_waiting()
    home = node_of(shop.nodes.databases[shop.home_number])
    (applied,) = replica_files.list_replicas(home, ListCopies("shop"))

    def describe(state):
        replicas = {"a": applied, "b": state, "c": applied}
        return compare_replicas(("shop", shop.incarnation), replicas, "abc", None, "").copies[1]

    state = shop.state()
    copy = describe(state)
    assert (copy.entry, copy.equal, copy.problem) == (shop.entry, True, "")
    diverged = describe(replace(state, waiting_clock=state.waiting_clock + 1))
    assert "history differs" in diverged.problem
    assert "lacks 1 " in describe(replace(state, waiting=2)).problem


def test_an_equal_time_does_not_hide_a_different_chain(shop):
    shop.append_waiting()
    right = shop.state(marks=True)
    wrong = replace(right, marks={right.entry: bytes(16)})
    home = replace(right, entry=shop.entry, marks={}, clock=right.waiting_clock, waiting=0)
    replicas = {"a": home, "b": wrong, "c": right}
    assert not compare_replicas(("shop", shop.incarnation), replicas, "abc", None, "").ok
    assert find_disputed(replicas.values()) == ("shop",)
    assert find_disputed([home, right, right]) == ()


def test_a_waiting_entry_that_the_log_has_replaced_shows_in_the_chain(shop):
    shop.append_waiting()
    first, *later = waiting.read_records(shop.file)
    records = [first._replace(time=first.time - 1), *later]
    shop.file.write_bytes(b"".join(record.encode() for record in records))
    home = node_of(shop.nodes.databases[shop.home_number])
    (applied,) = replica_files.list_replicas(home, ListCopies("shop", marks=True))
    assert have_same_history(shop.state(marks=True), applied) is False


def test_reads_wait_while_another_thread_applies_the_entries(shop, monkeypatch):
    runtime = shop.other.runtime("shop")
    shop.append_waiting()
    deliver, has_begun, may_continue = runtime.applier.deliver, Event(), Event()

    def deliver_later(entry):
        has_begun.set()
        assert may_continue.wait(60)
        return deliver(entry)

    monkeypatch.setattr(runtime.applier, "deliver", deliver_later)
    with ThreadPoolExecutor(3) as pool:
        try:
            pool.submit(runtime.apply_waiting)
            assert has_begun.wait(60)
            barrier = pool.submit(runtime.catch_up, 30)
            head = pool.submit(runtime.ask_short, answers.head, applies_expiry=False)
            until(lambda: head.done() or runtime.follower._waiters)
            until(lambda: runtime.queue._queued or runtime.queue._in_flight.batches)
            runtime.follow(blocking=True)
            assert not runtime.queue._in_flight.batches
        finally:
            may_continue.set()
    assert (barrier.result(), head.result()) == (None, 4)


def test_entries_that_cannot_be_applied_are_a_problem_until_they_can(shop, monkeypatch):
    runtime = shop.other.runtime("shop")
    shop.append_waiting()
    with monkeypatch.context() as patch:
        patch.setattr(runtime.applier, "deliver", Mock(side_effect=pyesdb.DiskFull("No space.")))
        with pytest.raises(pyesdb.StoreStarting, match="No space"):
            data_in(shop.database.store("shop"))
        assert "No space" in shop.state().problem
    until(lambda: not runtime.health.problem)
    assert runtime.applier.newest_entry == shop.entry


def test_a_store_in_use_keeps_no_idle_runtime_alive(shop):
    shop.append_waiting()
    busy = Mock(**{"is_idle_at.return_value": False})
    shop.other.reconciler._lingering = {"busy": busy, **shop.other.reconciler._lingering}
    shop.drop_runtime()


@pytest.mark.parametrize("kept", [0, 0.5])
def test_the_status_makes_a_node_read_lost_entries_again(late, kept):
    content = late.file.read_bytes()
    late.file.write_bytes(content[: int(kept * len(content))])
    until(lambda: equals(late.state().received, late.entry))
    assert data_in(late.database.store("shop")) == late.data


def test_a_waiter_gets_the_entries_that_arrived_before_it(shop):
    runtime = shop.other.runtime("shop")
    shop.append_waiting()
    waiter = SyncWaiter()
    runtime.changes.head.add(waiter)
    until(lambda: equals(runtime.applier.newest_entry, shop.entry))


def test_no_entry_waits_beside_a_follower(shop):
    runtime = shop.other.runtime("shop")
    runtime.changes.join(shop, None, uses_names=False)
    shop.append()
    until(lambda: equals(runtime.applier.newest_entry, shop.entry))


def test_no_entry_waits_beside_a_feed(shop, monkeypatch):
    runtime = shop.other.runtime("shop")
    monkeypatch.setattr(shop.other.feeds, "serves", "shop".__eq__)
    shop.append()
    until(lambda: equals(runtime.applier.newest_entry, shop.entry))


def test_a_watch_of_all_stores_learns_of_a_waiting_entry(shop):
    changed = []
    shop.other.watch.on_commit.append(lambda store_id, _: changed.append(store_id))
    shop.append_waiting(1)
    assert "shop" in changed


def test_the_stand_in_of_a_lost_home_applies_entries_at_once(shop):
    shop.append_waiting()
    home = shop.nodes.names[shop.home_number]
    shop.other.replication.placement.is_reachable = home.__ne__
    (sample,) = StoreSampler().all(shop.other, "shop".__eq__)
    assert (sample.figures.events, sample.is_late) == (4, False)
    shop.close_other()
    shop.append()
    until(lambda: equals(shop.state().entry, shop.entry))


def test_no_entry_waits_before_the_cluster_is_upgraded(data_dir, program):
    nodes = Nodes(data_dir, first_version=7)
    nodes.open()
    try:
        shop = Shop(nodes)
        shop.append()
        until(lambda: equals(shop.state().entry, shop.entry))
    finally:
        nodes.discard()


def test_the_end_of_a_period_applies_the_entries(late):
    records = late.other.periods.records
    records.retire(list(records.listed.streams), lambda _: None)
    until(lambda: late.state().entry > late.entry)
    assert not late.file.exists()


def test_a_scavenge_leaves_no_waiting_bytes(late):
    assert files_with("needle", [late.file.parent]).count(late.file) == 1
    late.home.delete_stream("s")
    until(lambda: not late.file.exists())


def test_a_purge_leaves_no_waiting_file(late):
    with suppress(pyesdb.ErasureUnconfirmed):  # these nodes have no task that confirms it
        late.nodes.databases[late.home_number].remove_store("shop", purge=True)
    until(lambda: not list(late.nodes.base.rglob(waiting.NAME)))


def test_followers_are_evicted_before_the_stores_in_use(shop):
    node = shop.other
    used = shop.database.create_store("used")
    used.append("s", NewEvent("E"))
    shop.append(waiting.ENTRIES_MAX + 1)
    until(lambda: node.running("shop").files.is_open and shop.state().entry == shop.entry)
    node.open_stores.budget.stores = 1
    until(lambda: node.open_stores.trim() or len(node.open_stores) == 1)
    assert node.running("used").files.is_open


def test_a_stopped_node_is_backed_up_with_its_waiting_entries(shop, tmp_path):
    check_backup_of_stopped_node(shop, tmp_path, None)


@pytest.mark.encryption
def test_the_waiting_entries_of_an_encrypted_store_are_encrypted(keyed, tmp_path):
    config = {"encryption": {"key": {"shop": SHOP_KEY}.get, "required": False}}
    shop = Shop(keyed)
    shop.drop_runtime()
    shop.append_waiting()
    assert not files_with("needle", [shop.file.parent])
    assert data_in(shop.database.store("shop")) == shop.data
    check_backup_of_stopped_node(shop, tmp_path, config)


def check_backup_of_stopped_node(shop, tmp_path, config):
    before = tmp_path / "before.db"
    shop.database.backup_store("shop", before)
    shop.close_other()
    shop.append_waiting()
    shop.nodes.close()
    folder = shutil.copytree(shop.file.parents[2], tmp_path / "stopped")
    backups = tmp_path / "backups"
    backups.mkdir()
    with open_stopped_node(folder, config) as stopped:
        assert stopped.backup_store("shop", backups / "shop.db").position == len(shop.data)
        manifest = msgspec.json.encode(read_manifest(before))
        assert not stopped._backend.administer(CompareBackup("shop", manifest))
    assert [path.name for path in backups.iterdir()] == ["shop.db"]
    assert (folder / "stores/shop" / waiting.NAME).read_bytes() == shop.file.read_bytes()
    with pyesdb.open(tmp_path / "restored", config=config) as db:
        db.restore_backup(backups / "shop.db")
        assert data_in(db.store("shop")) == shop.data
        assert db.store("shop").verify().ok


@pytest.fixture
def shippers(shop, tmp_path):
    """The shippers of the home and of `other`. The bucket has the store's first event."""
    url = (tmp_path / "bucket").as_uri()
    nodes = [node_of(shop.nodes.databases[number]) for number in (shop.home_number, shop.number)]
    shippers = [Shipper(nodes[0], url, round_s=3600, name="home")]
    shippers[0].ship()
    shop.nodes.catch_up()
    shippers.append(Shipper(nodes[1], url, round_s=3600, name="other", is_home=lambda _: False))
    shop.entry = shop.home.append("t", NewEvent("E")).token.applied
    shippers[0].ship()
    until(lambda: are_equal(shop.nodes, "shop"))
    shop.close_other()
    yield shippers
    for shipper in shippers:
        shipper.close()


def is_behind(shipper, shop):
    return shipper._rounds.stores.all[shop.incarnation].behind is not None


def test_waiting_entries_count_as_lag_until_the_home_has_shipped_them(shop, shippers):
    home, other = shippers
    shop.append_waiting()
    other._run_round()
    assert is_behind(other, shop)
    home.ship()
    other._run_round()
    assert not is_behind(other, shop)
    assert len(waiting.read_records(shop.file)) == 3


def test_another_node_ships_the_waiting_entries_of_a_silent_home(shop, shippers):
    _, other = shippers
    shop.append_waiting()
    other._rounds._options = other._rounds._options._replace(round_us=1)
    until(lambda: other._run_round() or not is_behind(other, shop))
    with pyesdb.open(":memory:") as target:
        assert not restore_database(target, other.url).errors
        assert data_in(target.store("shop")) == shop.data

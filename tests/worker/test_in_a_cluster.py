"""A worker that is connected to one node serves the stores of all nodes."""

import signal
import threading
from dataclasses import make_dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.cluster.logs.receiver import EntryReceiver
from pyesdb.engine.node.watching.feeds import FeedHub
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model.calls.monitoring import ListNodeWorkers
from pyesdb.model.commands import ClaimNew
from pyesdb.worker import Worker
from tests.support.cluster.placement import hosts
from tests.support.cluster.served import Served, overview
from tests.support.cluster.serving import Cluster
from tests.support.summaries import summarize
from tests.support.waiting import equals, reaches, until
from tests.support.worker.deploys import check_replacing_a_consumer
from tests.support.worker.harness import Harness

pytestmark = pytest.mark.slow


def store_elsewhere(served: Served, db: Any) -> Any:
    """A new store without a replica on the first node."""
    for number in range(100):
        store = db.create_store(f"t-{number}")
        served.nodes.catch_up()
        if "a" not in hosts(served.nodes, store.id):
            return store
    raise AssertionError


@pytest.mark.parametrize("republished", [True, False])
def test_a_store_without_a_replica_on_the_node_is_served(
    served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, republished: bool
) -> None:
    with pyesdb.open(served.url(1), timeout=60) as db:
        rig, worker = Harness(db, None, tmp_path, is_async=False), Worker(served.url(0))
        worker.consumer("notes", select.everything)(rig.note)
        worker.projection(rig.projection(), into=rig.into)
        with rig.running(worker):
            rig.until(lambda: worker.status().stores)
            store = store_elsewhere(served, db)
            if not republished:  # only the periodic comparison of the logs reports entries
                first, report = (
                    served.nodes.replications[0]._receiver,
                    EntryReceiver._report_message,
                )
                compare = EntryReceiver._compare_last_entry

                def comparing(stream: Any) -> None:
                    first._report_message = lambda *entry: report(first, *entry)
                    compare(first, stream)
                    first._report_message = lambda *_: None

                monkeypatch.setattr(first, "_compare_last_entry", comparing)
                first._report_message = lambda *_: None
            for position in (1, 2, 3):
                rig.until(lambda: not worker.status().busy and store.subscriptions())
                store.append("s", NewEvent("E"))
                rig.until(
                    lambda n=position: reaches((len(rig.handled), rig.count(store.id)), (n, n))
                )


@pytest.mark.parametrize("is_async", [False, True])
def test_a_worker_turn_makes_no_linearizable_read(
    served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_async: bool
) -> None:
    """Such a read commits an entry, and that entry would cause the next turn, without end."""
    reads, catch_up = list[str](), StoreRuntime.catch_up_async

    def recording(runtime: StoreRuntime, *arguments: Any) -> Any:
        reads.append(runtime.store_id)
        return catch_up(runtime, *arguments)

    monkeypatch.setattr(StoreRuntime, "catch_up_async", recording)
    with pyesdb.open(served.url(0), timeout=60) as db:
        rig = Harness(db, f"{served.url(0)}?consistency=linearizable", tmp_path, is_async=is_async)
        store, worker, counts = db.create_store("t-1"), rig.worker(), list[int]()
        worker.consumer("notes", select.everything, max_retries=0)(lambda *_: 1 / 0)
        with rig.running(worker):
            for parked in (1, 2):
                store.append(f"s-{parked}", NewEvent("E"))
                rig.until(lambda: equals([one.parked for one in store.subscriptions()], [parked]))  # noqa: B023
                counts.append(reads.count("t-1"))
    assert 0 < counts[0] == reads.count("t-1")


def test_the_feed_claims_new_events_in_a_cluster(
    served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commands, record = set[type](), FeedHub.record

    def recording(hub: FeedHub, store_id: str, applied: Any) -> Any:
        commands.update(map(type, applied.entry.commands if applied else ()))
        return record(hub, store_id, applied)

    monkeypatch.setattr(FeedHub, "record", recording)
    with pyesdb.open(served.url(1), timeout=60) as db:
        rig = Harness(db, served.url(0), tmp_path, is_async=False)
        stores, worker = [db.create_store(f"t-{number}") for number in range(6)], rig.worker()
        worker.consumer("notes", select.everything)(rig.note)

        def handle_an_event_in_each_store() -> None:
            rig.until(lambda: equals(worker.status().stores, 6) and not worker.status().busy)
            appended = {(store.id, store.append("s", NewEvent("E")).position) for store in stores}
            rig.until(lambda: appended <= set(rig.handled))

        with rig.running(worker):
            while ClaimNew not in commands:
                handle_an_event_in_each_store()


def test_parallel_batches_with_a_start_time_work_for_a_store_on_another_node(
    served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyesdb.worker.declaration._NOW_S", 0)  # `after` is a new event's time
    with pyesdb.open(served.url(1), timeout=60) as db:
        rig, store = (
            Harness(db, served.url(0), tmp_path, is_async=False),
            store_elsewhere(served, db),
        )
        store.append("past", NewEvent("E"))
        worker, after = rig.worker(), store.read("past").to_list()[0].created

        @worker.consumer("notes", select.everything, after=after, batch=4, parallel=3)
        def note(_store: Any, events: list[Any]) -> None:
            rig.handled += [(event.stream, event.version) for event in events]

        with rig.running(worker):
            rig.until(store.subscriptions)
            for stream in "abc" * 4:
                store.append(stream, [NewEvent("E") for _ in range(5)])
            rig.until(lambda: len(rig.handled) >= 60)
    by_stream = sorted(rig.handled, key=lambda handled: handled[0])
    assert by_stream == [(stream, version) for stream in "abc" for version in range(20)]


def test_a_consumer_can_be_replaced_through_another_node(served: Served, tmp_path: Path) -> None:
    with pyesdb.open(served.url(1), timeout=60) as db:
        check_replacing_a_consumer(Harness(db, served.url(1), tmp_path, is_async=True))


def test_a_hanging_handler_does_not_block_other_streams(served: Served, tmp_path: Path) -> None:
    with pyesdb.open(served.url(1), timeout=60) as db:
        rig, release = Harness(db, served.url(0), tmp_path, is_async=False), threading.Event()
        store, worker = db.create_store("t-1"), rig.worker()

        @worker.consumer("notes", select.everything, ack_timeout=3600)
        def note(store: Any, event: Any) -> None:
            if event.position == 1:
                release.wait(100)
            rig.note(store, event)

        for stream in "aab":
            store.append(stream, NewEvent("E"))
        with rig.running(worker):
            rig.until(lambda: rig.handled and equals(worker.lag("notes", db), 2))
            release.set()
            rig.until(lambda: worker.status().ready and not worker.lag("notes", db))
    assert [position for _, position in rig.handled] == [3, 1, 2]


@pytest.mark.long
def test_a_worker_continues_when_its_node_is_killed(cluster: Cluster, tmp_path: Path) -> None:
    nodes = cluster.start()
    with pyesdb.open(cluster.address("bc"), timeout=120) as db:
        rig = Harness(db, cluster.address("abc"), tmp_path, is_async=True)
        worker = rig.worker()
        worker.consumer("notes", select.everything, ack_timeout=2)(rig.note)
        worker.projection(rig.projection(), into=rig.into)
        stores = [db.create_store(f"t-{number}") for number in range(3)]

        def is_handled(count: int) -> bool:
            counts = [rig.count(store.id) for store in stores]
            return reaches((len(set(rig.handled)), counts), (3 * count, [count] * 3))

        with rig.running(worker):
            for count in (1, 2, 3):
                if count == 2:
                    nodes["a"].stop(signal.SIGKILL)
                for store in stores:
                    store.append("s", NewEvent("E"))
                rig.until(partial(is_handled, count))


def test_skipped_events_are_queued_through_different_nodes(served: Served) -> None:
    def release(node: int, *names: str) -> Worker:
        types = pyesdb.EventTypes()
        for name in names:
            types.add(issued, name=name)
        worker = Worker(served.url(node), types=types, prefix="t-")
        worker.consumer("mails", issued)(lambda _, event: handled.append(event.position))
        return worker

    issued = make_dataclass("Issued", [])
    handled: list[int] = []
    with pyesdb.open(served.url(1), timeout=60) as db:
        rig, store = Harness(db, None, Path(), is_async=False), store_elsewhere(served, db)
        old, new = release(1, "Old"), release(0, "New", "Old")
        store.append("s", NewEvent("Old"))
        old.run_until_idle()
        store.append("s", [NewEvent("New"), NewEvent("Old")])
        old.run_until_idle()
        with rig.running(new):
            rig.until(lambda: equals(handled, [1, 3, 2]))
        served.nodes.catch_up()
        assert release(2, "New", "Old").behind("mails") == []


def test_a_node_without_a_replica_fetches_the_summary_from_its_peers(served: Served) -> None:
    with pyesdb.open(served.url(0), timeout=60) as db:
        store = store_elsewhere(served, db)
        store.append("s", NewEvent("E"))
        until(lambda: [s.position for s in summarize(db, store.id).values()] == [1])
        assert summarize(db, store.id, only_own=True) == {}
    with pyesdb.open(f"{served.url(0)}?consistency=linearizable", timeout=60) as db:
        assert summarize(db, store.id) == {}


def test_a_replica_that_lacks_an_entry_gives_no_summary(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pyesdb.open(served.url(1), timeout=60) as db:
        store = store_elsewhere(served, db)
        store.append("s", NewEvent("E"))
        number = "abcde".index(min(hosts(served.nodes, store.id)))
    host, replication = served.nodes.databases[number], served.nodes.replications[number]
    until(lambda: [s.position for s in summarize(host, store.id).values()] == [1])
    last_entry = replication.last_entry
    with monkeypatch.context() as patch:
        patch.setattr(replication, "last_entry", lambda incarnation: last_entry(incarnation) + 1)
        assert summarize(host, store.id) == {}
    with pyesdb.open(served.url(number), timeout=60) as db:
        until(lambda: summarize(db, store.id))
        backend: Any = db._backend  # as if another node had answered a later append
        backend.connection.record_entry(store.id, db.store(store.id).info().incarnation, 99)
        assert summarize(db, store.id) == {}


def test_a_node_that_has_failed_to_send_summaries_is_not_asked_for_its_workers(
    served: Served,
) -> None:
    admin = overview(served.nodes)
    admin._peers = Mock(ask=Mock(side_effect=pyesdb.Unavailable("No summaries.")))
    assert admin.collect_summaries(["missing"]) == {}
    admin._peers = Mock()
    assert admin.collect_workers(ListNodeWorkers(None))["b"] is None

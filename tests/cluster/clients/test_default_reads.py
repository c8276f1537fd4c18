"""Which calls take a barrier in a cluster, and what a node answers without one."""

import asyncio
import inspect
import threading
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime
from importlib import import_module
from math import inf
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

import pyesdb
from pyesdb import NewEvent, operations, transfer
from pyesdb.cluster.logs.stream_log import StreamLog
from pyesdb.embedded.database import node_of
from pyesdb.engine.log.part_log import PartLog
from pyesdb.engine.store.reading import answers
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model.calls.queries import LastVersion
from pyesdb.server.calls import queries
from pyesdb.server.calls.queries import ClientQueries
from pyesdb.wire.messages import LATEST
from tests.support.cluster.copies import last_entry
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.served import Served
from tests.support.cluster.tenants import share
from tests.support.kurrent.fake import FakeKurrent
from tests.support.programs import library
from tests.support.server import tools
from tests.support.waiting import reaches, until
from tests.support.worker.booking import EXAMPLES

pytestmark = pytest.mark.slow

counter = pyesdb.Decider(initial=int, evolve=lambda count, _: count + 1)
PAST = datetime(2020, 1, 1, tzinfo=UTC)
Call = Callable[[Any], Any]
READS: dict[str, Call] = {
    "read": lambda s: s.read("s").to_list(),
    "read with a timeout": lambda s: s.read("s", timeout=60).to_list(),
    "read after a time": lambda s: s.read("s", after=PAST).to_list(),
    "read_all": lambda s: s.read_all().to_list(),
    "read_all at least": lambda s: s.read_all(at_least=1).to_list(),
    "version": lambda s: s.version("s"),
    "stream_info": lambda s: s.stream_info("s"),
    "tracked": lambda s: s.tracked("source"),
    "outcome": lambda s: s.outcome(uuid4()),
    "read_snapshot": lambda s: s.read_snapshot("totals", "s"),
    "load": lambda s: s.load("s"),
    "load with a snapshot": lambda s: s.load("s", source="totals"),
    "state": lambda s: s.state(counter, "s"),
    "past state": lambda s: s.state(counter, "s", as_of=1),
    "state of a selector": lambda s: s.state(counter, pyesdb.select.event_type("E")),
    "sql": lambda s: s.sql("SELECT 1"),
}
EXPLICIT: dict[str, Call] = {
    "linearizable read": lambda s: s.read("s", consistency="linearizable").to_list(),
    "linearizable state": lambda s: s.state(counter, "s", consistency="linearizable"),
}
WITHOUT_BARRIER: dict[str, Call] = {
    "local read": lambda s: s.read("s", consistency="local").to_list(),
    "local read_all": lambda s: s.read_all(consistency="local", at_least=1).to_list(),
    "local state": lambda s: s.state(counter, "s", consistency="local"),
    "local sql": lambda s: s.sql("SELECT 1", consistency="local"),
    "handle": lambda s: s.handle(counter, "s", lambda _: NewEvent("E")),
    "handle a selector": lambda s: s.handle(
        counter, pyesdb.select.event_type("E"), lambda _: NewEvent("E")
    ),
    "set_stream_metadata": lambda s: s.set_stream_metadata("s", custom={"a": 1}),
    "info": lambda s: s.info(),
    "stats": lambda s: s.stats(),
    "subscriptions": lambda s: s.subscriptions(),
    "follow": lambda s: s.follow().get(60),
}


@pytest.fixture
def served(nodes: Nodes, request: pytest.FixtureRequest) -> Iterator[Served]:
    if getattr(request, "param", "own") == "shared":
        share(nodes)
    with ExitStack() as stack:
        served = Served(nodes, stack)
        with pyesdb.open(served.url(0), timeout=60) as db:
            store = db.create_store("shop")
            store.append("s", NewEvent("E"))
            store.record_snapshot("totals", "s", 0, {})
        last_entry(nodes, "shop")
        yield served


@pytest.fixture
def barriers(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The store of each barrier that a client's query has asked for."""
    stores: list[str] = []
    catch_up = StoreRuntime.catch_up_async

    async def record(self: StoreRuntime, *args: Any) -> None:
        if self.store_id != "$system":
            stores.append(self.store_id)
        await catch_up(self, *args)

    monkeypatch.setattr(StoreRuntime, "catch_up_async", record)
    return stores


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("option", "each_read"), [("", 1), ("?consistency=local", 0)])
def test_a_read_takes_one_barrier_and_other_calls_take_none(
    served: Served, barriers: list[str], option: str, each_read: int, is_async: bool
) -> None:
    counts: dict[str, int] = {}

    async def count(store: Any) -> None:
        for name, call in (READS | EXPLICIT | WITHOUT_BARRIER).items():
            barriers.clear()
            if inspect.isawaitable(result := call(store)):
                await result
            counts[name] = len(barriers)

    async def count_async() -> None:
        async with pyesdb.open_async(served.url(0) + option, timeout=60) as db:
            await count(db.store("shop"))

    if is_async:
        asyncio.run(count_async())
    else:
        with pyesdb.open(served.url(0) + option, timeout=60) as db, suppress(StopIteration):
            count(db.store("shop")).send(None)
    expected = dict.fromkeys(READS, each_read) | dict.fromkeys(EXPLICIT, 1)
    assert counts == expected | dict.fromkeys(WITHOUT_BARRIER, 0)


def test_a_read_inside_decide_takes_a_barrier(served: Served, barriers: list[str]) -> None:
    with pyesdb.open(served.url(0), timeout=60) as db:
        store = db.store("shop")
        store.handle(counter, "t", lambda _: NewEvent("E", store.version("s")))
    assert barriers == ["shop"]


def test_sql_carries_its_barrier(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    entries = record_queries(monkeypatch)
    with pyesdb.open(served.url(0), timeout=60) as db:
        db.store("shop").sql("SELECT 1")
    assert entries == [LATEST]


def test_a_barrier_wakes_no_follower(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    with pyesdb.open(served.url(0), timeout=60) as db:
        store = db.store("shop")
        store.version("s")
        signal = node_of(served.nodes.databases[0]).runtime("shop").changes.external
        notified: list[object] = []

        def record(self: object) -> None:
            notified.append(self)

        monkeypatch.setattr(type(signal), "notify", record)
        store.version("s")
        assert signal not in notified
        store.truncate_stream("s", before_version=1)
        assert signal in notified


def test_a_booking_takes_one_barrier(
    served: Served, barriers: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is for the customer, whom no append condition covers."""
    client_of = library("fastapi.testclient").TestClient
    monkeypatch.syspath_prepend(EXAMPLES)
    monkeypatch.delenv("PYESDB_DATA_DIR", raising=False)
    monkeypatch.setenv("PYESDB_URL", served.url(0))
    course = "/halls/bern/courses/lead"
    with client_of(import_module("booking.web").app) as client:
        client.put("/halls/bern").raise_for_status()
        client.put(course, json={"places": 1, "waiting_places": 0}).raise_for_status()
        assert barriers == ["hall-bern"]  # a process checks a store's tags once
        barriers.clear()
        client.put(f"{course}-2", json={"places": 1, "waiting_places": 0}).raise_for_status()
        ada = client.post("/halls/bern/customers", json={"name": "Ada", "email": "a@example.org"})
        assert barriers == []
        booked = client.put(f"{course}/bookings/{ada.json()['customer']}")
        assert booked.json()["status"] == "reserved"
        assert barriers == ["hall-bern"]


def test_eventsourcing_takes_one_barrier_for_a_range_of_events(
    served: Served, barriers: list[str]
) -> None:
    stored = library("eventsourcing.persistence").StoredEvent
    adapter, id_ = import_module("pyesdb.eventsourcing"), uuid4()
    with closing(adapter.PyesdbDatastore(served.url(1), "shop")) as writer:
        events = [stored(id_, version, "T", b"{}") for version in (1, 2)]
        adapter.PyesdbAggregateRecorder(writer).insert_events(events)
    with closing(adapter.PyesdbDatastore(served.url(0), "shop")) as reader:
        for _ in "unknown base", "cached base":
            barriers.clear()
            assert adapter.PyesdbAggregateRecorder(reader).select_events(id_, gt=1) == events[1:]
            assert barriers == ["shop"]


@contextmanager
def isolated(nodes: Nodes) -> Generator[None]:
    """The first node applies no entries during the block."""
    connection = nodes.replications[0]._connection
    held: list[Callable[[], None]] = []
    mutex, has_ended = threading.Lock(), threading.Event()

    def hold(deliver: Any, log: Any, *args: Any) -> None:
        link = log._logs.carrier if isinstance(log, PartLog) else log
        with mutex:  # a delivery that was queued during the block may begin after it
            if link._connection is connection and not has_ended.is_set():
                held.append(lambda: deliver(log, *args))
                return
        deliver(log, *args)

    own, shared = StreamLog._run_delivery, PartLog.run
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(StreamLog, "_run_delivery", lambda *args: hold(own, *args))
            patch.setattr(PartLog, "run", lambda log: hold(shared, log))
            yield
    finally:
        with mutex:
            has_ended.set()
        for delivery in held:
            delivery()


def test_a_read_never_shares_a_barrier_that_was_sent_before_it_began(served: Served) -> None:
    queue: Any = node_of(served.nodes.databases[0]).runtime("shop").queue
    other: Any = node_of(served.nodes.databases[1]).runtime("shop").queue

    async def read() -> list[object]:
        async with (
            pyesdb.open_async(served.url(0), timeout=60) as db,
            pyesdb.open_async(served.url(1), timeout=60) as writer,
        ):
            store = db.store("shop")
            await store.version("s")
            await writer.store("shop").version("s")
            before = other._applier.known.last_entry
            with isolated(served.nodes):
                early = asyncio.create_task(store.version("s"))
                await asyncio.to_thread(until, lambda: other._applier.known.last_entry > before)
                await writer.store("shop").append("s", NewEvent("E"))
                late = [asyncio.create_task(store.version("s")) for _ in range(20)]
                await asyncio.to_thread(until, lambda: reaches(count_waiting(queue), 21))
                assert [call.callers for call in queue._in_flight.batches[0].calls] == [1]
                assert len(list_waiting(queue)) < 21  # reads that arrive together share a call
            await early
            return [*await asyncio.gather(*late)]

    assert asyncio.run(read()) == [1] * 20


def list_waiting(queue: Any) -> list[Any]:
    with queue._mutex:
        sent = [call for batch in queue._in_flight.batches for call in batch.calls]
        return [*queue._queued, *sent]


def count_waiting(queue: Any) -> int:
    return sum(call.callers for call in list_waiting(queue))


@pytest.mark.parametrize("served", ["own", "shared"], indirect=True)
@pytest.mark.parametrize(("is_written", "versions"), [(False, [0]), (True, [0, 1])])
def test_an_answer_that_was_read_during_its_barrier_counts_only_without_a_write(
    served: Served, monkeypatch: pytest.MonkeyPatch, is_written: bool, versions: list[int]
) -> None:
    read: list[object] = []
    answer = answers._ANSWERS[LastVersion]

    def record(*args: Any) -> object:
        read.append(answer(*args))
        return read[-1]

    monkeypatch.setattr(queries, "EXCESS_MAX_S", inf)  # a busy machine would pause quick queries
    with (
        pyesdb.open(served.url(0), timeout=60) as db,
        pyesdb.open(served.url(1), timeout=60) as writer,
        ThreadPoolExecutor(1) as pool,
    ):
        store, other = db.store("shop"), writer.store("shop")
        other.info()
        store.version("s")
        store.version("s")
        monkeypatch.setitem(answers._ANSWERS, LastVersion, record)
        with isolated(served.nodes):
            if is_written:
                other.append("s", NewEvent("E"))
            version = pool.submit(store.version, "s")
            until(lambda: read)
            assert not version.done()
        assert version.result() == versions[-1]
    assert read == versions


def test_an_isolated_node_answers_no_default_read_of_a_removed_token(served: Served) -> None:
    with pyesdb.open(served.url(1), timeout=60) as admin:
        token = operations.add_token(admin, "ada", stores=["shop"], may=["read"])
        with pyesdb.open(served.url(0, token), timeout=60) as db:
            store = db.store("shop")
            assert store.version("s") == 0
            with isolated(served.nodes):
                operations.remove_token(admin, "ada")
                admin.store("shop").append("s", NewEvent("Secret"))
                with pytest.raises(pyesdb.Unavailable, match="consistency=local"):
                    store.read("s", timeout=1)
                assert [event.type for event in store.read("s", consistency="local")] == ["E"]


def test_an_export_from_a_lagging_node_has_the_newest_tombstone(
    served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    catch_up = StoreRuntime.catch_up_async
    with (
        pyesdb.open(served.url(0), timeout=60) as db,
        pyesdb.open(served.url(1), timeout=60) as writer,
        ExitStack() as lag,
    ):

        async def end_lag(self: StoreRuntime, *args: Any) -> None:
            await asyncio.to_thread(lag.close)
            await catch_up(self, *args)

        store = db.store("shop")
        store.version("s")
        lag.enter_context(isolated(served.nodes))
        writer.store("shop").tombstone_stream("s")
        monkeypatch.setattr(StoreRuntime, "catch_up_async", end_lag)
        transfer.export_events(store, tmp_path / "shop.jsonl")
    assert "tombstoned" in (tmp_path / "shop.jsonl").read_text()


def test_the_barriers_of_transfers_do_not_grow_with_the_streams(
    served: Served, barriers: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count(db: pyesdb.Database, size: int) -> dict[str, int]:
        source, target, migrated, loaded = (db.create_store(f"{id_}{size}") for id_ in "abcd")
        export, rows = tmp_path / f"export{size}.jsonl", tmp_path / f"rows{size}.jsonl"
        kurrent = FakeKurrent()
        connection = "pyesdb.transfer.kurrent.connection.KurrentConnection"
        monkeypatch.setattr(connection, lambda *_: kurrent)
        names = [f"s{number}" for number in range(size)]
        for name in names:
            source.append(name, [NewEvent("E"), NewEvent("E")])
            source.truncate_stream(name, before_version=1)
            source.record_snapshot("totals", name, 1, {})
            kurrent.append(name, 2)
            kurrent.set_metadata(name, {"$tb": 1})
        rows.write_text("".join(f'{{"stream": "{name}", "type": "E"}}\n' for name in names))
        calls: dict[str, Callable[[], object]] = {
            "export": lambda: transfer.export_events(source, export),
            "import": lambda: transfer.import_events(target, export),
            "rows": lambda: transfer.import_events(loaded, rows, source_id="rows"),
            "the same rows": lambda: transfer.import_events(loaded, rows, source_id="rows"),
            "KurrentDB": lambda: transfer.import_kurrentdb(migrated, "kurrentdb://127.0.0.1"),
        }
        counts: dict[str, int] = {}
        for name, call in calls.items():
            barriers.clear()
            call()
            counts[name] = len(barriers)
        return counts

    with pyesdb.open(served.url(0), timeout=60) as db:
        assert count(db, 4) == count(db, 7)


def record_queries(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that receives the log entry which each query asks for."""
    entries: list[int] = []
    start = ClientQueries.start

    def record(self: ClientQueries, call: Any) -> None:
        entries.append(call.message.applied)
        start(self, call)

    monkeypatch.setattr(ClientQueries, "start", record)
    return entries


def test_a_single_server_gets_no_barrier_and_no_further_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    entries = record_queries(monkeypatch)
    with (
        pyesdb.open(tmp_path) as database,
        tools.serving(database, open_to_all=True) as server,
        pyesdb.open(server.url()) as db,
    ):
        store = db.store()
        store.append("s", NewEvent("E"))
        for name in "read", "state", "sql":
            READS[name](store)
    assert len(entries) == 3
    assert LATEST not in entries

"""A server with three processes answers and counts calls like a server with one."""

import asyncio
import json
import os
import signal
import socket
import sqlite3
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.api.sync.database import backend_of
from pyesdb.embedded.database import node_of
from pyesdb.model.calls.administration import ChangedStores, ListClients
from pyesdb.model.calls.monitoring import MeasureServer, SumUpStores
from pyesdb.projections import Projection
from pyesdb.server.calls.forwarding import CONNECT_S
from pyesdb.server.calls.siblings import SILENT_S
from pyesdb.worker import Worker
from tests.support.server.process_group import ServerGroup, is_running, one_id_for_each, running
from tests.support.summaries import summarize
from tests.support.waiting import equals, until
from tests.support.worker.harness import Harness, counting, probe
from tests.support.worker.processes import wait_for

pytestmark = pytest.mark.slow

JSON, SILENT = "application/json", "process 2: it does not answer\n"
HUNG = "<b>Process 2</b> of the server does not answer"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerGroup]:
    group = ServerGroup(tmp_path_factory.mktemp("group"))
    group.variables["PYESDB_MEMORY_BUDGET_BYTES"] = "300000000"
    with running(group):
        yield group
        group.stop()


@pytest.fixture
def db(server: ServerGroup) -> Iterator[pyesdb.Database]:
    with pyesdb.open(server.url, timeout=60) as database:
        yield database


def create(db: pyesdb.Database, prefix: str) -> list[str]:
    ids = one_id_for_each(3, prefix)
    for store_id in ids:
        db.create_store(store_id)
    return ids


def ask(db: pyesdb.Database, request: Any) -> Any:
    return backend_of(db).administer(request)


@pytest.mark.smoke
@pytest.mark.parametrize(("spread", "connections"), [("on", [2, 1, 1]), ("off", [2, 0, 0])])
def test_only_its_owner_opens_a_store(
    server: ServerGroup, db: pyesdb.Database, spread: str, connections: list[int]
) -> None:
    ids = create(db, f"owner-{spread}")
    with pyesdb.open(f"{server.url}?spread={spread}", timeout=60) as client:
        for store_id in ids:
            client.store(store_id).append("s", NewEvent("E"))
            assert len(list(client.store(store_id).read("s"))) == 1
        metrics = server.read_metrics()
        assert [metrics["pyesdb_store_events", store_id] for store_id in ids] == [1, 1, 1]
        until(lambda: equals([server.list_openers(store_id) for store_id in ids], [[0], [1], [2]]))

        def count_native() -> list[int]:
            http = sum("HTTP" in row.address for row in ask(db, ListClients()))
            first, *others = [row.connections for row in ask(db, MeasureServer()).processes]
            return [first - http, *others]

        until(lambda: equals(count_native(), connections))


def test_metrics_the_console_and_the_list_of_clients_count_each_call_once(
    server: ServerGroup, db: pyesdb.Database
) -> None:
    ids, before = create(db, "counted"), server.read_metrics()
    with (
        pyesdb.open(server.url, timeout=60) as direct,
        pyesdb.open(f"{server.url}?spread=off", timeout=60) as forwarded,
    ):
        for store in [client.store(id_) for client in (direct, forwarded) for id_ in ids]:
            store.append("s", NewEvent("E"))
            with pytest.raises(pyesdb.WrongExpectedVersion):
                store.append("s", NewEvent("E"), expected=pyesdb.StreamState.NO_STREAM)
        newest = sorted(ask(db, ListClients()), key=lambda row: row.connected)[-4:]
        assert sorted(row.calls for row in newest) == [3, 3, 3, 9]
    for store_id in ids:
        with closing(HTTPConnection("127.0.0.1", server.port)) as http:
            body, headers = json.dumps({"events": [{"type": "E"}]}), {"content-type": JSON}
            http.request("POST", f"/api/v1/stores/{store_id}/stream/events?stream=s", body, headers)
            assert (response := http.getresponse()).status in (200, 201), response.read()

    after = server.read_metrics()
    grown = {key: value - before.get(key, 0) for key, value in after.items()}
    assert grown["pyesdb_call_seconds_count", "append"] == 15
    assert grown["pyesdb_call_seconds_count", "find"] == 9
    assert not grown.get(("pyesdb_call_seconds_count", "command"))  # the name of an undecoded call
    assert grown["pyesdb_errors_total", "wrong_expected_version"] == 6
    assert [grown["pyesdb_store_call_seconds_count", "append", id_] for id_ in ids] == [5, 5, 5]
    assert after["pyesdb_memory_budget_bytes",] == 300_000_000
    statistics = ask(db, MeasureServer())
    calls = {row.operation: row.calls for row in statistics.operations}
    assert calls["append"] == after["pyesdb_call_seconds_count", "append"]
    assert sum(row.calls for row in statistics.processes) == sum(calls.values())
    assert [row.pid for row in statistics.processes] == server.pids
    events = sum(value for key, value in after.items() if key[0] == "pyesdb_store_events")
    until(lambda: equals(ask(db, SumUpStores()).events, events))


def test_the_owner_follows_the_catalog_before_a_request_is_answered(
    server: ServerGroup, db: pyesdb.Database
) -> None:
    store_id = create(db, "changed")[1]
    for timeout_s in range(20, 30):
        db.store(store_id).append("s", NewEvent("E"))
        db.remove_store(store_id, purge=True)
        db.create_store(store_id, timeout=timeout_s)
        assert db.store(store_id).version("s") is pyesdb.StreamState.NO_STREAM
    with server.paused(1):
        began = time.monotonic()
        db.remove_store(store_id, purge=True)
        assert time.monotonic() - began >= SILENT_S
    until(lambda: not server.list_openers(store_id))


def test_only_a_marked_websocket_leaves_the_first_process(server: ServerGroup) -> None:
    def get_status(request: bytes) -> bytes:
        with socket.create_connection(("127.0.0.1", server.port)) as connection:
            connection.sendall(request + b"Host: localhost\r\n\r\n")
            return connection.recv(12)[-3:]

    assert get_status(b"GET /connect?process=1 HTTP/1.1\r\n") == b"421"
    assert get_status(b"GET /connect?process=3 HTTP/1.1\r\n") == b"400"
    text = b"X: GET /connect?process=1 pyesdb/process/01\r\n"
    assert get_status(b"GET /health/live HTTP/1.1\r\n" + text) == b"200"


@pytest.fixture
def unwatched_db(tmp_path: Path) -> Iterator[pyesdb.Database]:
    """A client of a new server, which watches no store before the first `ChangedStores`."""
    with running(ServerGroup(tmp_path)) as group, pyesdb.open(group.url, timeout=60) as database:
        yield database


def test_a_cursor_covers_the_stores_of_all_processes(
    unwatched_db: pyesdb.Database, tmp_path: Path
) -> None:
    db = unwatched_db
    ids = create(db, "cursor")
    for path in tmp_path.rglob("cursor-*/store.db"):  # a file this new would be reported twice
        earlier = path.stat().st_mtime - 60
        os.utime(path, (earlier, earlier))
    report = ask(db, ChangedStores("cursor", (), b""))
    assert report.complete
    assert sorted(store.store_id for store in report.stores) == sorted(ids)

    def list_changed() -> set[str]:
        return {
            each.store_id for each in ask(db, ChangedStores("cursor", (), report.cursor)).stores
        }

    for count, store_id in enumerate(ids, 1):
        while (report := ask(db, ChangedStores("cursor", (), report.cursor))).stores:
            assert not report.complete
        db.store(store_id).append("s", NewEvent("E"))
        until(lambda store_id=store_id: store_id in list_changed())
        assert list_changed() <= set(ids[:count])  # an earlier append may be reported twice


@pytest.mark.parametrize("beside", ["alone", "beside"])
def test_a_worker_gets_the_events_of_all_processes_without_polls(
    server: ServerGroup, db: pyesdb.Database, tmp_path: Path, beside: str
) -> None:
    """Another program that has the directory open must change nothing, until it writes."""
    ids, harness = create(db, f"fed-{beside}"), Harness(db, server.url, tmp_path, is_async=False)
    worker = harness.worker(prefix=f"fed-{beside}")
    worker.consumer("notes", pyesdb.select.event_type("E"))(harness.note)

    def append_and_count_queries(target: pyesdb.Database, rounds: int) -> float:
        for store_id in ids * rounds:
            position = target.store(store_id).append("s", NewEvent("E")).position
            harness.until(lambda: (store_id, position) in harness.handled)  # noqa: B023
        metrics = server.read_metrics()
        return sum(metrics["pyesdb_store_call_seconds_count", "query", id_] for id_ in ids)

    target = server.data if beside == "beside" else server.url
    with pyesdb.open(target) as other, harness.running(worker):
        before = append_and_count_queries(db, 3)
        assert append_and_count_queries(db, 20) - before < 15
        append_and_count_queries(other, 2)
    assert len(harness.handled) == 75


def test_another_program_notices_the_server(
    server: ServerGroup, db: pyesdb.Database, tmp_path: Path
) -> None:
    """A program that seems to be alone on a directory stops looking for commits."""
    ids, harness = create(db, "direct"), Harness(db, server.data, tmp_path, is_async=False)
    with pyesdb.open(server.data) as other:
        assert node_of(other).database_lock.holder() is not None
    worker = harness.worker(prefix="direct")
    worker.consumer("notes", pyesdb.select.event_type("E"))(harness.note)
    with harness.running(worker):
        for store_id in ids * 2:
            position = db.store(store_id).append("s", NewEvent("E")).position
            harness.until(lambda: (store_id, position) in harness.handled)  # noqa: B023


def test_a_projection_holds_the_scavenge_of_another_process(
    server: ServerGroup, db: pyesdb.Database, tmp_path: Path
) -> None:
    store, began, may_end = db.store(create(db, "held")[2]), threading.Event(), threading.Event()
    projection, into = counting(Projection), tmp_path / "model.db"
    projection.on("Slow")(lambda _tx, _event: began.set() or may_end.wait())
    worker = Worker(server.url, prefix=store.id)
    worker.projection(projection, into=into)
    with Harness(db, server.url, tmp_path, is_async=False).running(worker):
        try:
            store.append("slow", NewEvent("Slow"))
            began.wait()
            store.append("s", NewEvent("E"))
            store.delete_stream("s")
            result = store.scavenge()
        finally:
            may_end.set()
        assert (result.events, result.held_by_projections) == (0, ("counts",))
        until(lambda: store.scavenge().erased)


@pytest.mark.parametrize("spread", ["on", "off"])
def test_cancelling_sql_ends_it_in_another_process(
    server: ServerGroup, db: pyesdb.Database, spread: str
) -> None:
    store_id, owner = create(db, f"sql-{spread}")[1], server.pids[1]
    endless = "WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r) SELECT max(n) FROM r"

    def pause_statement() -> int:
        """A paused statement never reaches its limit of CPU time, so only a kill ends it."""
        while True:
            for thread in Path(f"/proc/{owner}/task").iterdir():
                with suppress(OSError):  # the thread or its child has ended
                    for pid in map(int, (thread / "children").read_text("utf-8").split()):
                        if b"sandbox" in Path(f"/proc/{pid}/cmdline").read_bytes():
                            os.kill(pid, signal.SIGSTOP)
                            return pid
            time.sleep(0.005)

    async def cancel() -> None:
        async with pyesdb.open_async(f"{server.url}?spread={spread}", timeout=120) as client:
            statement = asyncio.create_task(client.store(store_id).sql(endless))
            pid = await asyncio.to_thread(pause_statement)
            try:
                assert statement.cancel()
                ended = partial(wait_for, lambda: not is_running(pid), lambda: "It still runs.", 30)
                await asyncio.to_thread(ended)
            finally:
                if is_running(pid):
                    os.kill(pid, signal.SIGKILL)

    asyncio.run(cancel())


@pytest.mark.parametrize("spread", ["on", "off"])
def test_cancelling_a_job_ends_it_in_another_process(
    server: ServerGroup, db: pyesdb.Database, spread: str
) -> None:
    store = db.store(create(db, f"job-{spread}")[1])
    store.append("kept", NewEvent("E"))
    store.append("deleted", [NewEvent("E") for _ in range(100)])  # more than the first step removes
    store.delete_stream("deleted")

    def wait_for_end() -> None:
        until(lambda: ("pyesdb_store_call_seconds_count", "job", store.id) in server.read_metrics())

    async def cancel() -> None:
        async with pyesdb.open_async(f"{server.url}?spread={spread}", timeout=120) as client:
            remote = client.store(store.id)
            await remote.version("kept")
            with closing(sqlite3.connect(server.data / "stores" / store.id / "store.db")) as file:
                file.execute("BEGIN IMMEDIATE")  # blocks the scavenge's first step
                job = asyncio.create_task(remote.scavenge())
                for _ in range(2):  # the second query follows the job on its connections
                    await remote.version("kept")
                assert job.cancel()
                await asyncio.wait([job])
                await remote.version("kept")  # and this one follows the cancellation
            await asyncio.to_thread(wait_for_end)

    asyncio.run(cancel())
    assert server.read_metrics()["pyesdb_store_calls_failed_total", "job", store.id] == 1
    assert store.scavenge().events > 0


def test_a_silent_process_is_named_and_the_others_continue(
    server: ServerGroup, db: pyesdb.Database
) -> None:
    ids, key = create(db, "silent"), ("pyesdb_call_seconds_count", "append")
    stores = [db.store(store_id) for store_id in ids]
    for store in stores:
        store.append("s", NewEvent("E"))
    before = server.read_metrics()
    with server.paused(2):
        until(lambda: HUNG in probe(server.port, "/")[1])
        ready = partial(probe, server.port, "/health/ready")
        wait_for(lambda: equals(ready(), (503, SILENT)), lambda: f"Readiness is {ready()}.", 60)
        until(lambda: equals(server.read_metrics()["pyesdb_process_up", "1"], 1))
        metrics = server.read_metrics()
        assert (metrics["pyesdb_process_up", "2"], metrics[key]) == (0, before[key])
        assert metrics["pyesdb_store_events", ids[2]] == 1
        assert "Process 2 does not answer" in probe(server.port, "/server")[1]
        stores[1].append("s", NewEvent("E"))
        with (
            pyesdb.open(f"{server.url}?spread=off", timeout=1) as forwarded,
            pytest.raises(pyesdb.Unavailable),
        ):
            forwarded.store(ids[2]).version("s")
    until(lambda: equals(probe(server.port, "/health/ready")[0], 200))
    until(lambda: equals(server.read_metrics()["pyesdb_process_up", "2"], 1))
    until(lambda: HUNG not in probe(server.port, "/")[1])


@pytest.mark.long
def test_a_list_of_changed_stores_waits_for_a_paused_process(
    server: ServerGroup, db: pyesdb.Database
) -> None:
    ids, url = create(db, "paused"), f"{server.url}?spread=off"
    request = ChangedStores("paused", (), b"")
    with pyesdb.open(url, timeout=120) as patient, ThreadPoolExecutor(1) as pool:
        with server.paused(2), pyesdb.open(url, timeout=2 * CONNECT_S) as hasty:
            report = pool.submit(ask, patient, request)
            for _ in range(2):  # the first call may reach the server before the patient one
                with pytest.raises(pyesdb.Unavailable):
                    ask(hasty, request)
        assert sorted(store.store_id for store in report.result().stores) == sorted(ids)


@pytest.mark.long
def test_a_scavenge_removes_nothing_while_the_workers_reports_cannot_be_read(
    server: ServerGroup, db: pyesdb.Database
) -> None:
    store = db.store(create(db, "unknown")[1])
    store.append("s", NewEvent("E"))
    store.delete_stream("s")
    with server.paused(0), pytest.raises(pyesdb.Unavailable, match="process 0 does not answer"):
        store.scavenge()
    assert store.scavenge().events == 1


def test_tokens_have_one_rate_limit_and_end_in_all_processes(tmp_path: Path) -> None:
    with running(ServerGroup(tmp_path)) as server:
        with pyesdb.open(server.url, timeout=60) as db:
            ids = create(db, "t")
            admin = operations.add_token(db, "admin", stores=["*"], may=["admin"])
        with pyesdb.open(server.url.replace("//", f"//{admin}@"), timeout=60) as db:
            rights = {"stores": ["t-*"], "may": ["read", "write"]}
            limited = operations.add_token(db, "limited", calls_per_second=10, **rights)
            asyncio.run(check_rate_limit(server.url.replace("//", f"//{limited}@"), ids))

            token = operations.add_token(db, "removed", **rights)
            with pyesdb.open(server.url.replace("//", f"//{token}@"), timeout=60) as client:
                store = client.store(ids[2])
                store.append("s", NewEvent("E"))
                operations.remove_token(db, "removed")
                until(lambda: all(row.name != "removed" for row in ask(db, ListClients())))
                with pytest.raises(pyesdb.Unauthenticated):
                    store.append("s", NewEvent("E"))


async def check_rate_limit(url: str, ids: list[str]) -> None:
    """A burst gets the calls of two seconds, even from a client that chooses the processes."""
    loop = asyncio.get_running_loop()
    async with pyesdb.open_async(url, timeout=60) as db:
        began, homes = loop.time(), db._backend.connection.homes
        assert len(homes.links) == 1
        homes.set_processes(3)
        stores = [db.store(store_id) for store_id in ids]
        for store in stores:
            await store.version("s")
        accepted = 0

        async def append(store: pyesdb.AsyncStore) -> None:
            nonlocal accepted
            with suppress(pyesdb.RateLimited):
                await store.append("s", NewEvent("E"))
                accepted += 1

        await asyncio.gather(*map(append, stores * 100))
        assert 13 <= accepted <= 10 * (1 + loop.time() - began)


def test_a_page_of_summaries_covers_the_stores_of_all_processes(db: pyesdb.Database) -> None:
    ids = create(db, "summary")
    for store_id in ids:
        db.store(store_id).append("s", NewEvent("E"))
    positions = {store_id: summary.position for store_id, summary in summarize(db, *ids).items()}
    assert positions == dict.fromkeys(ids, 1)

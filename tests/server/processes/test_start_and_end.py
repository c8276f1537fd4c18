"""The processes of a server start, reload and end together."""

import os
import signal
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from threading import Event
from uuid import UUID

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.api.sync.database import backend_of
from pyesdb.model.calls.administration import ChangedStores
from pyesdb.model.calls.monitoring import MeasureServer
from pyesdb.wire.processes import find_owner, to_alpn
from tests.support.server.process_group import ServerGroup, is_running, one_id_for_each, running
from tests.support.server.serve_command import make_certificate
from tests.support.waiting import equals, until
from tests.support.worker.processes import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

IDS = one_id_for_each(3, "t")


def create_stores(db: pyesdb.Database) -> list[pyesdb.Store]:
    return [db.create_store(store_id) for store_id in IDS]


def write_until(stopped: Event, store: pyesdb.Store, acknowledged: list[UUID]) -> None:
    while not stopped.is_set():
        with suppress(pyesdb.Unavailable, pyesdb.OutcomeUnknown):
            store.append("s", event := NewEvent("E"))
            acknowledged.append(event.id)


@pytest.mark.parametrize(
    ("before", "killed", "after"),
    [(3, 0, 2), (3, 2, 5), pytest.param(3, 1, 1, marks=pytest.mark.long), (1, 0, 3)],
)
def test_a_kill_under_load_ends_all_processes_and_loses_nothing(
    tmp_path: Path, before: int, killed: int, after: int
) -> None:
    """The clients keep their handles, and find the stores' new processes."""
    with running(ServerGroup(tmp_path, before)) as server, ExitStack() as stack:
        direct = stack.enter_context(pyesdb.open(server.url, timeout=60))
        forwarded = stack.enter_context(pyesdb.open(f"{server.url}?spread=off", timeout=60))
        stores = [*create_stores(direct), *map(forwarded.store, IDS)]
        pool, stopped = stack.enter_context(ThreadPoolExecutor(len(stores))), Event()
        stack.callback(stopped.set)
        acknowledged: list[list[UUID]] = [[] for _ in stores]
        pairs = zip(stores, acknowledged, strict=True)
        writers = [pool.submit(write_until, stopped, *pair) for pair in pairs]

        def wait_for_appends() -> None:
            goals = [(ids, len(ids) + 20) for ids in acknowledged]
            until(lambda: all(len(ids) >= n for ids, n in goals) or any(w.done() for w in writers))

        wait_for_appends()
        pids = server.pids
        os.kill(pids[killed], signal.SIGKILL)
        assert server.process.wait() == (9 if killed else -signal.SIGKILL)
        assert (f"Process {killed} of the server" in server.log) == bool(killed)
        until(lambda: not any(map(is_running, pids)))
        pyesdb.open(server.data, exclusive=True).close()

        server.processes = after
        server.start()
        wait_for_appends()
        stopped.set()
        for writer, store, ids in zip(writers, stores, acknowledged, strict=True):
            writer.result()
            stored, own = [event.id for event in store.read("s")], set(ids)
            assert [id_ for id_ in stored if id_ in own] == ids
            assert store.verify().ok
        until(lambda: all(equals(len(server.list_openers(store_id)), 1) for store_id in IDS))
        homes = backend_of(direct).connection.homes
        owners = [homes.links[find_owner(store_id, after)] for store_id in IDS]
        until(lambda: equals([homes.of(store_id) for store_id in IDS], owners))


def test_a_follower_moves_to_its_new_process_after_a_restart(tmp_path: Path) -> None:
    with running(ServerGroup(tmp_path, 1)) as server, pyesdb.open(server.url, timeout=60) as db:
        store = create_stores(db)[2]
        with store.follow(after=0) as follower:
            assert follower.get(timeout=0.01) is None
            server.stop()
            server.processes = 3
            server.start()
            homes = backend_of(db).connection.homes
            until(lambda: homes.of(store.id) is not homes.links[0])
            with ThreadPoolExecutor(1) as pool:
                waiting = pool.submit(follower.get, timeout=120)
                store.append("s", NewEvent("E"))
                assert waiting.result().type == "E"
        assert backend_of(db).administer(MeasureServer()).processes[2].connections


@pytest.mark.long
def test_a_process_that_hangs_is_killed_after_a_minute(tmp_path: Path) -> None:
    with running(ServerGroup(tmp_path, 2)) as server:
        os.kill(server.pids[1], signal.SIGSTOP)
        wait_for(lambda: server.process.poll() is not None, lambda: "The server still runs.", 200)
        assert server.process.wait() == 9
        assert "was killed after it had hung for 60 s" in server.log


def test_a_kill_of_the_first_process_ends_even_a_paused_child(tmp_path: Path) -> None:
    with running(ServerGroup(tmp_path, 2)) as server:
        _, child = server.pids
        os.kill(child, signal.SIGSTOP)
        server.kill()
        try:
            wait_for(lambda: not is_running(child), lambda: "The child still runs.", 30)
        except AssertionError:
            os.kill(child, signal.SIGKILL)
            raise


@pytest.mark.parametrize(
    ("number", "receivers"),
    [(signal.SIGTERM, [0]), (signal.SIGTERM, [2]), (signal.SIGINT, [2, 1, 0])],
    ids=["supervisor", "one child", "terminal"],
)
def test_an_orderly_stop_ships_the_last_writes_of_all_processes(
    tmp_path: Path, number: int, receivers: list[int]
) -> None:
    (tmp_path / "bucket").mkdir()
    bucket = (tmp_path / "bucket").as_uri()
    server = ServerGroup(tmp_path, 3, "--backup-to", bucket)
    server.variables["PYESDB_BACKUP_ROUND"] = "60"
    with running(server):
        with pyesdb.open(server.url, timeout=60) as db:
            for store in create_stores(db):
                store.append("s", [NewEvent("E"), NewEvent("E")])
        pids = server.pids
        for receiver in receivers:
            os.kill(pids[receiver], number)
        assert server.process.wait() == 0, server.log
        assert not any(map(is_running, pids))
        assert server.log.count("There is no data to restore") == 1  # one of the warnings
        assert [server.log.count(text) for text in ("warning", "error", "stopped")] == [2, 0, 1]
    with pyesdb.open(tmp_path / "restored") as restored:
        operations.restore_database(restored, bucket)
        assert [restored.store(store_id).version("s") for store_id in IDS] == [1, 1, 1]


def test_a_start_that_fails_leaves_no_process(tmp_path: Path) -> None:
    """The children inherit the pipe, so it closes only when all have ended."""
    server = ServerGroup(tmp_path)
    server.wrapper = "sh", "-c", '("$@"; echo "exit code $?") 2>&1 | cat', "sh"
    with socket.create_server(("127.0.0.1", server.port)):
        server.begin()
        server.process.wait()
    assert server.log.count("cannot listen") == 1
    assert "exit code 2" in server.log


def test_systemd_is_notified_once_and_the_directory_is_locked(tmp_path: Path) -> None:
    server = ServerGroup(tmp_path)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0pyesdb-test-{server.port}")
        server.variables["NOTIFY_SOCKET"] = f"@pyesdb-test-{server.port}"
        with running(server):
            assert systemd.recv(100) == b"READY=1"
            with pytest.raises(pyesdb.DatabaseLocked) as refusal:
                pyesdb.open(server.data, exclusive=True)
            assert refusal.value.pid in server.pids
            server.stop()
        with pytest.raises(BlockingIOError):
            systemd.recv(100, socket.MSG_DONTWAIT)


def test_with_tls_clients_reach_each_process_and_sighup_reloads_all(tmp_path: Path) -> None:
    (cert, key), (new_cert, new_key) = (make_certificate(tmp_path, n) for n in ("old", "new"))
    server = ServerGroup(tmp_path, 3, "--tls-cert", str(cert), "--tls-key", str(key))

    def is_trusted(process: int) -> bool:
        context = ssl.create_default_context(cafile=new_cert)
        context.set_alpn_protocols(to_alpn(process))
        with (
            suppress(ssl.SSLCertVerificationError),
            socket.create_connection(("127.0.0.1", server.port)) as connection,
            context.wrap_socket(connection, server_hostname="localhost"),
        ):
            return True
        return False

    with ExitStack() as stack:
        server.begin()
        stack.callback(server.kill)
        until(lambda: server.check_running() or "info: serving" in server.log)
        for options in "&spread=off", "":
            db = stack.enter_context(
                pyesdb.open(f"{server.url}?tls_ca={cert}{options}", timeout=60)
            )
            for store_id in IDS:
                db.create_store(store_id, exist_ok=True).append("s", NewEvent("E"))
        rows = backend_of(db).administer(MeasureServer()).processes
        assert [row.connections for row in rows] == [2, 1, 1]
        assert not is_trusted(1)
        cert.write_bytes(new_cert.read_bytes())
        key.write_bytes(new_key.read_bytes())
        server.process.send_signal(signal.SIGHUP)
        until(lambda: all(map(is_trusted, range(3))))


def test_the_owner_reports_a_scheduled_scavenge_of_the_first_process(tmp_path: Path) -> None:
    server = ServerGroup(tmp_path)
    server.variables["PYESDB_SCAVENGE_EVERY"] = "1"
    with running(server), pyesdb.open(server.url, timeout=60) as db:
        store, ask = db.create_store(IDS[1]), backend_of(db).administer

        def is_reported(stream: str) -> bool:
            """False if the scavenge has preceded the cursor."""
            rounds = server.log.count("Scavenged")
            store.append(stream, NewEvent("E"))
            store.delete_stream(stream)
            report = ask(ChangedStores("t", (), b""))
            while (report := ask(ChangedStores("t", (), report.cursor))).stores:
                pass
            until(lambda: server.log.count("Scavenged") > rounds)
            db.create_store(f"other-{stream}")  # a request waits for all earlier announcements
            return bool(ask(ChangedStores("t", (), report.cursor)).stores)

        assert any(is_reported(f"s{attempt}") for attempt in range(8))
        until(lambda: equals(server.list_openers(store.id), [1]))

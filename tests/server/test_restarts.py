"""A server with TLS stops without waiting for idle clients, and survives an early SIGHUP."""

import os
import signal
import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPSConnection
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.server.process_group import ServerGroup, one_id_for_each
from tests.support.server.serve_command import make_certificate
from tests.support.waiting import reaches, until

pytestmark = pytest.mark.slow


class TlsServer(ServerGroup):
    def __init__(self, folder: Path, processes: int) -> None:
        self.cert, key = make_certificate(folder, "server")
        super().__init__(folder, processes, "--tls-cert", str(self.cert), "--tls-key", str(key))
        self.url += f"?tls=on&tls_ca={self.cert}"

    def connect(self) -> HTTPSConnection:
        context = ssl.create_default_context(cafile=self.cert)
        return HTTPSConnection("127.0.0.1", self.port, context=context)

    def _is_ready(self) -> bool:
        self.check_running()
        with suppress(ConnectionError), closing(self.connect()) as connection:
            connection.request("GET", "/health/live")
            return connection.getresponse().read() == b"ok\n"
        return False


@pytest.fixture
def tls_server(tmp_path: Path, processes: int) -> Iterator[TlsServer]:
    yield (server := TlsServer(tmp_path, processes))
    server.kill()


@pytest.mark.parametrize("processes", [1])
def test_idle_clients_do_not_delay_the_stop(tls_server: TlsServer) -> None:
    tls_server.start()
    with pyesdb.open(tls_server.url) as db, closing(tls_server.connect()) as http:
        store = db.store()
        for _ in range(60):  # opens a blocking connection, which reads only during a call
            store.version("s")
        http.request("GET", "/api/v1/")
        assert http.getresponse().read()
        tls_server.stop()
    assert " error: " not in tls_server.log  # uvicorn logs an error when it stops waiting


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("processes", [3])
def test_no_call_fails_in_ten_restarts(tls_server: TlsServer) -> None:
    ids, is_over = one_id_for_each(3, "t"), threading.Event()
    counts = dict.fromkeys(ids, 0)

    def keep_appending(store_id: str) -> None:
        with pyesdb.open(tls_server.url, timeout=120) as db:
            store = db.store(store_id)
            while not is_over.wait(0.02):
                store.append("s", NewEvent("E", counts[store_id]))
                counts[store_id] += 1

    def wait_for_appends() -> None:
        before = counts.copy()
        until(lambda: all(counts[id_] > before[id_] or writers[id_].done() for id_ in ids))

    tls_server.start()
    with pyesdb.open(tls_server.url) as idle, ThreadPoolExecutor(3) as threads:
        stores = [idle.create_store(store_id) for store_id in ids]
        writers = {store_id: threads.submit(keep_appending, store_id) for store_id in ids}
        try:
            for _ in range(10):
                for store in stores * 60:
                    store.version("s")
                wait_for_appends()
                tls_server.stop()
                assert " error: " not in tls_server.log
                tls_server.start()
            wait_for_appends()
        finally:
            is_over.set()
        for store in stores:
            writers[store.id].result()
            assert [int(event.data) for event in store.read("s")] == list(range(counts[store.id]))


@pytest.mark.parametrize("processes", [1, 3])
def test_a_certificate_that_is_renewed_during_the_start_is_loaded(
    tls_server: TlsServer, tmp_path: Path, processes: int
) -> None:
    tls_server.begin()
    until(tls_server.data.exists)  # the certificate has been read, and the processes are forked
    os.kill(tls_server.process.pid, signal.SIGSTOP)
    make_certificate(tmp_path, "server")
    for number in signal.SIGHUP, signal.SIGCONT:
        os.kill(tls_server.process.pid, number)

    def count_reloads() -> int:
        tls_server.check_running()
        return tls_server.log.count("The certificate was read again")

    until(lambda: reaches(count_reloads(), processes))
    tls_server.wait_until_ready()
    tls_server.stop()

"""A lone caller of `pyesdb serve`, whose calls the thread of the event loop commits."""

import shutil
import signal
import sqlite3
import ssl
import sys
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from subprocess import PIPE, Popen

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.client.blocking import OPEN_AFTER
from pyesdb.server.calls.quotas import LONE_CALLS
from tests.support.server.serve_command import make_certificate, served
from tests.support.server.waiting_call import Caller
from tests.support.waiting import until

pytestmark = pytest.mark.slow

WARM = OPEN_AFTER + 2 * LONE_CALLS


@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl makes the certificate")
def test_a_single_caller_over_tls_survives_a_locked_file_and_a_shutdown(tmp_path: Path) -> None:
    data = tmp_path / "data"
    cert, key = make_certificate(tmp_path, "server")
    with pyesdb.open(data) as db:
        token = operations.add_token(db, "shop", stores=["*"], may=["manage"])
    acknowledged: list[int] = []
    with served(data, "--tls-cert", str(cert), "--tls-key", str(key)) as (address, process):
        url = f"{address.replace('//', f'//{token}@')}?tls=on&tls_ca={cert}"
        with pyesdb.open(url) as db, pyesdb.open(url) as second:
            store, other = db.create_store("lone"), second.create_store("other")

            def append() -> None:
                while process.poll() is None:
                    with suppress(pyesdb.PyesdbError):  # the file is locked, or the server has gone
                        acknowledged.append(store.append("s", NewEvent("E"), timeout=2).version)

            lone = Caller(append)
            until(lambda: len(acknowledged) > WARM or lone.error)
            with closing(sqlite3.connect(data / "stores/lone/store.db", timeout=60)) as program:
                program.execute("BEGIN IMMEDIATE")
                port, context = int(address.rsplit(":", 1)[1]), ssl.create_default_context()
                context.load_verify_locations(cert)
                with closing(HTTPSConnection("127.0.0.1", port, context=context)) as http:
                    http.request("GET", "/health/ready")
                    assert http.getresponse().status == 200
                assert other.append("s", NewEvent("E")).version == 0
            before = len(acknowledged)
            until(lambda: len(acknowledged) > before + WARM or lone.error)
            assert lone.error is None
            process.send_signal(signal.SIGTERM)
            assert process.wait(60) == 0
            lone.join()
    with pyesdb.open(data) as db:
        assert db.store("lone").version("s") >= acknowledged[-1]
        assert db.store("lone").verify().ok


STALLING_SERVER = """
import os, signal, sys, threading
import pyesdb.cli
from pyesdb.engine.store.writing.applier import Applier

complete = Applier.complete

def stall(applier, entry):
    is_lone = not threading.current_thread().name.startswith("pyesdb-write")
    if is_lone and "stalls" in repr(entry.commands):
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # no signal ends a sync
        print("stalled", flush=True)
        os.read(0, 1)
    complete(applier, entry)

Applier.complete = stall
sys.exit(pyesdb.cli.main())
"""


def test_a_shutdown_can_begin_while_the_disk_stalls(tmp_path: Path) -> None:
    command = [sys.executable, "-c", STALLING_SERVER, "serve", "--port", "0", "--data", tmp_path]
    with Popen(command, stdin=PIPE, stdout=PIPE, text=True) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            address = process.stdout.readline().split()[-1]
            with pyesdb.open(address) as db:
                store = db.store()
                for _ in range(WARM):
                    store.append("s", NewEvent("E"))
                lone = Caller(lambda: store.append("stalls", NewEvent("E")))
                assert process.stdout.readline() == "stalled\n"
                process.send_signal(signal.SIGTERM)
                until(lambda: not is_ready(address))
                process.stdin.close()
                lone.join()
                assert lone.error is None
            assert process.wait(60) == 0
        finally:
            process.kill()


def is_ready(address: str) -> bool:
    with closing(HTTPConnection(address.removeprefix("pyesdb://"), timeout=30)) as http:
        http.request("GET", "/health/ready")
        return http.getresponse().status == 200

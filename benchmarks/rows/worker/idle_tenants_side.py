"""The server and the worker of one release, for `benchmarks.idle_tenants`."""

import json
import os
import re
import resource
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import pyesdb
from benchmarks.measuring.processes import processor
from benchmarks.measuring.releases import ROOT
from benchmarks.measuring.work import BODIES
from pyesdb.api.sync.database import backend_of
from pyesdb.model.calls.administration import ListClients

TABLES = "orders", "invoices"
"""One table for each projection. A deploy adds the second projection."""
_PATIENCE_S = 3600
_WORK = "-m", "pyesdb.cli", "work", "benchmarks.rows.worker.idle_tenants_worker:worker"
_SERVE = """
import os, apsw, pyesdb.cli
log = os.open(os.environ["OPENS"], os.O_WRONLY | os.O_APPEND)
apsw.connection_hooks.append(lambda opened: os.write(log, f"{opened.filename}\\n".encode()))
pyesdb.cli.run_process()
"""
"""The command line of any release, with a log of the files that it opens."""


class Side:
    """A directory of tenants. `db` and `server` exist while `serving`, `worker` while `working`."""

    def __init__(self, folder: Path, source: Path, descriptors: int) -> None:
        self._folder, self._descriptors = folder, descriptors
        self._opens, self._read_model = folder / "opens", folder / "read.db"
        self._environment = {
            **os.environ,
            "PYTHONPATH": str(source),
            "OPENS": str(self._opens),
            "READ_MODEL": str(self._read_model),
        }
        self._tables: Sequence[str] = TABLES[:1]
        self.tenants = self._orders = 0
        folder.mkdir()
        self._opens.touch()
        self._query("PRAGMA journal_mode=WAL")
        for table in TABLES:
            self._query(f"CREATE TABLE {table} (stream TEXT PRIMARY KEY)")

    def _query(self, sql: str, *parameters: str) -> list[object]:
        with closing(sqlite3.connect(self._read_model, timeout=60)) as connection:
            return connection.execute(sql, parameters).fetchall()

    @contextmanager
    def _running(self, *arguments: str) -> Generator["subprocess.Popen[bytes]"]:
        command = ["prlimit", f"--nofile={self._descriptors}", sys.executable, *arguments]
        environment, pipe = {**self._environment, "TABLES": " ".join(self._tables)}, subprocess.PIPE
        with subprocess.Popen(
            command, bufsize=0, cwd=ROOT, env=environment, stdin=pipe, stdout=pipe
        ) as process:
            try:
                yield process
            except BaseException:
                process.kill()
                raise
            _stop(process)

    @contextmanager
    def serving(self) -> Generator[None]:
        """Run the server, and stop it in an orderly way. `stop_cpu_s` is the cost of that."""
        options = "--port", "0", "--json", "--insecure", "--log-level", "error"
        with self._running(
            "-c", _SERVE, "serve", "--data", f"{self._folder}/data", *options
        ) as self.server:
            self._url: str = json.loads(_read_line(self.server))["url"]
            with pyesdb.open(self._url, timeout=120) as self.db:
                yield
            before_s = _cpu_of_ended_children() + processor(self.server.pid)
        self.stop_cpu_s = _cpu_of_ended_children() - before_s

    @contextmanager
    def working(self, projections: int = 1) -> Generator[None]:
        """Run the worker. The block begins when the worker has imported the application."""
        self._tables = TABLES[:projections]
        with self._running(*_WORK, "--url", self._url, "--log-level", "error") as self.worker:
            self.is_worker_idle()
            yield

    def run_status(self) -> None:
        """Run `pyesdb work --status`, which must find all stores up to date."""
        with self._running(*_WORK, "--url", self._url, "--status", "--json") as process:
            if output := process.communicate(timeout=_PATIENCE_S)[0]:
                raise RuntimeError(f"stores are behind: {output[:200]!r}")

    def is_worker_idle(self) -> bool:
        """Whether the worker serves all tenants, and has nothing to do."""
        assert self.worker.stdin is not None
        self.worker.stdin.write(b"?")
        return int(_read_line(self.worker)) == self.tenants

    def wait_for_worker(self) -> None:
        """Wait until the worker is idle."""
        _wait(self.is_worker_idle, 0.5)

    def place_order(self, tenant: int) -> str:
        """Append an event to a new stream, and return the stream's name."""
        self._orders += 1
        stream = f"order-{self._orders}"
        self.db.store(f"tenant-{tenant}").append(stream, pyesdb.NewEvent("Placed", BODIES[0]))
        return stream

    def wait_for_rows(self, stream: str) -> None:
        """Wait until each projection has written the row of an order."""
        sql = f"SELECT 1 FROM {' NATURAL JOIN '.join(self._tables)} WHERE stream = ?"
        _wait(lambda: bool(self._query(sql, stream)), 0.02)

    def check_rows(self) -> None:
        """Raise unless each order has its row in each table."""
        for table in TABLES:
            if (rows := len(self._query(f"SELECT 1 FROM {table}"))) != self._orders:
                raise RuntimeError(f"{table} has {rows} rows for {self._orders} orders")

    def count_calls(self) -> int:
        """Count the calls of the connected clients, including this call."""
        return sum(client.calls for client in backend_of(self.db).administer(ListClients()))

    def take_opened(self) -> int:
        """Count the tenants' stores that the server has opened since the last call."""
        names = {Path(line).parent.name for line in self._opens.read_text().splitlines()}
        self._opens.write_text("")
        return sum(name.startswith("tenant-") for name in names)

    def wait_until_closed(self) -> None:
        """Wait until the server has closed nearly all stores, because they are idle."""
        _wait(lambda: self.scrape() <= 2 + self.tenants // 100, 15)

    def scrape(self) -> int:
        """Fetch the server's metrics, and return the number of open stores."""
        with closing(HTTPConnection("127.0.0.1", urlsplit(self._url).port, timeout=120)) as http:
            http.request("GET", "/metrics")
            text = http.getresponse().read()
        if (count := re.search(rb"\npyesdb_stores_open (\d+)", text)) is None:
            raise RuntimeError(f"the scrape has failed: {text[:200]!r}")
        return int(count[1])


def _read_line(process: "subprocess.Popen[bytes]") -> bytes:
    assert process.stdout is not None
    if not (line := process.stdout.readline()):
        raise RuntimeError(f"{process.args} has ended with {process.wait()}")
    return line


def _stop(process: "subprocess.Popen[bytes]") -> None:
    process.terminate()
    try:
        if code := process.wait(_PATIENCE_S):
            raise RuntimeError(f"{process.args} has ended with {code}")
    finally:
        process.kill()


def _wait(is_done: Callable[[], bool], pause_s: float) -> None:
    deadline = time.monotonic() + _PATIENCE_S
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError("the worker has not caught up")
        time.sleep(pause_s)


def _cpu_of_ended_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime

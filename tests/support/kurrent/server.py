"""`pyesdb serve --kurrent` in another process, and the official Python client for it."""

import itertools
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pyesdb
from benchmarks.measuring.processes import processor
from pyesdb import operations
from tests.support.cluster.authority import Authority
from tests.support.programs import library
from tests.support.server.serve_command import COMMAND, SERVE

_numbers = itertools.count()


def official() -> Any:
    """The package `kurrentdbclient`. Skips the test if it or a library of the server is missing."""
    for name in ("h2", "re2", "kurrentdbclient.exceptions"):
        library(name)
    return library("kurrentdbclient")


class KurrentServer:
    """A server on a new directory. With `tls` it needs tokens; otherwise it is open to all."""

    def __init__(self, folder: Path, *, tls: bool = False) -> None:
        official()
        self.data, self.log = folder / "data", folder / "log"
        self.port, self.token, self.certificate = 0, "", None
        self._options = ["--insecure"]
        with pyesdb.open(self.data, durability="os") as db:
            if tls:
                self.token = operations.add_token(db, "admin", stores=["*"], may=["admin"])
                self._authority = Authority(folder / "authority")  # Rust refuses a self-signed one
                self.certificate = self._authority.ca
                cert, key = self.new_certificate()
                self._options = ["--tls-cert", str(cert), "--tls-key", str(key)]
        self.start()

    def new_certificate(self) -> tuple[Path, Path]:
        """Write the server's certificate and key."""
        return self._authority.sign("server", "IP:127.0.0.1,DNS:localhost")

    def start(self) -> None:
        """Start the process. After a stop, it gets the same port."""
        options = ["--kurrent", "--port", str(self.port), "--data", str(self.data), *self._options]
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(
                [*COMMAND, *SERVE, *options], stdout=subprocess.PIPE, stderr=log, text=True
            )
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert "serving" in line, self.log.read_text()
        self.port = int(line.rpartition(":")[2])

    def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        with self.process:
            self.process.send_signal(number)

    def open(self) -> pyesdb.Database:
        """The database through the native protocol, as an administrator. Close it."""
        if self.certificate is None:
            return pyesdb.open(f"pyesdb://127.0.0.1:{self.port}")
        options = f"tls=on&tls_ca={self.certificate}"
        return pyesdb.open(f"pyesdb://{self.token}@127.0.0.1:{self.port}?{options}")

    def address(self, store: str = "", token: str | None = None) -> str:
        """The connection string for a store. With TLS, clients also need `certificate`."""
        if self.certificate is None:
            name = f"&connectionName=store.{store}" if store else ""
            return f"kurrentdb://127.0.0.1:{self.port}?tls=false{name}"
        token = self.token if token is None else token
        return f"kurrentdb://{store or 'admin'}:{token}@127.0.0.1:{self.port}"

    def client(self, store: str = "", token: str | None = None) -> Any:
        """The official client for a store. Close it."""
        trusted = self.certificate and self.certificate.read_text()
        return official().KurrentDBClient(self.address(store, token), root_certificates=trusted)

    def cpu_s(self) -> float:
        """The CPU time that the process has used so far."""
        return processor(self.process.pid)

    def resident_bytes(self) -> int:
        """The most memory that the process has used so far."""
        lines = Path(f"/proc/{self.process.pid}/status").read_text().splitlines()
        return next(int(line.split()[1]) << 10 for line in lines if line.startswith("VmHWM"))


@contextmanager
def kurrent_server(folder: Path, *, tls: bool = False) -> Iterator[KurrentServer]:
    """Run a server, and check at the end that it has logged no exception."""
    server = KurrentServer(folder, tls=tls)
    try:
        yield server
    finally:
        server.stop()
    assert "Traceback" not in server.log.read_text(), server.log.read_text()


def new_store(db: pyesdb.Database, **settings: Any) -> pyesdb.Store:
    """Create a store for one test on a shared server."""
    return db.create_store(f"s{next(_numbers)}", durability="os", **settings)


def event(type: str = "Happened", data: bytes = b"{}", **more: Any) -> Any:
    """A new event of the official client."""
    return official().NewEvent(type=type, data=data, **more)

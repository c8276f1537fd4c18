"""A server and its worker stay within their budgets, however far the worker falls behind.

Both may open 1,024 files. Each stall lets far more bytes pile up than the budgets allow. With -s,
the test prints its figures.
"""

import os
import re
import signal
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.operations.access import add_token
from tests.support.marks import long
from tests.support.waiting import reaches
from tests.support.worker.harness import counted
from tests.support.worker.processes import ServerProcess, Service, WorkerProcess, to_url, wait_for

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"),
    pytest.mark.usefixtures("unrecorded"),
]

MB = 1 << 20
FILES_MAX = 1024
LIMITED = "sh", "-c", f'ulimit -n {FILES_MAX} && exec "$@"', "sh"
STALL_BYTES, EVENT_BYTES = 160 * MB, 12_000
"""The feed carries events of this size."""

SERVER_FILES = FILES_MAX * 2 // 3 + 150
"""The budget of the stores, and the stores that are opening, the catalog and the sockets."""
WORKER_FILES = FILES_MAX // 4 + 8 * 12 + 30
"""The budget of the idle read models, the files and the socket of each thread, and the rest."""
STORES_BUDGET = 128 * MB
SERVER_BYTES, SERVER_STORE_BYTES = STORES_BUDGET + (8 + 32) * MB, 8_000
"""The growth of a server: its stores, the feed's queue, and calls in flight; and for each store."""
WORKER_BYTES, WORKER_STORE_BYTES = (32 + 32 + 24 + 32) * MB, 8_000
"""The growth of a worker: its two queues, its read models, and its turns; and for each store."""


class Gauge:
    """The peaks of a process. Its memory counts from the moment when it became ready."""

    def __init__(self, service: Service) -> None:
        self.service = service
        self._folder = Path(f"/proc/{service.process.pid}")
        self.baseline, self.files = self.memory("VmRSS"), 0

    def memory(self, field: str = "VmHWM") -> int:
        match = re.search(rf"{field}:\s+(\d+) kB", (self._folder / "status").read_text("utf-8"))
        assert match is not None, self.service.log[-3000:]
        return int(match[1]) << 10

    def sample(self) -> None:
        self.files = max(self.files, len(os.listdir(self._folder / "fd")))

    def check(self, phase: str, files_max: int, growth_max: int) -> None:
        growth = self.memory() - self.baseline
        print(
            f"{phase}: {self.service.name} has had {self.files} of {files_max} descriptors, and "
            f"has grown from {self.baseline // MB} MB by {growth // MB} of {growth_max // MB} MB"
        )
        assert 0 < self.files <= files_max
        assert growth <= growth_max
        assert "Too many open files" not in self.service.log


@contextmanager
def sampling(*gauges: Gauge) -> Iterator[None]:
    stop = threading.Event()

    def sample() -> None:
        while not stop.wait(0.1):
            for gauge in gauges:
                gauge.sample()

    with ThreadPoolExecutor(1) as pool:
        sampled = pool.submit(sample)
        try:
            yield
        finally:
            stop.set()
        sampled.result()


class Tenants:
    """Writes the same events to all stores, and waits for the worker of `worker.application`."""

    def __init__(self, db: pyesdb.Database, store_ids: list[str], worker: Service) -> None:
        self._db, self._store_ids, self._worker = db, store_ids, worker
        self._types: list[str] = []

    def append(self, events: list[NewEvent]) -> None:
        self._types += [event.type for event in events]
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda id_: self._db.store(id_).append("s", events), self._store_ids))

    def wait_until_done(self) -> None:
        """Wait until each event is handled, and each read model is exact."""
        folder, total = self._worker.folder, len(self._store_ids) * len(self._types)
        positions = [position for position, type_ in enumerate(self._types, 1) if type_ == "E"]
        (log := folder / "handled").touch()
        handled = set[bytes]()
        with open(log, "rb") as file:

            def has_progressed() -> bool:
                self._worker.check_running()
                before = len(handled)
                handled.update(file.readlines())
                return len(handled) > before

            while len(handled) < total:
                wait_for(has_progressed, lambda: f"{len(handled)} of {total} events are handled")
        expected = len(positions), sum(positions)
        for id_ in self._store_ids:
            wait_for(
                lambda id_=id_: reaches(counted(folder / f"{id_}.db", id_), expected), id_.__str__
            )


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("count", [300, *long(10_000)])
def test_a_stalled_worker_stays_within_the_resource_budgets(
    tmp_path: Path, data_dir: Path, count: int
) -> None:
    store_ids, start = [f"t-{number}" for number in range(count)], time.monotonic()
    with pyesdb.open(data_dir, durability="os") as db:
        for store_id in store_ids:
            db.create_store(store_id)
        token = add_token(db, "worker", stores=["t-*"], may=["manage"])
    server = ServerProcess(tmp_path, "server")
    url = to_url([server.port], token)
    target = "tests.support.worker.application:default_lease"
    worker = WorkerProcess(tmp_path, "worker", target, {"PYESDB_URL": url})
    server.variables = {"PYESDB_MEMORY_BUDGET_BYTES": str(STORES_BUDGET), "PYESDB_DURABILITY": "os"}
    events = [NewEvent("E", bytes(EVENT_BYTES))] * max(1, STALL_BYTES // EVENT_BYTES // count)

    with ExitStack() as stack:
        gauges: list[Gauge] = []
        for service in server, worker:
            service.wrapper = LIMITED
            stack.callback(service.kill)
            service.start()
            gauges.append(Gauge(service))
        stack.enter_context(sampling(*gauges))
        db = stack.enter_context(pyesdb.open(url, timeout=120))
        tenants = Tenants(db, store_ids, worker)

        def check(phase: str) -> None:
            phase = f"{time.monotonic() - start:.0f} s, {phase}"
            gauges[0].check(phase, SERVER_FILES, SERVER_BYTES + count * SERVER_STORE_BYTES)
            gauges[1].check(phase, WORKER_FILES, WORKER_BYTES + count * WORKER_STORE_BYTES)

        tenants.append([NewEvent("E")])
        tenants.wait_until_done()
        check("served")

        worker.process.send_signal(signal.SIGSTOP)
        tenants.append(events)
        check("stopped")
        worker.process.send_signal(signal.SIGCONT)
        tenants.wait_until_done()
        check("continued")

        tenants.append([NewEvent("Hold"), *events])
        wait_for((tmp_path / "holding").exists, lambda: "no handler hangs")
        check("hanging")
        (tmp_path / "release").touch()
        tenants.wait_until_done()
        check("released")

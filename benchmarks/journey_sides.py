"""Starts the processes of one contestant of the journey, and measures what an event costs them."""

import importlib.util
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pyesdb
from benchmarks import journey_ledger as ledger
from benchmarks import syncs
from benchmarks.cluster import nodes
from benchmarks.idle_server import processor
from benchmarks.peers import postgres
from benchmarks.releases import CURRENT, ROOT
from benchmarks.served import server_process
from benchmarks.sides import Missing
from benchmarks.tenants import limit_of_descriptors
from pyesdb.api.sync.database import backend_of
from pyesdb.model.calls.administration import ListClients

CALLERS, SERVER, WORKER, READ_MODEL = "callers", "server", "worker", "read model"
JOURNEY, HANDLE, APPEND = "journey", "handle", "append"
"""The loads. `HANDLE` and `APPEND` are for a contestant without workers."""
_CALLERS = "benchmarks.journey_callers"
_SETTLE_S = 2.0
"""How long the costs are counted after a round. An idle server stores 1,280 acks a second."""


@dataclass(frozen=True)
class Deployment:
    """How PyESDB runs the application. All other settings are the defaults."""

    tenants: int
    source: Path = CURRENT
    workers: int = 1
    wait_s: float = 0.0
    """How long the consumer waits for each event."""
    has_postgres: bool = False
    """Whether all tenants share one read model in PostgreSQL, instead of a SQLite file each."""
    is_cluster: bool = False


@dataclass(frozen=True)
class Round:
    """Events per second, and the costs of one event. A cost is missing if it cannot be counted."""

    rate: float
    calls: float | None
    syncs: dict[str, float]
    cpu_us: dict[str, float]


class Application:
    """The running processes of a contestant. They end with `stack`."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self._stack, self.folder = stack, folder
        self.environment = {**os.environ, ledger.FOLDER: str(folder), "PYTHONPATH": str(CURRENT)}
        self.pids: dict[str, Callable[[], list[int]]] = {}
        """By role, the processes that run now."""
        self.url = ""
        self.servers: list[pyesdb.Database] = []
        self._callers: subprocess.Popen[str] | None = None
        (folder / "read").mkdir(parents=True, exist_ok=True)
        for name in (ledger.CONSUMER, ledger.PROJECTION):
            (folder / name).write_bytes(b"")

    def start_postgres(self, role: str) -> None:
        """Start PostgreSQL, and create the table of the read model. Raises Missing."""
        server = self._stack.enter_context(postgres.cluster(self.folder))
        children = Path(f"/proc/{server.pid}/task/{server.pid}/children")
        self.pids[role] = lambda: [server.pid, *map(int, children.read_text().split())]
        self.environment[ledger.POSTGRES] = server.connection_text()
        with postgres.driver().connect(server.connection_text()) as connection:
            connection.execute(ledger.TABLE)

    def _start(self, command: Sequence[str]) -> "subprocess.Popen[str]":
        pipe = subprocess.PIPE
        process = subprocess.Popen(
            command, cwd=ROOT, env=self.environment, stdin=pipe, stdout=pipe, text=True
        )
        self._stack.callback(_stop, process)
        return process

    def start_callers(self, module: str, *arguments: str) -> None:
        """Start the callers, and wait until they are ready."""
        self._callers = callers = self._start([sys.executable, "-m", module, *arguments])
        self.pids[CALLERS] = lambda: [callers.pid]
        self._read_answer()

    def start_workers(self, count: int, command: Sequence[str]) -> None:
        """Start the workers."""
        pids = [self._start(command).pid for _ in range(count)]
        if pids:
            self.pids[WORKER] = lambda: pids

    def _read_answer(self) -> Any:
        assert self._callers is not None
        assert self._callers.stdout is not None
        if not (line := self._callers.stdout.readline()):
            raise RuntimeError(f"the callers have ended with {self._callers.wait()}")
        return json.loads(line)

    def _ask(self, request: str, number: float) -> Any:
        assert self._callers is not None
        print(request, number, file=self._callers.stdin, flush=True)
        return self._read_answer()

    def warm_up(self, load: str = JOURNEY) -> None:
        """Run one command for each tenant, which opens its store and its read model."""
        self._ask(load, 0)

    def rate(self, load: str, seconds: float) -> float:
        """Events per second."""
        events, elapsed_s = self._ask(load, seconds)
        return events / elapsed_s

    def measure(self, load: str, seconds: float) -> Round:
        """Like `rate`, with the costs."""
        time.sleep(_SETTLE_S)  # so that the acks of a warm-up do not count
        roles = [role for role in self.pids if role != CALLERS and syncs.can_count()]
        counters: dict[str, syncs.SyncCounter] = {}
        try:
            for role in roles:
                counters[role] = syncs.SyncCounter(self.pids[role]())
            calls, cpu_s = self._count_calls(), self.cpu_s()
            events, elapsed_s = self._ask(load, seconds)
            time.sleep(_SETTLE_S)
            calls, cpu_s = self._count_calls() - calls - len(self.servers), self.cpu_s(cpu_s)
        finally:
            synced = {role: counter.stop() for role, counter in counters.items()}
        return Round(
            events / elapsed_s,
            calls / events if self.servers else None,
            {role: count / events for role, count in synced.items()},
            {role: 1e6 * sum(used.values()) / events for role, used in cpu_s.items()},
        )

    def _count_calls(self) -> int:
        lists = [backend_of(server).administer(ListClients()) for server in self.servers]
        return sum(client.calls for clients in lists for client in clients)

    def cpu_s(
        self, since: dict[str, dict[int, float]] | None = None
    ) -> dict[str, dict[int, float]]:
        """The CPU time of each running process, by role."""
        times: dict[str, dict[int, float]] = {role: {} for role in self.pids}
        for role, pids in self.pids.items():
            for pid in pids():
                with suppress(OSError):  # a process of PostgreSQL may just have ended
                    times[role][pid] = processor(pid) - (since[role].get(pid, 0) if since else 0)
        return times

    def delay_ms(self, probes: int) -> float:
        """The median time from the start of a lone command until its row can be read."""
        return self._ask("delay", probes)

    def verify(self) -> None:
        """Raise unless every event was consumed, and every read model is exact."""
        self._ask("verify", 60)


def _stop(process: "subprocess.Popen[str]") -> None:
    process.terminate()
    try:
        process.communicate(timeout=60)
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()


@contextmanager
def ours(folder: Path, deployment: Deployment) -> Generator[Application]:
    """Run PyESDB in `folder`, with the stores of an earlier run if there are any."""
    with ExitStack() as stack:
        application = Application(stack, folder)
        application.environment |= {
            "PYTHONPATH": str(deployment.source),
            "JOURNEY_WAIT_S": str(deployment.wait_s),
        }
        limited = ["prlimit", f"--nofile={stack.enter_context(limit_of_descriptors())}"]
        if deployment.has_postgres:
            application.start_postgres(READ_MODEL)
        if deployment.is_cluster:
            cluster = stack.enter_context(nodes(folder))
            url, urls = cluster.url, [node.url for node in cluster.nodes]
            pids = [pid for n in cluster.nodes for pid in (n.process.pid, *n.log_servers())]
        else:
            prefix = [*limited, "env", f"PYTHONPATH={deployment.source}"]
            url, pid = stack.enter_context(server_process(folder, prefix=prefix))
            urls, pids = [url], [pid]
        application.url, application.pids[SERVER] = url, lambda: pids
        application.servers = [stack.enter_context(pyesdb.open(address)) for address in urls]
        application.start_callers(_CALLERS, url, "tenant-", str(deployment.tenants))
        work = ["-m", "pyesdb.cli", "work", "benchmarks.journey_worker:worker", "--url", url]
        application.start_workers(deployment.workers, [*limited, sys.executable, *work])
        application.warm_up(JOURNEY if deployment.workers else APPEND)
        yield application


@contextmanager
def unserved(folder: Path, url: str, tenants: int) -> Generator[Application]:
    """Run more callers for a running PyESDB, with stores that its workers do not serve."""
    with ExitStack() as stack:
        application = Application(stack, folder)
        application.start_callers(_CALLERS, url, "unserved-", str(tenants))
        application.warm_up(APPEND)
        yield application


@contextmanager
def peer(folder: Path, tenants: int) -> Generator[Application]:
    """Run `eventsourcing` on PostgreSQL in `folder`. Raises Missing."""
    if importlib.util.find_spec("eventsourcing") is None:
        raise Missing("eventsourcing is not installed: install requirements/bench.txt")
    module = "benchmarks.peers.eventsourcing_journey"
    with ExitStack() as stack:
        application = Application(stack, folder)
        application.start_postgres(SERVER)
        application.start_callers(module, "callers", str(tenants))
        application.start_workers(1, [sys.executable, "-m", module, "worker"])
        application.warm_up()
        yield application

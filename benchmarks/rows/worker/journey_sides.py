"""Starts the processes of one contestant of the journey, and measures what an event costs them."""

import importlib.util
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pyesdb
from benchmarks.contestants.nodes import nodes
from benchmarks.contestants.peers import postgres
from benchmarks.contestants.served import server_process
from benchmarks.measuring import journey_ledger as ledger
from benchmarks.measuring import syncs
from benchmarks.measuring.processes import processor, with_children
from benchmarks.measuring.releases import CURRENT, ROOT
from benchmarks.measuring.rounds import WARM_UP, Case, alternate
from benchmarks.measuring.sides import Missing
from benchmarks.rows.tenants.tenants import limit_of_descriptors
from pyesdb.api.sync.database import backend_of
from pyesdb.model.calls.administration import ListClients

CALLERS, SERVER, WORKER, READ_MODEL = "callers", "server", "worker", "read model"
_CALLERS = "benchmarks.rows.worker.journey_callers"
_WORKER = "benchmarks.rows.worker.journey_worker:worker"
WORK = sys.executable, "-m", "pyesdb.cli", "work", _WORKER, "--url"
SERVER_CPU, BUSIEST_CPU, TOTAL_CPU = "server CPU", "CPU of its busiest process", "CPU in all"
_IDLE_SHARE, _IDLE_S = 0.1, 0.5
"""A contestant is idle once each of its processes has used less of a core for so long."""
_SETTLE_MAX_S, _START_MAX_S, _KEEP_S = 15, 3600, 86_400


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
    processes: int | None = None
    """None lets the server choose."""
    chosen_processes: int | None = 1
    """How many the server must then choose. None accepts any number."""
    descriptors: int | None = None
    """A lower limit for each process of the server."""
    keeps_idle_files: bool = False
    """Whether stores and read models stay open during the other contestants' turns, as they would
    under continuous load."""
    has_closed_stores: bool = False
    """If so, a command for each tenant would take minutes and warm nothing, so it is left out.
    It needs `has_postgres`."""


@dataclass(frozen=True)
class Round:
    """Events per second, and the costs of one event. A cost is missing if it cannot be counted."""

    rate: float
    calls: float | None
    """None without a server, or if a connection has ended, and has taken its count along."""
    syncs: dict[str, float]
    cpu_us: dict[str, float]
    busiest_us: float
    """The CPU time of the server's busiest process."""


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
        self._workers: list[subprocess.Popen[str]] = []
        (folder / "read").mkdir(parents=True, exist_ok=True)
        for name in (ledger.CONSUMER, ledger.PROJECTION):
            (folder / name).write_bytes(b"")

    def start_postgres(self, role: str) -> None:
        """Start PostgreSQL, and create the table of the read model. Raises Missing."""
        server = self._stack.enter_context(postgres.cluster(self.folder))
        self.pids[role] = partial(with_children, server.pid)
        self.environment[ledger.POSTGRES] = server.connection_text()
        with postgres.driver().connect(server.connection_text()) as connection:
            connection.execute(ledger.TABLE)

    def _start(self, command: Sequence[str]) -> subprocess.Popen[str]:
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
        self._workers = [self._start(command) for _ in range(count)]
        if self._workers:
            self.pids[WORKER] = lambda: [worker.pid for worker in self._workers]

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

    def warm_up(self) -> None:
        """Run one command for each tenant, which opens its store and its read model."""
        self._ask("journey", 0)

    def settle(self, patience_s: float = _SETTLE_MAX_S, idle_s: float = _IDLE_S) -> None:
        """Wait until the work that a load has left is done, such as its acks."""
        deadline = time.monotonic() + patience_s
        while time.monotonic() < deadline:
            before = self.cpu_s()
            time.sleep(idle_s)
            used = [used_s for role in self.cpu_s(before).values() for used_s in role.values()]
            if max(used) < _IDLE_SHARE * idle_s:
                return
        print(f"{self.folder.name} is still busy after {patience_s:g} s without load.", flush=True)

    def wait_for_checkpoints(self, tenants: int) -> None:
        """Wait until a new worker has visited each store, and so has opened it."""
        deadline, driver, count = time.monotonic() + _START_MAX_S, postgres.driver(), 0
        with driver.connect(self.environment[ledger.POSTGRES], autocommit=True) as connection:
            while count < tenants:
                if time.monotonic() > deadline:
                    raise TimeoutError(f"the worker has visited only {count} of {tenants} stores")
                if any(worker.poll() is not None for worker in self._workers):
                    raise RuntimeError(f"a worker has ended after {count} of {tenants} stores")
                time.sleep(1)
                with suppress(driver.errors.UndefinedTable):
                    count = connection.execute("SELECT FROM pyesdb_checkpoint").rowcount

    def rate(self, seconds: float) -> float:
        """Events per second."""
        events, elapsed_s = self._ask("journey", seconds)
        return events / elapsed_s

    def measure(self, seconds: float) -> Round:
        """Like `rate`, with the costs."""
        self.settle()  # so that the acks of a warm-up do not count
        roles = [role for role in self.pids if role != CALLERS and syncs.can_count()]
        counters: dict[str, syncs.SyncCounter] = {}
        try:
            for role in roles:
                counters[role] = syncs.SyncCounter(self.pids[role]())
            before, cpu_s = self._count_calls(), self.cpu_s()
            events, elapsed_s = self._ask("journey", seconds)
            self.settle()
            after, cpu_s = self._count_calls(), self.cpu_s(cpu_s)
            calls = sum(after.values()) - sum(before.values()) - len(self.servers)
        finally:
            synced = {role: counter.stop() for role, counter in counters.items()}
        return Round(
            events / elapsed_s,
            calls / events if self.servers and before.keys() <= after.keys() else None,
            {role: count / events for role, count in synced.items()},
            {role: 1e6 * sum(used.values()) / events for role, used in cpu_s.items()},
            1e6 * max(cpu_s[SERVER].values()) / events,
        )

    def _count_calls(self) -> dict[object, int]:
        """The calls of each connection."""
        lists = [backend_of(server).administer(ListClients()) for server in self.servers]
        return {(one.address, one.connected): one.calls for clients in lists for one in clients}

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


def compare(
    rates: Case, running: dict[str, Application], rounds: int, seconds: float
) -> list[Case]:
    """Record the journey's rates in alternating rounds, and return the CPU times of an event."""
    measured: dict[str, list[Round]] = {who: [] for who in running}

    def rate(who: str) -> float:
        measured[who].append(running[who].measure(seconds))
        return measured[who][-1].rate

    alternate(rates, {who: partial(rate, who) for who in running}, rounds)
    costs: dict[str, Callable[[Round], float]] = {
        SERVER_CPU: lambda costs: costs.cpu_us[SERVER],
        BUSIEST_CPU: lambda costs: costs.busiest_us,
        TOTAL_CPU: lambda costs: sum(costs.cpu_us.values()),
    }
    return [
        Case(name, "us", samples, dict(rates.absent))
        for name, cost in costs.items()
        for samples in [{who: [*map(cost, measured[who][WARM_UP:])] for who in rates.samples}]
    ]


def _stop(process: subprocess.Popen[str]) -> None:
    process.terminate()
    try:
        process.communicate(timeout=60)
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()


def _server(
    folder: Path, deployment: Deployment, limit: int
) -> AbstractContextManager[tuple[str, int]]:
    prefix = ["prlimit", f"--nofile={min(limit, deployment.descriptors or limit)}"]
    prefix += ["env", f"PYTHONPATH={deployment.source}"]
    if deployment.keeps_idle_files:  # for new stores; `prepared.tenants` does the same
        prefix.append(f"PYESDB_IDLE_CLOSE_AFTER={_KEEP_S}")
    return server_process(
        folder, prefix=prefix, processes=deployment.processes, chosen=deployment.chosen_processes
    )


@contextmanager
def ours(folder: Path, deployment: Deployment) -> Generator[Application]:
    """Run PyESDB in `folder`, with the stores of an earlier run if there are any."""
    with ExitStack() as stack:
        application = Application(stack, folder)
        application.environment |= {
            "PYTHONPATH": str(deployment.source),
            "JOURNEY_WAIT_S": str(deployment.wait_s),
        }
        if deployment.keeps_idle_files:
            application.environment[ledger.KEEP_S] = str(_KEEP_S)
        limit = stack.enter_context(limit_of_descriptors())
        limited = ["prlimit", f"--nofile={limit}"]
        if deployment.has_postgres:
            application.start_postgres(READ_MODEL)
        if deployment.is_cluster:
            cluster = stack.enter_context(nodes(folder, deployment.source))
            url, urls = cluster.url, [node.url for node in cluster.nodes]
            pids = [pid for n in cluster.nodes for pid in (n.process.pid, *n.log_servers())]
            application.pids[SERVER] = lambda: pids
        else:
            url, pid = stack.enter_context(_server(folder, deployment, limit))
            urls, application.pids[SERVER] = [url], partial(with_children, pid)
        application.url = url
        application.servers = [stack.enter_context(pyesdb.open(address)) for address in urls]
        application.start_callers(_CALLERS, url, str(deployment.tenants))
        application.start_workers(deployment.workers, [*limited, *WORK, url])
        if deployment.has_closed_stores:
            application.wait_for_checkpoints(deployment.tenants)
        else:
            application.warm_up()
        if deployment.keeps_idle_files:  # the consumer's start may outlast the projection's
            application.settle(_START_MAX_S, 4 * _IDLE_S)
        yield application


@contextmanager
def peer(folder: Path, tenants: int) -> Generator[Application]:
    """Run `eventsourcing` on PostgreSQL in `folder`. Raises Missing."""
    if importlib.util.find_spec("eventsourcing") is None:
        raise Missing("eventsourcing is not installed: install requirements/bench.txt")
    module = "benchmarks.contestants.peers.eventsourcing_journey"
    with ExitStack() as stack:
        application = Application(stack, folder)
        application.start_postgres(SERVER)
        application.start_callers(module, "callers", str(tenants))
        application.start_workers(1, [sys.executable, "-m", module, "worker"])
        application.warm_up()
        yield application

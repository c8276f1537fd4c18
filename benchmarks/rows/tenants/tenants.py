"""The same load over more and more active stores, in a directory and through a server.

Each number of stores has its own directory and processes, so memory and descriptors are its own.
"""

import json
import os
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

import pyesdb
from benchmarks.contestants.peers import umadb
from benchmarks.contestants.served import server_process
from benchmarks.measuring.callers import WARM_UP, Threads
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.rounds import Case, alternate
from benchmarks.measuring.sides import Missing
from benchmarks.measuring.work import BODIES, TYPES, Body
from benchmarks.rows.tenants.tenants_process import TASKS, WARMED, Picker, percentile_99, store_id
from pyesdb import Append, NewEvent

TITLE = "Many active tenants"
ONE, FEW, MANY, ZIPF = "pyesdb one", "pyesdb 50 stores", "pyesdb 2k stores", "pyesdb 10k stores"
STORES = {ONE: 1, FEW: 50, MANY: 2000, ZIPF: 10_000}
LITTLE_MEMORY, FEW_FILES, UMADB = "pyesdb 512 MB", "pyesdb 1024 files", "umadb threads"
DIRECTORY, SERVER = "directory", "server"
APPEND, HANDLE, BUSY = "append", "handle", "one busy store"
MEMORY, DESCRIPTORS, DISK = "peak memory", "descriptors", "disk for a store"
LOG, STOP = "longest log of a quiet store", "stop"
_LOADS = {APPEND: "append", HANDLE: "handle", BUSY: "busy"}
_UNITS = {MEMORY: "MB", DESCRIPTORS: "descriptors", DISK: "KB", LOG: "KB", STOP: "ms"}
_DESCRIPTORS = 20_000

Measure = Callable[[float], Sequence[float]]
"""Runs a load for some seconds. Returns its rate and its 99th percentile."""


def case_name(setup: str, figure: str) -> str:
    """The name of a case."""
    return f"{setup}: {figure}"


def stores_of(plan: Plan, who: str) -> int:
    """The number of stores of a contestant. Only the smallest plan, for tests, reduces it."""
    return STORES[who] if plan.effort >= 1 else min(STORES[who], plan.stores)


def create_stores(folder: Path, stores: int, orders: int = 0) -> None:
    """Create the stores of the tenants, and give the most active ones a history of orders."""
    with pyesdb.open(folder / "data") as db, ThreadPoolExecutor(8) as pool:

        def create(number: int) -> None:
            store = db.create_store(store_id(number))
            if orders and number < WARMED:
                store.append_many(
                    [
                        Append(f"order-{order}", [NewEvent(kind, BODIES[order]) for kind in TYPES])
                        for order in range(orders)
                    ]
                )

        list(pool.map(create, range(stores)))


@contextmanager
def limit_of_descriptors() -> Generator[int]:
    """Let this process and its children open 20,000 files, if the hard limit allows it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = _DESCRIPTORS if hard == resource.RLIM_INFINITY else min(hard, _DESCRIPTORS)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    try:
        yield limit
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


class Callers:
    """A `tenants_process`."""

    def __init__(self, target: str, stores: int, law: str, first: int = 0) -> None:
        program = [sys.executable, "-m", "benchmarks.rows.tenants.tenants_process"]
        command, pipe = [*program, target, str(stores), law, str(first)], subprocess.PIPE
        with ExitStack() as stack:
            self._process = stack.enter_context(
                subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True)
            )
            self.pid = self._process.pid
            self._answer()
            self.close = stack.pop_all().close

    def _answer(self) -> list[float]:
        assert self._process.stdout is not None
        if not (line := self._process.stdout.readline()):
            raise RuntimeError("a call has failed")
        return json.loads(line)

    def measure(self, load: str, seconds: float) -> list[float]:
        """See `Measure`."""
        print(load, seconds, file=self._process.stdin, flush=True)
        return self._answer()


class Application:
    """The callers, with their server if they have one."""

    def __init__(
        self,
        folder: Path,
        stores: int,
        law: str,
        server: Sequence[str] | None,
        processes: int | None = None,
    ) -> None:
        """`server`: the command that sets the limits of the server; None for a directory."""
        self._folder, self._stores = folder, stores
        with ExitStack() as stack:
            target, pid = str(folder / "data"), 0
            if server is not None:
                serving = server_process(folder, prefix=server, processes=processes)
                target, pid = stack.enter_context(serving)
            self._callers = stack.enter_context(closing(Callers(target, stores, law)))
            self.pid = pid or self._callers.pid
            self.close = stack.pop_all().close

    def measure(self, load: str, seconds: float) -> list[float]:
        """See `Measure`."""
        return self._callers.measure(_LOADS[load], seconds)

    def costs(self) -> dict[str, float]:
        """What the process with the stores uses. The second half of the stores counts as quiet."""
        folders = [self._folder / "data/stores" / store_id(n) for n in range(self._stores)]
        disk = sum(file.stat().st_size for folder in folders for file in folder.iterdir())
        logs = [log for folder in folders[self._stores // 2 :] for log in folder.glob("*-wal")]
        longest = max(log.stat().st_size for log in logs)
        return _process_costs(self.pid) | {DISK: disk / self._stores / 1e3, LOG: longest / 1e3}


def _process_costs(pid: int) -> dict[str, float]:
    rows = dict(row.split(":", 1) for row in Path(f"/proc/{pid}/status").read_text().splitlines())
    peak = int(rows["VmHWM"].split()[0]) * 1.024 / 1000
    return {MEMORY: peak, DESCRIPTORS: len(os.listdir(f"/proc/{pid}/fd"))}


class Peer:
    """UmaDB with as many callers. It has one log, so the tenant is an event's second tag."""

    def __init__(self, server: umadb.Uma, tenants: int) -> None:
        pick = Picker(tenants, is_zipf=False)
        server.tags = lambda stream, at: [f"{stream}-{at // len(TYPES)}", store_id(pick())]
        self._server, self._threads = server, Threads(self, TASKS)
        self._durations: list[float] = []

    def append(self, stream: str, version: int, bodies: Sequence[Body]) -> None:
        """Time one append."""
        start = time.perf_counter()
        self._server.append(stream, version, bodies)
        self._durations.append(time.perf_counter() - start)

    def measure(self, seconds: float) -> list[float]:
        """See `Measure`."""
        self._durations = []
        return [self._threads.rate(seconds), percentile_99(self._durations)]


class Setup:
    """The cases of the directory, the server or the cluster."""

    def __init__(self, plan: Plan, name: str) -> None:
        self._plan, self._name = plan, name
        self.cases: dict[str, Case] = {}

    def case(self, figure: str, unit: str) -> Case:
        """The case of a figure."""
        return self.cases.setdefault(figure, Case(case_name(self._name, figure), unit))

    def compare(self, load: str, measures: dict[str, Measure]) -> None:
        """Alternate between the contestants, and record rates and 99th percentiles."""
        plan, slow = self._plan, {who: list[float]() for who in measures}

        def rate(who: str) -> float:
            calls, percentile = measures[who](2.5 * plan.seconds)
            slow[who].append(percentile)
            return calls

        rates = self.case(load, "calls/s")
        alternate(rates, {who: partial(rate, who) for who in measures}, max(1, plan.rounds - 2))
        for who in rates.samples.keys() & slow.keys():
            self.case(f"{load}, 99th percentile", "ms").samples[who] = slow[who][WARM_UP:]

    def record(self, who: str, costs: dict[str, float]) -> None:
        """Record figures that are measured once."""
        for figure, value in costs.items():
            if figure != LOG or who in (MANY, ZIPF):
                self.case(figure, _UNITS[figure]).samples[who] = [value]

    def start(self, who: str, server: Sequence[str] | None) -> Application:
        """Start the processes of a contestant."""
        size = who if who in STORES else MANY
        folder = self._plan.folder / str(STORES[size])
        law = "zipf" if who == ZIPF else "even"
        # These two measure closed stores, which a default server avoids with more processes.
        processes = 1 if who in (ZIPF, FEW_FILES) else None
        return Application(folder, stores_of(self._plan, size), law, server, processes)

    def finish(self, who: str, application: Application) -> None:
        """Record the costs of a contestant, and stop it."""
        if not any(who in case.absent for case in self.cases.values()):
            costs, start = application.costs(), time.perf_counter()
            application.close()
            self.record(who, costs | {STOP: 1000 * (time.perf_counter() - start)})


def _counts(plan: Plan) -> list[str]:
    return list(STORES) if plan.has_variants else [FEW, MANY]


def _measure_counts(plan: Plan, name: str, server: Sequence[str] | None) -> Setup:
    setup = Setup(plan, name)
    with ExitStack() as stack:
        running = {
            who: stack.enter_context(closing(setup.start(who, server))) for who in _counts(plan)
        }

        def loads(load: str, *names: str) -> dict[str, Measure]:
            return {who: partial(running[who].measure, load) for who in names or running}

        (plan.folder / name).mkdir()
        try:
            peer = stack.enter_context(umadb.server(plan.folder / name))
        except Missing as reason:
            setup.compare(APPEND, loads(APPEND))
            setup.cases[APPEND].absent[UMADB] = str(reason)
        else:
            setup.compare(APPEND, loads(APPEND) | {UMADB: Peer(peer, STORES[MANY]).measure})
            setup.record(UMADB, _process_costs(peer.pid))
        setup.compare(HANDLE, loads(HANDLE))
        if server is not None and plan.has_variants:
            setup.compare(BUSY, loads(BUSY, ONE, MANY))
        for who, application in running.items():
            setup.finish(who, application)
    return setup


def run(plan: Plan) -> list[Case]:
    """Rates, 99th percentiles and costs; then the same for a server with tight limits."""
    cases: list[Case] = []
    with limit_of_descriptors() as limit:
        orders = int(10 * plan.effort**3)
        for who in _counts(plan):
            create_stores(plan.folder / str(STORES[who]), stores_of(plan, who), orders)
        usual = ["prlimit", f"--nofile={limit}"]
        tight = {
            LITTLE_MEMORY: [*usual, "env", "PYESDB_MEMORY_BUDGET_BYTES=512MB"],
            FEW_FILES: ["prlimit", "--nofile=1024"],
        }
        if plan.has_variants:
            cases += _measure_counts(plan, DIRECTORY, None).cases.values()
        server = _measure_counts(plan, SERVER, usual)
        for who, prefix in tight.items():
            with closing(server.start(who, prefix)) as application:
                for load in (APPEND, HANDLE):
                    server.compare(load, {who: partial(application.measure, load)})
                server.finish(who, application)
    return [*cases, *server.cases.values()]

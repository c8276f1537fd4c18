"""The appends of `tenants` through a server, on the real disk and on an emulated cloud volume.

The same servers run on both, with databases that were filled first. A server on which the emulator
does not act fails the run.
"""

import time
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pyesdb
from benchmarks.contestants.ours import Ours
from benchmarks.contestants.peers import umadb
from benchmarks.contestants.served import server_process
from benchmarks.measuring import prepared, volume_emulator
from benchmarks.measuring.callers import WARM_UP
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.prepared import Batch
from benchmarks.measuring.processes import processor
from benchmarks.measuring.rounds import Case, alternate
from benchmarks.measuring.sides import Missing
from benchmarks.measuring.volume_emulator import LATENCY_S, Volume
from benchmarks.measuring.work import BODIES, TYPES
from benchmarks.rows.tenants.tenants import UMADB, Callers, Measure, Peer, limit_of_descriptors
from benchmarks.rows.tenants.tenants_process import store_id

TITLE = "The real disk and an emulated cloud volume"
OURS = "pyesdb"
REAL, EMULATED = "real disk", "emulated volume"
ONE, FEW, MANY = "one store", "50 stores", "2,000 stores"
STORES = {ONE: 1, FEW: 50, MANY: 2000}
IOS, CPU = "I/Os for an append", "server CPU for an append"
"""Costs that say what limits the rate of `MANY` on the volume."""
_ROUND = 1.5
"""The length of a round, in the plan's seconds."""


def case_name(load: str, disk: str) -> str:
    """The name of a case."""
    return f"{load}, {disk}"


@dataclass(frozen=True)
class Server:
    """A running server with its 64 callers."""

    pid: int
    measure: Measure
    append_one: Callable[[], object]


Starter = Callable[[list[str]], AbstractContextManager[Server]]
"""Starts a contestant. Takes the command that runs its server."""


def _history(stores: int, events: int) -> Iterator[Batch]:
    """Equally many orders of five events for each tenant. A batch belongs to one tenant."""
    orders, step = max(1, events // stores // len(TYPES)), prepared.AT_ONCE // len(TYPES)
    for tenant in map(store_id, range(stores)):
        for first in range(0, orders, step):
            numbers = range(first, min(first + step, orders))
            yield [(f"{tenant}.order-{n}", 0, BODIES[: len(TYPES)]) for n in numbers]


def _tenant_of(stream: str) -> str:
    return stream.partition(".")[0]


class _Filler:
    """Writes each batch of `_history` to its tenant's store."""

    def __init__(self, database: pyesdb.Database) -> None:
        self._database, self._stores = database, dict[str, Ours]()

    def fill(self, batch: Batch) -> None:
        if (tenant := _tenant_of(batch[0][0])) not in self._stores:
            self._stores[tenant] = Ours(self._database.create_store(tenant))
        self._stores[tenant].fill(batch)


@contextmanager
def _our_filler(folder: Path) -> Generator[_Filler]:
    with server_process(folder) as (url, _), pyesdb.open(url) as database:
        yield _Filler(database)


@contextmanager
def _peer_filler(folder: Path) -> Generator[umadb.Uma]:
    with umadb.server(folder) as peer:
        peer.tags = lambda stream, at: [stream, _tenant_of(stream)]
        yield peer


class Comparison:
    """The cases of one load."""

    def __init__(self, plan: Plan, load: str) -> None:
        self._plan, self._load = plan, load
        self._stores = STORES[load] if plan.effort >= 1 else min(STORES[load], plan.stores)

    def _filled(self, who: str, opener: Callable[[Path], AbstractContextManager[object]]) -> Path:
        name = f"volume-{who}-{self._load}".replace(" ", "-").replace(",", "")
        events = self._plan.events // 2
        layout = partial(_history, self._stores)
        return prepared.filled(self._plan.prepared, name, opener, events, layout)[0]

    def fill(self, who: str) -> tuple[Path, Starter]:
        """Fill the database of a contestant. Returns its folder and its starter. Raises Missing."""
        if who == UMADB:
            folder = self._filled(who, _peer_filler)
            return folder, partial(self._start_peer, folder)
        folder = self._filled(who, _our_filler)
        return folder, partial(self._start_ours, folder)

    @contextmanager
    def _start_ours(self, folder: Path, prefix: list[str]) -> Generator[Server]:
        with (
            server_process(folder, prefix=prefix) as (url, pid),
            closing(Callers(url, self._stores, "even")) as callers,
            pyesdb.open(url) as database,
        ):
            append = partial(Ours(database.store(store_id(0))).append, "probe", 0, BODIES[:1])
            yield Server(pid, partial(callers.measure, "append"), append)

    @contextmanager
    def _start_peer(self, folder: Path, prefix: list[str]) -> Generator[Server]:
        with umadb.server(folder, prefix=prefix) as peer:
            append = partial(peer.append, "probe", 0, BODIES[:1])
            yield Server(peer.pid, Peer(peer, self._stores).measure, append)

    def run(self) -> list[Case]:
        """The rates on the real disk, and then on the volume."""
        real, emulated = (Case(case_name(self._load, d), "appends/s") for d in (REAL, EMULATED))
        names = OURS, UMADB
        try:
            library = volume_emulator.build(self._plan.folder)
        except Missing as reason:
            library, emulated.absent = None, dict.fromkeys(names, str(reason))
        servers, volumes = dict[str, Server](), dict[str, Volume]()
        with ExitStack() as stack:
            for who in names:
                try:
                    folder, start = self.fill(who)
                    if library is None:
                        servers[who] = stack.enter_context(start([]))
                        continue
                    volume = Volume(library, folder, self._plan.folder / f"{who}.control")
                    stack.callback(volume.close)
                    servers[who] = stack.enter_context(start(volume.prefix))
                    volumes[who] = volume
                    volume.verify(who, servers[who].append_one)
                except Missing as reason:
                    real.absent[who] = emulated.absent[who] = str(reason)
            seconds = _ROUND * self._plan.seconds
            rates = {who: lambda s=server: s.measure(seconds)[0] for who, server in servers.items()}
            alternate(real, rates, self._plan.rounds)
            costs = self._compare_on_volumes(emulated, servers, volumes)
        return [real, emulated, *(costs if self._load == MANY else [])]

    def _compare_on_volumes(
        self, case: Case, servers: dict[str, Server], volumes: dict[str, Volume]
    ) -> list[Case]:
        """Record the rates in `case`, and return the costs."""
        ios, cpu = ({who: list[float]() for who in volumes} for _ in range(2))

        def rate(who: str) -> float:
            server, volume = servers[who], volumes[who]
            before, cpu_s, start = volume.counts(), processor(server.pid), time.perf_counter()
            volume.set_latency(LATENCY_S)
            try:
                per_s = server.measure(_ROUND * self._plan.seconds)[0]
            finally:
                volume.set_latency(0)
            appends = per_s * (time.perf_counter() - start)
            ios[who].append((volume.counts().ios - before.ios) / appends)
            cpu[who].append(1e6 * (processor(server.pid) - cpu_s) / appends)
            return per_s

        alternate(case, {who: partial(rate, who) for who in volumes}, self._plan.rounds)
        return [
            Case(f"{case.name}: {name}", unit, samples, dict(case.absent))
            for name, unit, found in ((IOS, "I/Os", ios), (CPU, "us", cpu))
            for samples in [{who: found[who][WARM_UP:] for who in case.samples}]
        ]


def run(plan: Plan) -> list[Case]:
    """Appends per second for each number of stores, on both disks."""
    loads = list(STORES) if plan.has_variants else [MANY]
    with limit_of_descriptors():
        return [case for load in loads for case in Comparison(plan, load).run()]

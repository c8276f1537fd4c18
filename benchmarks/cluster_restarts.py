"""An application on three nodes, during a rolling restart, a deploy of its worker, and a kill.

Prints how late the rows were during each step. The run fails if a command fails, if a restarted
node misses an acknowledged event, if the consumer misses one, or if a row is not exact.

The worker has a consumer and a projection into PostgreSQL. A delay lasts from the start of a
command until its row can be read. The last column counts from a node's start until the cluster's
status has no problem.
"""

import argparse
import asyncio
import os
import random
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import pyesdb
from benchmarks.contestants.nodes import ReleaseCluster, report, wait_until_well
from benchmarks.contestants.peers import jetstream, postgres
from benchmarks.measuring import journey_ledger as ledger
from benchmarks.measuring import releases
from benchmarks.measuring.processes import peak_memory
from benchmarks.rows.cluster import existing_tenants
from benchmarks.rows.tenants.tenants import limit_of_descriptors
from benchmarks.rows.worker.journey_callers import Shop
from benchmarks.rows.worker.journey_sides import READ_MODEL, WORK, Application

TENANTS = 10_000
_TIMEOUT_S, _POLL_S = 900, 0.1
_IDLE_READS = 30
"""How many idle tenants are read from each restarted node."""
_COLUMNS = "step", "rows", "median delay (s)", "longest delay (s)", "until all is well (s)"


class Run:
    """The load and the steps of one run."""

    def __init__(
        self, application: Application, cluster: ReleaseCluster, options: argparse.Namespace
    ) -> None:
        self._application, self._cluster, self._options = application, cluster, options
        self._step = "no change"
        """The name of the current step; empty after the last one."""
        self._first_streams: dict[str, str] = {}
        """The stream of each tenant's event from the setup."""
        self._versions: dict[str, dict[str, int]] = defaultdict(dict)
        """The last acknowledged version of each stream, by tenant."""
        self._awaited: dict[tuple[str, int], tuple[str, float]] = {}
        """The step and the start time of each command whose row has not been seen."""
        self._sent = Counter[str]()
        self._delays: dict[str, list[float]] = defaultdict(list)
        self._rows: dict[str, list[str]] = {}
        """The figures of each step, in the order of `_COLUMNS`."""
        self._peak_mb = 0.0

    def set_up(self) -> None:
        """Create the tenants unless they exist, and start the nodes and the worker."""
        cluster, count = self._cluster, self._options.tenants
        report(f"Preparing {count:,} tenants.")
        self._first_streams = existing_tenants.prepare(self._application, cluster, count)
        report("Each tenant has a row. Starting the nodes.")
        cluster.start()
        wait_until_well(cluster)
        report("Each node has all replicas.")
        existing_tenants.scrape(cluster)
        for name in ledger.CONSUMER, ledger.PROJECTION:  # the steps have a ledger of their own
            (self._application.folder / name).write_bytes(b"")
        self._start_worker()

    async def run(self, read_model: Any) -> None:
        """Take all steps under load, and verify the results."""
        active = [f"tenant-{number}" for number in range(self._options.active)]
        async with pyesdb.open_async(self._cluster.url, timeout=120) as db:
            shop = Shop(db, active)
            await shop.run(partial(self._handle, shop), 0)
            await existing_tenants.wait_for_worker(shop)
            await asyncio.to_thread(wait_until_well, self._cluster)
            report("The active tenants are awake.")
            async with asyncio.TaskGroup() as tasks:
                load = tasks.create_task(self._send_commands(shop, active))
                tasks.create_task(self._watch_rows(read_model, load))
                await self._take_steps(tasks)
            await asyncio.to_thread(shop.ledger.verify, _TIMEOUT_S)
        rows = dict(read_model.execute("SELECT id, events FROM orders").fetchall())
        if wrong := [id_ for id_, stream in self._first_streams.items() if rows.get(stream) != 1]:
            raise ValueError(f"the first rows of {len(wrong):,} tenants are wrong: {wrong[:10]}")
        report("All events and rows are exact.")

    async def _handle(self, shop: Shop, tenant: str) -> ledger.Order:
        _, stream, version = order = await shop.handle(tenant)
        self._versions[tenant][stream] = version
        return order

    async def _send_commands(self, shop: Shop, active: list[str]) -> None:
        async def send(step: str) -> None:
            began = time.monotonic()
            _, stream, version = await self._handle(shop, random.choice(active))
            self._awaited[stream, version] = step, began

        async with asyncio.TaskGroup() as commands:
            while self._step:
                self._sent[self._step] += 1
                commands.create_task(send(self._step))
                await asyncio.sleep(random.expovariate(self._options.rate))

    async def _watch_rows(self, read_model: Any, load: asyncio.Task[None]) -> None:
        query = "SELECT id, events FROM orders WHERE id = ANY(%s)"
        while self._awaited or not load.done():
            streams = [stream for stream, _ in self._awaited]
            rows = dict((await asyncio.to_thread(read_model.execute, query, [streams])).fetchall())
            for (stream, version), (step, began) in self._awaited.copy().items():
                if rows.get(stream, 0) > version:
                    self._delays[step].append(time.monotonic() - began)
                    del self._awaited[stream, version]
                elif time.monotonic() > began + _TIMEOUT_S:
                    raise TimeoutError(f"a row of the step {step!r} is missing")
            await asyncio.sleep(_POLL_S)

    async def _take_steps(self, tasks: asyncio.TaskGroup) -> None:
        """In an upgrade, each release's worker meets nodes of the other release."""
        cluster = self._cluster
        cluster.source = releases.CURRENT
        steps: dict[str, Callable[[], Awaitable[float | None]]] = {
            self._step: partial(asyncio.sleep, 0),
            "restart of a": partial(self._restart, 0, cluster.terminate),
            "restart of b": partial(self._restart, 1, cluster.terminate),
            "new worker": partial(asyncio.to_thread, self._start_worker),
            "restart of c": partial(self._restart, 2, cluster.terminate),
            "kill of b": partial(self._restart, 1, cluster.kill),
        }
        for name, step in steps.items():
            self._step, self._rows[name] = name, []
            report(f"Step: {name}")
            well_s = await step()
            await asyncio.sleep(self._options.pause)
            self._record_memory()
            tasks.create_task(self._report_step(name, well_s))
        self._step = ""

    def _record_memory(self) -> None:
        for node in self._cluster.nodes:
            used_mb = sum(map(peak_memory, [node.process.pid, *node.log_servers()]))
            self._peak_mb = max(self._peak_mb, used_mb)

    async def _report_step(self, step: str, well_s: float | None) -> None:
        """Print the figures of a step that has ended, once all its rows have arrived."""
        while len(delays := self._delays[step]) < self._sent[step]:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        late = [f"{median(delays):.2f}", f"{max(delays):.1f}"] if delays else ["", ""]
        well = "" if well_s is None else f"{well_s:.0f}"
        self._rows[step] = row = [step, f"{len(delays):,}", *late, well]
        figures = [f"{title}: {cell}" for title, cell in zip(_COLUMNS, row, strict=True) if cell]
        report(f"{', '.join(figures)}, a node's peak memory (MB): {self._peak_mb:,.0f}")

    def _start_worker(self) -> None:
        self._application.stop_workers()
        self._application.environment["PYTHONPATH"] = str(self._cluster.source)
        self._application.start_workers(1, [*WORK, self._cluster.url])

    async def _restart(self, number: int, stop: Callable[..., None]) -> float:
        """Stop and start a node, and return the seconds from its start until all is well.

        Once the node listens, a new client reads each active tenant there, and some idle ones.
        """
        node, began = self._cluster.nodes[number], time.monotonic()
        await asyncio.to_thread(stop, node)
        report(f"Node {node.name} has stopped after {time.monotonic() - began:.0f} s.")
        await asyncio.sleep(self._options.pause)
        first = self._first_streams
        tenants = [*self._versions, *random.choices(list(first), k=_IDLE_READS)]
        expected = {id_: {first[id_]: 0, **self._versions.get(id_, {})} for id_ in tenants}
        began = time.monotonic()
        self._cluster.restart(node)
        await asyncio.to_thread(self._cluster.wait_until_ready)
        report(f"Node {node.name} listens after {time.monotonic() - began:.0f} s.")
        async with pyesdb.open_async(node.url, timeout=120) as db:
            await asyncio.gather(*[_check(db.store(id_), expected[id_]) for id_ in expected])
        await asyncio.to_thread(wait_until_well, self._cluster)
        return time.monotonic() - began

    def render(self) -> str:
        """Return the table of the steps, and a sentence about a node's resources."""
        rows = [_COLUMNS, ["---"] * len(_COLUMNS), *self._rows.values()]
        table = "\n".join(f"| {' | '.join(row)} |" for row in rows)
        disk_mb = _measure_disk(self._cluster.nodes[0].data) / 1e6
        return (
            f"{table}\n\nA node with its nats-server used up to {self._peak_mb:,.0f} MB of memory, "
            f"and {disk_mb:,.0f} MB of disk space."
        )


def _measure_disk(folder: Path) -> int:
    total = 0
    for parent, folders, files in os.walk(folder):
        for name in *folders, *files:
            with suppress(FileNotFoundError):  # the node is running
                total += 512 * os.lstat(os.path.join(parent, name)).st_blocks
    return total


async def _check(store: pyesdb.AsyncStore, expected: dict[str, int]) -> None:
    events = {(event.stream, event.version) async for event in store.read_all()}
    if missing := expected.items() - events:
        raise ValueError(f"a restarted node misses events of {store.id}: {sorted(missing)}")


def main() -> int:
    """Run once."""
    parser = argparse.ArgumentParser("python -m benchmarks.cluster_restarts", description=__doc__)
    parser.add_argument("--tenants", type=int, default=TENANTS)
    parser.add_argument("--active", type=int, default=300, help="the tenants that get commands")
    parser.add_argument("--rate", type=float, default=10, help="commands in a second")
    parser.add_argument("--pause", type=float, default=30, help="seconds down, and between steps")
    parser.add_argument("--upgrade", action="store_true", help="begin with the latest release")
    parser.add_argument("--keep", type=Path, help="a folder for the data; a later run reuses it")
    options = parser.parse_args()
    if not 0 < options.active <= options.tenants:
        parser.error("--active must be between 1 and --tenants")
    jetstream.check_installed()
    ledger.STALLED_S = _TIMEOUT_S
    with ExitStack() as stack:
        scratch = options.keep or stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))
        application = Application(stack, folder := Path(scratch).resolve())
        folder.chmod(0o711)  # PostgreSQL may have an account of its own
        stack.enter_context(limit_of_descriptors())
        application.environment["JOURNEY_WAIT_S"] = "0"
        application.start_postgres(READ_MODEL)
        os.environ.update(application.environment)  # for the ledger of this process
        cluster = ReleaseCluster(folder / "data")
        stack.callback(cluster.stop)
        cluster.takes_over = True
        if options.upgrade:
            cluster.source = releases.extract(releases.LATEST, folder)
        run = Run(application, cluster, options)
        run.set_up()
        with postgres.driver().connect(os.environ[ledger.POSTGRES], autocommit=True) as read_model:
            asyncio.run(run.run(read_model))
        print(run.render(), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())

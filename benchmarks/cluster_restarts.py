"""An application on three nodes, during a rolling restart, a deploy of its worker, and a kill.

Prints how late the rows were during each step. The run fails if a command fails, if a restarted
node misses an acknowledged event, if the consumer misses one, or if a row is not exact.
"""

import argparse
import asyncio
import os
import random
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import pyesdb
from benchmarks.contestants.nodes import ReleaseCluster, nodes, wait_until_well
from benchmarks.contestants.peers import postgres
from benchmarks.measuring import journey_ledger as ledger
from benchmarks.measuring import releases
from benchmarks.measuring.processes import peak_memory
from benchmarks.rows.tenants.tenants import limit_of_descriptors
from benchmarks.rows.worker.journey_callers import Shop
from benchmarks.rows.worker.journey_sides import READ_MODEL, WORK, Application

_TIMEOUT_S, _POLL_S = 120, 0.1


class Run:
    """The load and the steps of one run."""

    def __init__(
        self, application: Application, cluster: ReleaseCluster, options: argparse.Namespace
    ) -> None:
        self._application, self._cluster, self._options = application, cluster, options
        self._step = "no change"
        """The name of the current step; empty after the last one."""
        self._versions: dict[str, dict[str, int]] = defaultdict(dict)
        """The last acknowledged version of each stream, by tenant."""
        self._awaited: dict[tuple[str, int], tuple[str, float]] = {}
        """The step and the start time of each command whose row has not been seen."""
        self._delays: dict[str, list[float]] = defaultdict(list)

    async def run(self, read_model: Any) -> None:
        """Create the stores, take all steps under load, and verify the results."""
        tenants = [f"tenant-{number}" for number in range(self._options.tenants)]
        async with pyesdb.open_async(self._cluster.url, timeout=_TIMEOUT_S) as db:
            shop, began = Shop(db, tenants), time.monotonic()
            await shop.create_stores()
            self._start_worker()
            await asyncio.to_thread(self._application.wait_for_checkpoints, len(tenants))
            await shop.run(shop.journey, 0)
            await asyncio.to_thread(wait_until_well, self._cluster)
            print(f"Each tenant has a row after {time.monotonic() - began:.0f} s.", flush=True)
            async with asyncio.TaskGroup() as tasks:
                load = tasks.create_task(self._send_commands(shop, tenants[: self._options.active]))
                tasks.create_task(self._watch_rows(read_model, load))
                await self._take_steps()
            await asyncio.to_thread(shop.ledger.verify, _TIMEOUT_S)
        for step, delays in self._delays.items():
            late = f"median {median(delays):5.2f} s, latest {max(delays):5.1f} s"
            print(f"{step:<16} {len(delays):7,} rows, {late}")
        peak_mb = max(peak_memory(node.process.pid) for node in self._cluster.nodes)
        print(f"All events and rows are exact. A restarted node took up to {peak_mb:.0f} MB.")

    async def _send_commands(self, shop: Shop, active: list[str]) -> None:
        async def send(step: str) -> None:
            began = time.monotonic()
            tenant, stream, version = await shop.handle(random.choice(active))
            self._versions[tenant][stream] = version
            self._awaited[stream, version] = step, began

        async with asyncio.TaskGroup() as commands:
            while self._step:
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
                elif time.monotonic() > began + ledger.STALLED_S:
                    raise TimeoutError(f"a row of the step {step!r} is missing")
            await asyncio.sleep(_POLL_S)

    async def _take_steps(self) -> None:
        """In an upgrade, each release's worker meets nodes of the other release."""
        cluster = self._cluster
        cluster.source = releases.CURRENT
        steps: dict[str, Callable[[], Awaitable[None]]] = {
            "restart of a": partial(self._restart, 0, cluster.terminate),
            "restart of b": partial(self._restart, 1, cluster.terminate),
            "new worker": partial(asyncio.to_thread, self._start_worker),
            "restart of c": partial(self._restart, 2, cluster.terminate),
            "kill of b": partial(self._restart, 1, cluster.kill),
        }
        await asyncio.sleep(self._options.pause)
        for name, step in steps.items():
            self._step, began = name, time.monotonic()
            await step()
            await asyncio.to_thread(wait_until_well, cluster)
            print(f"All is well {time.monotonic() - began:.0f} s after the {name}.", flush=True)
            await asyncio.sleep(self._options.pause)
        self._step = ""

    def _start_worker(self) -> None:
        self._application.stop_workers()
        self._application.environment["PYTHONPATH"] = str(self._cluster.source)
        self._application.start_workers(1, [*WORK, self._cluster.url])

    async def _restart(self, number: int, stop: Callable[..., None]) -> None:
        """Stop and start a node. A new client then reads each active tenant there at once."""
        node = self._cluster.nodes[number]
        await asyncio.to_thread(stop, node)
        await asyncio.sleep(self._options.pause)
        expected = {tenant: streams.copy() for tenant, streams in self._versions.items()}
        self._cluster.restart(node)
        await asyncio.to_thread(self._cluster.wait_until_ready)
        async with pyesdb.open_async(node.url, timeout=_TIMEOUT_S) as db:
            await asyncio.gather(*[_check(db.store(id_), expected[id_]) for id_ in expected])


async def _check(store: pyesdb.AsyncStore, expected: dict[str, int]) -> None:
    events = {(event.stream, event.version) async for event in store.read_all()}
    if missing := expected.items() - events:
        raise ValueError(f"a restarted node misses events of {store.id}: {sorted(missing)}")


def main() -> int:
    """Run once."""
    parser = argparse.ArgumentParser("python -m benchmarks.cluster_restarts", description=__doc__)
    parser.add_argument("--tenants", type=int, default=10_000)
    parser.add_argument("--active", type=int, default=300, help="the tenants that get commands")
    parser.add_argument("--rate", type=float, default=10, help="commands in a second")
    parser.add_argument("--pause", type=float, default=30, help="seconds down, and between steps")
    parser.add_argument("--upgrade", action="store_true", help="begin with release 0.4.0")
    parser.add_argument("--keep", type=Path, help="a new folder that keeps the data and the logs")
    options = parser.parse_args()
    with ExitStack() as stack:
        scratch = options.keep or stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))
        application = Application(stack, folder := Path(scratch).resolve())
        folder.chmod(0o711)  # PostgreSQL may have an account of its own
        stack.enter_context(limit_of_descriptors())
        application.environment["JOURNEY_WAIT_S"] = "0"
        application.start_postgres(READ_MODEL)
        os.environ.update(application.environment)  # for the ledger of this process
        source = releases.extract(releases.LATEST, folder) if options.upgrade else releases.CURRENT
        run = Run(application, stack.enter_context(nodes(folder, source)), options)
        with postgres.driver().connect(os.environ[ledger.POSTGRES], autocommit=True) as read_model:
            asyncio.run(run.run(read_model))
    return 0


if __name__ == "__main__":
    sys.exit(main())

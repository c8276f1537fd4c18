"""What the journey costs a cluster whose stores close or sleep between their commands.

    python -m benchmarks.closed_replicas --tenants 600 --descriptors 1200

Three nodes and a worker run on this machine. The callers make two passes, with one command for each
tenant in turn, and then choose random tenants. Last, one caller reads each tenant in turn. CPU
times are those of the nodes and their log servers. Compare runs with different `--descriptors`, or
with different `--source`.
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Generator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pyesdb
from benchmarks.contestants.nodes import nodes, report
from benchmarks.measuring.releases import CURRENT
from benchmarks.rows.tenants.tenants import limit_of_descriptors
from benchmarks.rows.worker import journey_callers
from benchmarks.rows.worker.journey_sides import READ_MODEL, SERVER, WORK, Application


@contextmanager
def start(folder: Path, options: argparse.Namespace) -> Generator[Application]:
    """Start the nodes, and create the stores. The worker is not started yet."""
    with ExitStack() as stack:
        stack.enter_context(limit_of_descriptors())
        application = Application(stack, folder)
        application.environment |= {"PYTHONPATH": str(options.source), "JOURNEY_WAIT_S": "0"}
        if options.postgres:
            folder.chmod(0o755)  # as root, PostgreSQL runs under its own account
            application.start_postgres(READ_MODEL)
        cluster = stack.enter_context(nodes(folder, options.source, options.descriptors))
        pids = [pid for node in cluster.nodes for pid in (node.process.pid, *node.log_servers())]
        application.pids[SERVER] = lambda: pids
        application.url = cluster.url
        application.start_callers(journey_callers.__name__, cluster.url, str(options.tenants))
        application.settle()
        yield application


def measure(application: Application, tenants: int, seconds: float) -> None:
    """Start the worker, and print the figures of each part."""
    application.start_workers(1, [*WORK, application.url])
    before = application.cpu_s()
    for name in ("first", "second"):
        began = time.perf_counter()
        application.warm_up()
        report(f"{name} pass: {tenants / (time.perf_counter() - began):.1f} commands/s")
    application.settle()
    cpu_s = sum(application.cpu_s(before)[SERVER].values())
    report(f"both passes, with the worker's first visit: {1000 * cpu_s / tenants:.1f} ms a tenant")
    if seconds:
        costs = application.measure(seconds)
        cpu_ms = costs.cpu_us[SERVER] / 1000
        report(f"random tenants: {costs.rate:.1f} events/s, {cpu_ms:.1f} ms an event")
    application.verify()
    report(f"default reads in turn: {1000 * measure_reads(application):.1f} ms a read")


def measure_reads(application: Application) -> float:
    """Return the CPU seconds of a default read. The first pass only looks the stores up."""
    with pyesdb.open(application.url, timeout=120) as db:
        stores = [db.store(store_id) for store_id in db.list_stores()]
        for store in stores:
            store.read_all().first()
        application.settle()
        before = application.cpu_s()
        for store in stores:
            store.read_all().first()
        application.settle()
        return sum(application.cpu_s(before)[SERVER].values()) / len(stores)


def main(arguments: Sequence[str] | None = None) -> int:
    """Start the nodes, and measure."""
    parser = argparse.ArgumentParser("python -m benchmarks.closed_replicas", description=__doc__)
    parser.add_argument("--tenants", type=int, default=600, help="above 200, they share logs (600)")
    parser.add_argument("--descriptors", type=int, default=1200, help="of each node (1200)")
    parser.add_argument("--seconds", type=float, default=30, help="of random tenants (30)")
    parser.add_argument("--source", type=Path, default=CURRENT, help="the `src` of a checkout")
    parser.add_argument("--postgres", action="store_true", help="one read model for all tenants")
    options = parser.parse_args(arguments)
    options.source = options.source.resolve()
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as folder,
        start(Path(folder), options) as application,
    ):
        measure(application, options.tenants, options.seconds)
    return 0


if __name__ == "__main__":
    sys.exit(main())

"""How much CPU time and memory `Projection.check` and a rebuild need in PostgreSQL.

    python -m benchmarks.check_costs [--rows 200000] [--handler on on_batch] [--rounds 3]

Each operation runs in a new process, with a new backend, on vacuumed tables. The two take turns,
and a figure is the median of the rounds. Parallel queries are off, so that the backend does all of
PostgreSQL's work. Memory is the growth of the anonymous resident size. Linux only.

Writes its figures to build/bench/check_costs.md.
"""

import argparse
import os
import select
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

import pyesdb
from benchmarks.contestants.peers import postgres
from benchmarks.measuring import releases
from benchmarks.measuring.prepared import AT_ONCE
from benchmarks.measuring.processes import memory, processor
from benchmarks.reporting.unpublished import write_table
from benchmarks.rows.worker import check_side as side

TITLES = (
    *("rows", "tables", "handler", "rebuild: process + backend (s)"),
    *("check: process + backend (s)", "check against rebuild", "check: us for a row"),
    *("rebuild: process + backend (MB)", "check: process + backend (MB)"),
)
_SAMPLE_S = 0.05


class Costs(NamedTuple):
    """What one operation has used."""

    process_s: float
    backend_s: float
    process_mb: float
    backend_mb: float

    @property
    def total_s(self) -> float:
        """The CPU time of both processes."""
        return self.process_s + self.backend_s


def fill(data: Path, count: int) -> None:
    """Create the store."""
    with pyesdb.open(data, durability="os") as db:
        store = db.create_store(side.STORE)
        for start in range(0, count, AT_ONCE):
            numbers = range(start, min(start + AT_ONCE, count))
            bodies = [{"item": f"article number {n % 5003}", "cents": n % 9973} for n in numbers]
            store.append(f"day-{start}", [pyesdb.NewEvent(side.TYPE, body) for body in bodies])


def project(data: Path, address: str, shape: str) -> None:
    """Create the tables, and fill them."""
    with pyesdb.open(data) as db, postgres.driver().connect(address, autocommit=True) as connection:
        connection.execute("DROP TABLE IF EXISTS lines, orders, pyesdb_checkpoint CASCADE")
        connection.execute(side.TABLES[shape])
        side.declare(shape, side.BATCH).catch_up(db.store(side.STORE), address)


def measure(data: Path, address: str, *arguments: str) -> Costs:
    """Run one operation; see `check_side` for the arguments."""
    with postgres.driver().connect(address, autocommit=True) as connection:
        connection.execute("VACUUM ANALYZE")
    command = [sys.executable, "-m", side.__name__, str(data), address, *arguments]
    environment = os.environ | {"PYTHONPATH": str(releases.CURRENT)}
    pipe = subprocess.PIPE
    with subprocess.Popen(
        command, cwd=releases.ROOT, env=environment, stdin=pipe, stdout=pipe, text=True
    ) as child:
        assert child.stdout is not None
        pids = child.pid, int(child.stdout.readline())
        started_s = {pid: processor(pid) for pid in pids}
        started_mb = {pid: memory(pid) for pid in pids}
        peak_mb = dict(started_mb)
        print(file=child.stdin, flush=True)
        while not select.select([child.stdout], [], [], _SAMPLE_S)[0]:
            peak_mb = {pid: max(peak_mb[pid], memory(pid)) for pid in pids}
        if not child.stdout.readline():
            raise RuntimeError(f"The operation has ended with {child.wait()}.")
        used_s = [processor(pid) - started_s[pid] for pid in pids]
        return Costs(*used_s, *[peak_mb[pid] - started_mb[pid] for pid in pids])


def compare(data: Path, address: str, shape: str, handler: str, rounds: int) -> tuple[Costs, Costs]:
    """Return the median costs of a rebuild and of a check."""
    samples: dict[str, list[Costs]] = {"rebuild": [], "check": []}
    for _ in range(rounds):
        for operation, costs in samples.items():
            costs.append(measure(data, address, shape, handler, operation))
    rebuild, check = (Costs(*map(median, zip(*costs, strict=True))) for costs in samples.values())
    return rebuild, check


def _format(rebuild: Costs, check: Costs, count: int) -> list[str]:
    return [
        *(f"{costs.process_s:.2f} + {costs.backend_s:.2f}" for costs in (rebuild, check)),
        f"{check.total_s / rebuild.total_s:.2f}",
        f"{1e6 * check.total_s / count:.1f}",
        *(f"{costs.process_mb:.0f} + {costs.backend_mb:.0f}" for costs in (rebuild, check)),
    ]


def run(
    folder: Path, sizes: Sequence[int], handlers: Sequence[str], rounds: int
) -> Iterator[list[str]]:
    """Yield the rows of the table."""
    with postgres.cluster(folder) as cluster:
        address = f"postgresql://{postgres.USER}@/?host={cluster.host}"
        address += "&options=-cmax_parallel_workers_per_gather%3D0"
        for count in sorted(set(sizes)):
            data = folder / f"data-{count}"
            fill(data, count)
            for shape in side.TABLES:
                project(data, address, shape)
                for handler in handlers:
                    rebuild, check = compare(data, address, shape, handler, rounds)
                    yield [f"{count:,}", shape, handler, *_format(rebuild, check, count)]


def main() -> None:
    """Measure, and print and save the figures."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.check_costs", description=__doc__)
    handlers = [side.BATCH, side.EACH]
    parser.add_argument("--rows", type=int, nargs="+", default=[200_000], help="default: 200000")
    parser.add_argument("--handler", nargs="+", choices=handlers, default=handlers)
    parser.add_argument("--rounds", type=int, default=3, help="default: 3")
    options = parser.parse_args()
    if min(*options.rows, options.rounds) < 1:
        parser.error("--rows and --rounds must be at least 1")
    with tempfile.TemporaryDirectory(prefix="bench-") as scratch:
        Path(scratch).chmod(0o711)  # PostgreSQL may run as another user
        rows = run(Path(scratch), options.rows, options.handler, options.rounds)
        write_table("check_costs", TITLES, rows)


if __name__ == "__main__":
    main()

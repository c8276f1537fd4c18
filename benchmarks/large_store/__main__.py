"""Compares a shop's store at two sizes, and with the last release. Linux only.

All ratios compare CPU times, which a busy machine changes least. It exits with 1 if a required
figure is missed.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from itertools import islice
from pathlib import Path
from statistics import median
from typing import Any
from unittest.mock import patch

import pyesdb
from benchmarks.large_store import long_operations, shop, side
from benchmarks.measuring.releases import CURRENT, LATEST, ROOT, extract
from pyesdb import operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping import bases
from pyesdb.engine.store.reading.answers import hidden_events
from pyesdb.testing import frozen_clock

START = datetime(2024, 1, 1, tzinfo=UTC)
MAX_AGE, INTERVAL = timedelta(days=30), timedelta(seconds=30)
EXPIRING = 10
"""How many events expire between two checks. That rate gives about a million events in 30 days."""
MEMORY_MB = 300
_RESTORE = "benchmarks.rows.operations.continuous_backup_process"


class Report:
    """Prints figures with their verdicts."""

    def __init__(self) -> None:
        self.is_short = False

    def at_most(self, name: str, details: str, value: float, required: float, goal: float) -> None:
        """Print a cost."""
        verdict = "SHORT" if value > required else "met" if value <= goal else "misses the goal"
        self._print(name, details, value, f"at most {required:g}, goal {goal:.3g}", verdict)

    def at_least(self, name: str, details: str, value: float, required: float, goal: float) -> None:
        """Print a ratio of rates."""
        verdict = "SHORT" if value < required else "met" if value >= goal else "misses the goal"
        self._print(name, details, value, f"at least {required:g}, goal {goal:.3g}", verdict)

    def _print(self, name: str, details: str, value: float, limits: str, verdict: str) -> None:
        self.is_short |= verdict == "SHORT"
        print(f"{name:<54} {details:>28} {value:7.2f} ({limits}): {verdict}", flush=True)


def start_module(source: Path, module: str, *arguments: object) -> subprocess.Popen[str]:
    """Start a module with the package in `source`."""
    command = [sys.executable, "-m", module, *map(str, arguments)]
    environment, pipe = os.environ | {"PYTHONPATH": str(source)}, subprocess.PIPE
    return subprocess.Popen(command, cwd=ROOT, env=environment, stdin=pipe, stdout=pipe, text=True)


def read_answer(process: subprocess.Popen[str], request: str = "") -> Any:
    """Send the request, if there is one, and return the JSON on the process's next line."""
    assert process.stdout is not None
    if request:
        print(request, file=process.stdin, flush=True)
    if not (line := process.stdout.readline()):
        raise RuntimeError(f"{process.args} has ended with {process.wait()}.")
    return json.loads(line)


def run_module(source: Path, module: str, *arguments: object) -> Any:
    """Run a module to its end, and return its answer."""
    with start_module(source, module, *arguments) as process:
        return read_answer(process)


def fill(folder: Path, events: int, checks: int) -> None:
    """Write a store in the past. Its first events are one interval apart, in groups."""
    with frozen_clock(START) as clock, pyesdb.open(folder / "data", durability="os") as db:
        store, appends = db.store(), shop.generate(events)
        for _ in range(checks):
            shop.append_all(store, islice(appends, EXPIRING))
            clock.move(seconds=INTERVAL.total_seconds())
        shop.append_all(store, appends)
        shop.add_snapshots_and_deadlines(store)


def prepare(options: argparse.Namespace, events: int) -> Path:
    """Return the folder of a filled store. It gets its name only when it is complete."""
    folder: Path = options.prepared / f"{events}-{options.checks}"
    if not folder.exists():
        unfinished = folder.with_suffix(".part")
        shutil.rmtree(unfinished, ignore_errors=True)
        fill(unfinished, events, options.checks)
        unfinished.rename(folder)
    return folder


@contextmanager
def copy_filled(options: argparse.Namespace, events: int) -> Generator[Path]:
    """Yield a temporary copy of a filled store, because every part changes its store."""
    with tempfile.TemporaryDirectory(dir=options.folder) as name:
        shutil.copytree(prepare(options, events) / "data", Path(name, "data"))
        yield Path(name).absolute()


def compare_short_calls(report: Report, folders: Sequence[Path], checks: int, rounds: int) -> None:
    """Run each call, and then the checks of `max_age`, on both stores in turns."""
    with (
        frozen_clock(START + MAX_AGE),
        pyesdb.open(folders[0] / "data", durability="os") as small_db,
        pyesdb.open(folders[1] / "data", durability="os") as large_db,
    ):
        both = [shop.build_short_calls(db.store()) for db in (small_db, large_db)]
        for name in both[0]:
            samples = [
                [shop.measure_cpu_ms(calls[name]) for calls in both] for _ in range(3 * rounds)
            ]
            small, large = map(median, zip(*samples, strict=True))
            report.at_most(name, f"{small:.3f} and {large:.3f} ms", large / small, 2, 1.2)
        small, large = run_checks([small_db, large_db], checks)
        report.at_most(
            "a check of max_age", f"{small:.3f} and {large:.3f} ms", large / small, 2, 1.2
        )


def run_checks(databases: Sequence[pyesdb.Database], checks: int) -> list[float]:
    """Check `max_age` in the databases in turns. Return the CPU time of a check in each, in ms."""
    runtimes, samples = [node_of(db).runtime("default") for db in databases], list[list[float]]()
    with frozen_clock(START + MAX_AGE + INTERVAL / 2) as clock:
        for db in databases:
            node_of(db).periodic_tasks.stop()
            db.update_store("default", max_age=MAX_AGE)
        for _ in range(checks):
            samples.append([shop.measure_cpu_ms(runtime.expiry.check, 1) for runtime in runtimes])
            clock.move(seconds=INTERVAL.total_seconds())
        for db, runtime in zip(databases, runtimes, strict=True):
            db.update_store("default", max_age=None)  # pyright: ignore[reportArgumentType]
            if (hidden := runtime.peek(hidden_events)) != checks * EXPIRING:
                raise RuntimeError(f"{checks} checks have hidden {hidden} events.")
    return [median(times) for times in zip(*samples, strict=True)]


def compare_restores(report: Report, folder: Path, checks: int, rounds: int) -> None:
    """Ship the store before and after its checks of `max_age`, and restore from both buckets."""
    with (
        frozen_clock(START + MAX_AGE) as clock,
        pyesdb.open(folder / "data", durability="os") as db,
        patch.object(bases, "is_due", return_value=False),
    ):
        operations.ship(db, url := (folder / "with").as_uri())
        shutil.copytree(folder / "with", folder / "without")
        run_checks([db], checks)
        clock.move(seconds=(checks + 1) * INTERVAL.total_seconds())
        operations.ship(db, url)

    def restore(bucket: str) -> list[float]:
        before = os.times()
        with tempfile.TemporaryDirectory(dir=folder) as target:
            answer = run_module(CURRENT, _RESTORE, "restore", target, (folder / bucket).as_uri())
        after = os.times()
        user_s = after.children_user - before.children_user
        return [user_s + after.children_system - before.children_system, answer[2]]

    samples = [restore("without") + restore("with") for _ in range(rounds)]
    without_s, _, with_s, peak_mb = map(median, zip(*samples, strict=True))
    details = f"{without_s:.2f} and {with_s:.2f} s"
    report.at_most("restore without and with the checks", details, with_s / without_s, 1.5, 1.1)
    report.at_most("memory of that restore", "MB", peak_mb, MEMORY_MB, MEMORY_MB)


def measure_long_operations(
    report: Report, options: argparse.Namespace, events: int, *only: str
) -> None:
    """Print the costs of all long operations, or of the named ones."""
    print(f"== {events:,} events: elapsed time, the server's and the client's CPU time, and memory")
    with copy_filled(options, events) as folder:
        for name, cost in long_operations.measure(folder, only):
            details = "{:.1f}, {:.1f} and {:.1f} s; MB".format(*cost)
            report.at_most(name, details, cost.memory_mb, MEMORY_MB, MEMORY_MB)


def compare_small_stores(report: Report, folder: Path, release: Path, rounds: int) -> None:
    """Run each short call with both sources, in short turns."""
    with (
        start_module(release, side.__name__, folder / "then") as then,
        start_module(CURRENT, side.__name__, folder / "now") as now,
    ):
        for process in (then, now):  # two cores may differ in speed
            os.sched_setaffinity(process.pid, {min(os.sched_getaffinity(0))})
        names, _ = read_answer(then), read_answer(now)
        for name in names:
            pairs = [(read_answer(then, name), read_answer(now, name)) for _ in range(15 * rounds)]
            details = "{:.3f} and {:.3f} ms".format(*map(median, zip(*pairs, strict=True)))
            report.at_least(name, details, median(old / new for old, new in pairs), 0.95, 0.95)


def compare_transfers(
    report: Report, folder: Path, release: Path, events: int, rounds: int
) -> None:
    """Import and export with both sources in turns."""
    samples: dict[Path, list[dict[str, float]]] = {release: [], CURRENT: []}
    for source in [*samples] * rounds:
        with tempfile.TemporaryDirectory(dir=folder) as scratch:
            samples[source].append(run_module(source, side.__name__, scratch, events))
    then, now = (
        {name: median(rates[name] for rates in runs) for name in runs[0]}
        for runs in samples.values()
    )
    limits = {
        side.IMPORT: (3, now[side.APPENDS] / 2 / then[side.IMPORT]),
        side.EXPORT: (5, now[side.READ] / 2 / then[side.EXPORT]),
    }
    for name, (required, goal) in limits.items():
        details = f"{then[name]:,.0f} and {now[name]:,.0f} /s"
        report.at_least(name, details, now[name] / then[name], required, goal)
        elapsed = name + side.ELAPSED
        print(f"{elapsed}: {then[elapsed]:,.0f} and {now[elapsed]:,.0f} /s")


def parse_options(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parse and check the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large_store", description=__doc__)
    parts = ["calls", "restore", "long", "largest", "small", "transfer"]
    add = parser.add_argument
    add("--events", type=int, nargs=2, default=[1_000_000, 10_000_000], help="both stores' sizes")
    add("--checks", type=int, default=1000, help="the checks of max_age in the restored log")
    add("--transferred", type=int, default=50_000, help="the events that each release imports")
    add("--rounds", type=int, default=3)
    add("--parts", nargs="+", choices=parts, default=parts)
    add("--prepared", type=Path, help="keep the filled stores in this folder, for later runs")
    add("--folder", type=Path, help="where to put the temporary files")
    options = parser.parse_args(arguments)
    if min(options.checks, options.rounds) < 1:
        parser.error("--checks and --rounds must be at least 1.")
    if min(*options.events, options.transferred) < shop.EVENTS_MIN:
        parser.error(f"--events and --transferred must be at least {shop.EVENTS_MIN}.")
    if options.checks * EXPIRING > min(options.events):
        parser.error(f"Each check hides {EXPIRING} events. Lower --checks, or raise --events.")
    return options


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the chosen parts, and return the exit code."""
    options, report = parse_options(arguments), Report()
    with tempfile.TemporaryDirectory(dir=options.folder) as name:
        root = Path(name).absolute()
        release = extract(LATEST, root)
        options.prepared = options.prepared or root
        smaller, larger = options.events
        if "calls" in options.parts:
            print(f"== CPU time with {smaller:,} and {larger:,} events")
            with copy_filled(options, smaller) as small, copy_filled(options, larger) as large:
                compare_short_calls(report, [small, large], options.checks, options.rounds)
        if "restore" in options.parts:
            print(f"== restores of {smaller:,} events, and {options.checks:,} checks of max_age")
            with copy_filled(options, smaller) as folder:
                compare_restores(report, folder, options.checks, options.rounds)
        if "long" in options.parts:
            measure_long_operations(report, options, smaller)
        if "largest" in options.parts:
            names = long_operations.SHORT_CALLS, long_operations.READ
            measure_long_operations(report, options, larger, *names)
        if "small" in options.parts:
            print(f"== a store of {shop.EVENTS_MIN:,} events, with {LATEST} and the working tree")
            compare_small_stores(report, root, release, options.rounds)
        if "transfer" in options.parts:
            print(f"== events per second of CPU time, with {LATEST} and the working tree")
            compare_transfers(report, root, release, options.transferred, options.rounds)
    return int(report.is_short)


if __name__ == "__main__":
    sys.exit(main())

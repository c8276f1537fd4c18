"""Measures whether a disk is fast enough, by comparing durable calls with plain syncs.

Invariants: `measure` leaves nothing on the disk, and never touches a database of the user.
"""

import os
import platform
import shutil
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from statistics import median
from typing import NamedTuple

import msgspec

import pyesdb
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.operations.environment import ForeignCpuUsage, detect_file_system, system
from pyesdb.platform.files import flush_data
from pyesdb.platform.resources import get_cpu_name
from pyesdb.platform.scratch import scratch_directory

ROUNDS = 5
SECONDS_MAX = 600
KEEP_FREE, WRITTEN_BYTES_PER_S = 64 << 20, 400 << 20
"""The bytes that must stay free, and the most that a fast disk is expected to write per second."""

SYNC, ALONE, MANY = "disk: write and sync 4 KiB", "append, 1 caller", "append, 64 threads"
CPU_BOUND = 0.5
"""A case that uses this fraction of one CPU is CPU-bound: a faster disk would not help."""

SYNC_BOUND = 0.3
"""The disk counts as the bottleneck if a sync takes at least this fraction of an append."""

FOREIGN_CPU_MAX = 0.1
"""Results are unreliable if other programs use more than this fraction of the cores."""

PREFIX = ".pyesdb-bench-"
"""A database ignores the files in its directory whose names begin with .pyesdb."""


class Case(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One case: a sample per round, more is better; `ratio` to the case `limit`.

    `cpu_busy` is the share of one CPU that the case used.
    """

    case: str
    unit: str
    median: float
    samples: list[float]
    limit: str | None
    ratio: float | None
    cpu_busy: float


class Bench(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A measurement of this machine; other programs used `others_cores` cores meanwhile."""

    directory: str
    file_system: str
    cpu: str
    cores: int
    system: str
    python: str
    pyesdb: str
    others_cores: float | None
    rounds: int
    seconds: float
    cases: list[Case]
    verdict: str


def measure(
    directory: str | os.PathLike[str],
    *,
    seconds: float,
    on_progress: Callable[[int, int], None] | None = None,
) -> Bench:
    """Measure for `seconds` per case in a temporary directory inside `directory`, and remove it.

    All writes are durable (fsync), regardless of the environment. `on_progress` gets (runs done,
    runs total). Directories that killed benchmarks left behind are removed, too.

    Raises InvalidTarget if `directory` is not a directory, AccessDenied, or DiskFull. Free space is
    checked before the first write and before each run, because other programs may use the disk.
    """
    if not 0 < seconds <= SECONDS_MAX:
        raise pyesdb.RequestError(
            f"seconds must be more than 0 and at most {SECONDS_MAX}, not {seconds}."
        )
    base = Path(os.path.realpath(os.fspath(directory)))
    if not base.is_dir():
        raise pyesdb.InvalidTarget(
            f"{os.fspath(directory)} is not a directory: specify one on the disk to measure."
        )
    foreign = ForeignCpuUsage()
    with map_errors(base), scratch_directory(PREFIX, base) as folder, ExitStack() as stack:
        _check_space(base, WRITTEN_BYTES_PER_S * seconds)
        cases = _run_interleaved(_build_steps(stack, folder), base, seconds, on_progress)
    busy = foreign.cores()
    cores = os.process_cpu_count() or 1
    return Bench(
        str(base), detect_file_system(base), get_cpu_name(), cores, system(),
        platform.python_version(), pyesdb.__version__, busy, ROUNDS, seconds, cases,
        verdict(cases, busy, cores),
    )  # fmt: skip


def verdict(cases: Sequence[Case], foreign: float | None, cores: int) -> str:
    """Name the bottleneck for one caller and for many, and any interference by other programs."""
    sync, alone, many = (next(c for c in cases if c.case == name) for name in (SYNC, ALONE, MANY))

    def limit(case: Case) -> str:
        if case.cpu_busy >= CPU_BOUND:
            return "the CPU"
        return "this disk" if alone.median >= SYNC_BOUND * sync.median else "the rest of the system"

    text = (
        f"One caller is limited by {limit(alone)} (a sync takes {1000 / sync.median:.2f} ms, the "
        f"CPU is busy {alone.cpu_busy * 100:.0f} % of the time); 64 threads share syncs, they are "
        f"limited by {limit(many)} ({many.cpu_busy * 100:.0f} %)."
    )
    if foreign is None or foreign <= FOREIGN_CPU_MAX * cores:
        return text
    return (
        f"{text} Other programs kept {foreign:g} of {cores} cores busy meanwhile: every figure is "
        "approximate, ratios less so. Measure again when the machine is idle."
    )


class Step(NamedTuple):
    """A benchmark case. Each caller repeats `run(caller number)`, which returns a count."""

    case: str
    unit: str
    run: Callable[[int], int]
    callers: int = 1


def _build_steps(stack: ExitStack, folder: Path) -> list[Step]:
    """Set up the benchmark cases, each with its own store."""
    db = stack.enter_context(pyesdb.open(folder / "data", config={"durability": "fsync"}))
    file = stack.enter_context((folder / "file").open("wb", buffering=0))
    names = (f"store-{number}" for number in count())

    def sync(_: int) -> int:
        file.write(b"x" * 4096)
        flush_data(file.fileno())
        return 1

    def make_appender(events: int) -> Callable[[int], int]:
        store, data = db.create_store(next(names)), {"note": "x" * 245}  # 256 bytes of JSON
        return lambda caller: (
            store.append(
                f"order-{caller}", [pyesdb.NewEvent("OrderPlaced", data) for _ in range(events)]
            ).count
        )

    def create(_: int) -> int:
        db.create_store(next(names))
        return 1

    return [
        Step(SYNC, "syncs/s", sync),
        Step(ALONE, "appends/s", make_appender(1)),
        Step("append, 16 threads", "appends/s", make_appender(1), 16),
        Step(MANY, "appends/s", make_appender(1), 64),
        Step("append of 100", "events/s", make_appender(100)),
        Step("append of 1000", "events/s", make_appender(1000)),
        Step("create_store", "stores/s", create),
    ]


def _run_interleaved(
    steps: Sequence[Step],
    directory: Path,
    seconds: float,
    on_progress: Callable[[int, int], None] | None,
) -> list[Case]:
    """Interleave the cases, so that a load spike affects them all. The first round warms up."""
    samples: dict[str, list[tuple[float, float]]] = {step.case: [] for step in steps}
    for done in range(total := len(steps) * (ROUNDS + 1)):
        number, turn = divmod(done, len(steps))
        step = steps[(turn + number) % len(steps)]  # each round starts with another case
        _check_space(directory, WRITTEN_BYTES_PER_S * seconds / ROUNDS)
        sample = measure_rate(step, seconds / ROUNDS)
        if number:
            samples[step.case].append(sample)
        if on_progress is not None:
            on_progress(done + 1, total)
    syncs = [speed for speed, _ in samples[SYNC]]
    cases: list[Case] = []
    for step in steps:
        speeds, busy = zip(*samples[step.case], strict=True)
        ratio = median(ours / limit for ours, limit in zip(speeds, syncs, strict=True))
        cases.append(
            Case(
                step.case,
                step.unit,
                round(median(speeds), 1),
                [round(speed, 1) for speed in speeds],
                None if step.case == SYNC else SYNC,
                None if step.case == SYNC else round(ratio, 3),
                round(sum(busy) / ROUNDS, 2),
            )
        )
    return cases


def measure_rate(step: Step, seconds: float) -> tuple[float, float]:
    """Return the total rate per second and the CPU utilization. Re-raises any caller's error."""
    stop = threading.Event()

    def call(caller: int) -> int:
        done = step.run(caller)
        while not stop.is_set():
            done += step.run(caller)
        return done

    start, cpu_s = time.perf_counter(), time.process_time()
    with ThreadPoolExecutor(step.callers) as pool:
        try:
            calls = [pool.submit(call, caller) for caller in range(step.callers)]
            wait(calls, seconds, FIRST_EXCEPTION)
        finally:
            stop.set()
    elapsed, cpu_s = time.perf_counter() - start, time.process_time() - cpu_s
    return sum(future.result() for future in calls) / elapsed, min(1.0, cpu_s / elapsed)


def _check_space(directory: Path, needed: float) -> None:
    free = shutil.disk_usage(directory).free
    if free < KEEP_FREE + needed:
        raise pyesdb.DiskFull(
            f"{free >> 20:,} MiB are free at {directory}, but the benchmark may need "
            f"{int(KEEP_FREE + needed) >> 20:,} MiB: no files were left in the directory. Free "
            "some space, or measure for fewer seconds."
        )

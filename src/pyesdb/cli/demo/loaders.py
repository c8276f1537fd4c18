"""Starts the loaders as child processes, kills them with SIGKILL half-way, starts them again."""

import json
import subprocess
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from queue import SimpleQueue

import click

from pyesdb.platform import IS_WINDOWS
from pyesdb.platform.processes import KILLED
from pyesdb.runtime.concurrency.threads import spawn_thread

MODULE = "pyesdb.cli.demo.loader"
PARTS = 1 if IS_WINDOWS else 2
"""Number of loader processes. They share the directory, and each has its own airlines."""

Process = subprocess.Popen[str]


def load_until_killed(data: Path, source: Path, half: int, report: Callable[[int], None]) -> int:
    """Run the loaders and kill them (SIGKILL) once they have reported `half` events.

    Returns how many were killed. A loader without work ends by itself.
    """
    with _run_loaders(data, source, "--hold-last") as processes:
        for stored, idle in _iter_progress(processes):  # to the end, or the pipes close too early
            report(stored)
            if stored >= half or idle == len(processes):
                for process in processes:
                    process.kill()
        codes = [process.wait() for process in processes]
    if KILLED not in codes or not set(codes) <= {0, KILLED}:
        raise click.ClickException(
            f"The loaders exited before they were killed (exit codes {codes})."
        )
    return codes.count(KILLED)


def load_to_the_end(
    data: Path | str, source: Path, report: Callable[[int], None], *flags: str
) -> int:
    """Run the loaders on a directory or server until done. Return how many events they stored."""
    stored = 0
    with _run_loaders(data, source, *flags) as processes:
        for stored, _ in _iter_progress(processes):
            report(stored)
        codes = [process.wait() for process in processes]
    if any(codes):
        raise click.ClickException(f"The loaders failed (exit codes {codes}).")
    return stored


@contextmanager
def _run_loaders(data: Path | str, source: Path, *flags: str) -> Generator[list[Process]]:
    with ExitStack() as stack:
        processes: list[Process] = []
        for part in range(PARTS):
            share = ["--part", str(part), "--parts", str(PARTS)]
            command = [sys.executable, "-m", MODULE, str(data), str(source), *share, *flags]
            process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        yield processes


def _iter_progress(processes: list[Process]) -> Iterator[tuple[int, int]]:
    """Yield (events stored, idle loaders). An idle loader has ended or delays its last append."""
    queue: SimpleQueue[tuple[int, dict[str, int] | None]] = SimpleQueue()
    for number, process in enumerate(processes):
        spawn_thread("demo-loader", _read_reports, number, process, queue)
    stored = [0] * len(processes)
    idle, ended = set[int](), set[int]()
    while len(ended) < len(processes):
        number, report = queue.get()
        if report is None:
            ended.add(number)
        else:
            stored[number] = report["stored"]
        if report is None or "holding" in report:
            idle.add(number)
        yield sum(stored), len(idle)


def _read_reports(
    number: int, process: Process, queue: SimpleQueue[tuple[int, dict[str, int] | None]]
) -> None:
    for line in process.stdout or ():
        if line.endswith("\n"):
            queue.put((number, json.loads(line)))
    queue.put((number, None))

"""Runs targets of the Makefile as the stages of a long check, two at a time.

A failure does not stop the other stages. The folder keeps the log and the result of each stage.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

GRACE_S = 20
"""How long an interrupted stage may take to stop its servers."""

TAIL_LINES = 150


class Result(NamedTuple):
    """One row of the table."""

    outcome: str = "not run"
    seconds: float = 0
    cpu_seconds: float = 0
    flaky: int = 0
    commit: str = ""


def read_result(folder: Path, name: str) -> Result:
    """The recorded result of a stage."""
    try:
        return Result(**json.loads((folder / f"{name}.json").read_text()))
    except (FileNotFoundError, ValueError):
        return Result()


def _children_cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system


class Stage:
    """A running target, in a process group of its own."""

    def __init__(self, folder: Path, name: str) -> None:
        self.name = name
        self._log = folder / f"{name}.log"
        self._start = time.monotonic()
        self._commit = subprocess.getoutput("git describe --always --dirty 2>/dev/null")
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                ["make", "--no-print-directory", name],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,
            )

    def stop(self) -> None:
        """Interrupts the stage's processes, then kills those that remain."""
        for number in (signal.SIGINT, signal.SIGKILL):
            with suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(self._process.pid, number)
                self._process.wait(GRACE_S)

    def poll(self, limit_s: float) -> Result | None:
        """Records and returns the result if the stage has ended or has exceeded the limit."""
        cpu_before = _children_cpu_seconds()
        code, seconds = self._process.poll(), time.monotonic() - self._start
        if code is None:
            if seconds < limit_s:
                return None
            self.stop()
        outcome = {0: "passed", None: "TIMEOUT"}.get(code, "FAILED")
        lines = self._log.read_text(errors="replace").splitlines()
        flaky = [line for line in lines if line.startswith("FLAKY ")]
        result = Result(
            outcome, seconds, _children_cpu_seconds() - cpu_before, len(flaky), self._commit
        )
        self._log.with_suffix(".json").write_text(json.dumps(result._asdict()))
        details = flaky if code == 0 else lines[-TAIL_LINES:]
        print(f"=== {self.name}: {outcome} after {seconds:.0f} s", *details, sep="\n", flush=True)
        return result


_signals: list[int] = []
"""The signals that end the run. An exception could arrive before a started stage is recorded."""


def run(folder: Path, names: list[str], waiting: list[str], limit_s: float, slots: int) -> None:
    """Runs the stages in order, but only one of the `waiting` stages at a time."""
    pending = list(names)
    running: list[Stage] = []
    try:
        while (pending or running) and not _signals:
            blocked = waiting if any(stage.name in waiting for stage in running) else []
            ready = [name for name in pending if name not in blocked]
            if ready and len(running) < slots:
                pending.remove(ready[0])
                running.append(Stage(folder, ready[0]))
            else:
                time.sleep(0.05)
                running = [stage for stage in running if stage.poll(limit_s) is None]
    finally:
        for stage in running:
            stage.stop()


def print_table(folder: Path, names: list[str]) -> None:
    """Prints the latest result of each stage, also if an earlier run has recorded it."""
    print(f"\n{'stage':<24}{'result':<8}{'seconds':>8}{'CPU':>6}{'flaky':>6}  commit")
    for name in names:
        outcome, seconds, cpu_seconds, flaky, commit = read_result(folder, name)
        print(f"{name:<24}{outcome:<8}{seconds:8.0f}{cpu_seconds:6.0f}{flaky:6}  {commit}")


def main() -> int:
    """Returns 0 if all selected stages have passed."""
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("folder", type=Path, help="for the logs and results")
    add("setup", help="the stage that always runs first, alone")
    add("stages", nargs="+")
    add("--waiting", nargs="*", default=[], help="more stages, which mostly wait: one at a time")
    add("--only", action="append", default=[], help="run only this stage; may be repeated")
    add("--resume", action="store_true", help="skip the stages that have passed")
    add("--slots", type=int, choices=range(1, 9), default=2, help="how many stages run at a time")
    add("--limit", type=float, default=1800, help="stop a stage after so many seconds")
    options = parser.parse_args()
    folder, setup = options.folder, options.setup
    names = [setup, *options.waiting, *options.stages]
    if unknown := [name for name in options.only if name not in names]:
        parser.error(f"No such stage: {' '.join(unknown)}. The stages are: {' '.join(names)}")

    def has_passed(name: str) -> bool:
        return read_result(folder, name).outcome == "passed"

    selected = [name for name in names[1:] if name in (options.only or names)]
    if options.resume:
        selected = [name for name in selected if not has_passed(name)]
    folder.mkdir(parents=True, exist_ok=True)
    for name in (setup, *selected):
        (folder / f"{name}.json").unlink(missing_ok=True)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: _signals.append(number))
    start = time.monotonic()
    print(f"The logs are in {folder}.", flush=True)
    run(folder, [setup], [], options.limit, 1)
    # After a failed setup, two stages could install into the same environment at once.
    slots = options.slots if has_passed(setup) else 1
    run(folder, selected, options.waiting, options.limit, slots)
    print_table(folder, names)
    passed, minutes = sum(map(has_passed, names)), (time.monotonic() - start) / 60
    print(f"{passed} of {len(names)} stages have passed. This run took {minutes:.1f} minutes.")
    return 0 if all(map(has_passed, [setup, *selected])) else 1


if __name__ == "__main__":
    sys.exit(main())

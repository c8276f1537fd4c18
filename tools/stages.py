"""Runs one stage of tools/stages.toml, or all stages of a run, up to two at a time.

In a run, a failure does not stop the other stages. build/<run> keeps the log and the result of each
stage. The Makefile calls this program from the repository's root.
"""

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import time
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

GRACE_S = 20
"""How long an interrupted stage may take to stop its servers."""

TAIL_LINES = 150

INSTALL = "install"
"""The first stage of each run. It runs alone, so that no two stages install the same thing."""

_VARIABLE = re.compile(r"\{(\w+)(?::([^}]*))?\}")


class Table:
    """The stages as one run has them, or as they are outside any run."""

    def __init__(self, run: str | None = None) -> None:
        table = tomllib.loads(Path("tools/stages.toml").read_text("utf-8"))
        self.runs: dict[str, dict[str, Any]] = table["runs"]
        self.stages: dict[str, dict[str, Any]] = table["stages"]
        self._templates = table.get("templates", {})
        self._variables = table["variables"] | self.runs.get(run or "", {})

    def words(self, variable: str) -> list[str]:
        """The words of one of the run's variables."""
        return _expand(str(self._variables.get(variable, "")), self._variables).split()

    def list_stages(self) -> list[str]:
        """The names of the run's stages."""
        return [INSTALL, *self.words("waiting"), *self.words("stages"), *self.words("alone")]

    def commands(self, name: str) -> list[str]:
        """The shell commands of a stage."""
        if name == INSTALL:
            return [_expand(line, self._variables) for line in self._variables[INSTALL]]
        stage = self._inherit(self.stages[name])
        needs = ["make --no-print-directory {needs}"] if "needs" in stage else []
        return [_expand(line, self._variables | stage) for line in needs + stage.get("run", [])]

    def _inherit(self, stage: dict[str, Any]) -> dict[str, Any]:
        return self._inherit(self._templates[stage["like"]]) | stage if "like" in stage else stage


def _expand(text: str, variables: dict[str, Any]) -> str:
    """Replaces the variables in the text, and joins its lines."""

    def replace(match: re.Match[str]) -> str:
        name, pattern = match[1], match[2] or "%"
        value = os.environ[name] if name.isupper() and name in os.environ else variables[name]
        words = _expand(str(value), variables).split()
        return " ".join(pattern.replace("%", word) for word in words)

    return " ".join(_VARIABLE.sub(replace, text).split())


def _shell(commands: list[str]) -> list[str]:
    """The arguments of a shell that prints each command, and stops at the first failure."""
    return ["sh", "-exc", "\n".join(commands)]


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
    """A running stage, in a process group of its own."""

    def __init__(self, folder: Path, name: str, commands: list[str]) -> None:
        self.name = name
        self._log = folder / f"{name}.log"
        self._start = time.monotonic()
        self._commit = subprocess.getoutput("git describe --always --dirty 2>/dev/null")
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                _shell(commands),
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


def run_stages(table: Table, folder: Path, names: list[str], slots: int) -> None:
    """Runs the stages in order, but only one of the waiting stages at a time."""
    waiting, limit_s = table.words("waiting"), float(*table.words("limit_s"))
    pending = list(names)
    running: list[Stage] = []
    try:
        while (pending or running) and not _signals:
            blocked = waiting if any(stage.name in waiting for stage in running) else []
            ready = [name for name in pending if name not in blocked]
            if ready and len(running) < slots:
                pending.remove(ready[0])
                running.append(Stage(folder, ready[0], table.commands(ready[0])))
            else:
                time.sleep(0.05)
                running = [stage for stage in running if stage.poll(limit_s) is None]
    finally:
        for stage in running:
            stage.stop()


def print_table(folder: Path, names: list[str]) -> None:
    """Prints the latest result of each stage, also if an earlier run has recorded it."""
    print(f"\n{'stage':<28}{'result':<8}{'seconds':>8}{'CPU':>6}{'flaky':>6}  commit")
    for name in names:
        outcome, seconds, cpu_seconds, flaky, commit = read_result(folder, name)
        print(f"{name:<28}{outcome:<8}{seconds:8.0f}{cpu_seconds:6.0f}{flaky:6}  {commit}")


def run_all(run: str, names: list[str], only: list[str], *, resume: bool, slots: int) -> int:
    """Runs the selected stages of a run. Returns 0 if all of them have passed."""
    table, folder = Table(run), Path("build", run)

    def has_passed(name: str) -> bool:
        return read_result(folder, name).outcome == "passed"

    selected = [name for name in names if name != INSTALL and name in (only or names)]
    if resume:
        selected = [name for name in selected if not has_passed(name)]
    folder.mkdir(parents=True, exist_ok=True)
    for name in (INSTALL, *selected):
        (folder / f"{name}.json").unlink(missing_ok=True)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: _signals.append(number))
    start = time.monotonic()
    print(f"The logs are in {folder}.", flush=True)
    run_stages(table, folder, [INSTALL], 1)
    # After a failed installation, two stages could install into the same environment at once.
    slots = slots if has_passed(INSTALL) else 1
    alone = table.words("alone")
    run_stages(table, folder, [name for name in selected if name not in alone], slots)
    run_stages(table, folder, [name for name in selected if name in alone], 1)
    print_table(folder, names)
    passed, minutes = sum(map(has_passed, names)), (time.monotonic() - start) / 60
    print(f"{passed} of {len(names)} stages have passed. This run took {minutes:.1f} minutes.")
    return 0 if all(map(has_passed, [INSTALL, *selected])) else 1


def main() -> int:
    """Returns the exit code."""
    table = Table()
    entries = table.runs | table.stages
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("name", nargs="?", choices=entries, metavar="NAME", help="a run or a stage")
    add("--in", dest="run", choices=table.runs, help="run a stage with the variables of this run")
    add("--only", action="append", default=[], help="run only this stage; may be repeated")
    add("--resume", action="store_true", help="skip the stages that have passed")
    add("--slots", type=int, choices=range(1, 9), default=2, help="how many stages run at a time")
    add("--dry-run", action="store_true", help="print the commands, and run nothing")
    add("--names", action="store_true", help="print the names of all runs and stages")
    options = parser.parse_args()
    if options.names:
        print(*entries)
        return 0
    if not options.name:
        for name, entry in entries.items():
            if "help" in entry:
                print(f"  make {name:<16} {entry['help']}")
        return 0
    is_run = options.name in table.runs
    table = Table(options.name if is_run else options.run)
    names = table.list_stages() if is_run else [options.name]
    only = options.only if is_run else []
    if unknown := [name for name in only if name not in names]:
        parser.error(f"No such stage: {' '.join(unknown)}. The stages are: {' '.join(names)}")
    if options.dry_run:
        for name in only or names:
            print(f"# {name}", *table.commands(name), sep="\n")
        return 0
    if is_run:
        return run_all(options.name, names, only, resume=options.resume, slots=options.slots)
    return os.execvp("sh", _shell(table.commands(options.name)))


if __name__ == "__main__":
    sys.exit(main())

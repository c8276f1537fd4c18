"""Start: what importing, opening and the first append cost a process that does nothing else.

Each figure is of a fresh process. `python` is the interpreter alone, and what every other figure of
memory and of the whole process contains. As variants, three short programs are also compared with
the latest release, by the CPU time of their whole process.
"""

import importlib.util
import os
import resource
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from benchmarks.measuring import fresh, releases
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.rounds import WARM_UP, Case, alternate
from benchmarks.measuring.sides import Missing
from benchmarks.rows.operations.start_process import STEPS

TITLE = "Start"
_PROCESS = "benchmarks.rows.operations.start_process"
IMPORT, MEMORY = "import", "memory after the import"
NEW, NEW_APPEND = "open what is not there", "first append to what is new"
OLD, OLD_APPEND = "open what is there", "first append to what was there"
OPENED, WHOLE = "memory after the first append", "process: start, import, open, append, end"
TOGETHER = "import, open what is there, first append"
"""The published time. A package that imports lazily only moves time between these steps."""
_FROM = {
    # case: (run, step, 0 for milliseconds or 1 for MiB); run 0 finds nothing there, run 1 the same
    IMPORT: (1, "import", 0),
    MEMORY: (1, "import", 1),
    NEW: (0, "open", 0),
    NEW_APPEND: (0, "append", 0),
    OLD: (1, "open", 0),
    OLD_APPEND: (1, "append", 0),
    OPENED: (1, "append", 1),
}
_UNITS = ("ms", "MiB")
_UNOFFERED = {
    "umadb": "not offered: its database is in a server",
    "python": "not offered: the interpreter alone",
}
HELP, APPEND = "CPU time of pyesdb --help", "CPU time of pyesdb append"
SCRIPT = "CPU time of a script that opens and appends"
RELEASED = "pyesdb released"
_SCRIPT = """import pyesdb
with pyesdb.open("data") as db:
    db.store().append("order-1", pyesdb.NewEvent("OrderPlaced"))"""
_PROGRAMS = {
    HELP: ("-m", "pyesdb", "--help"),
    APPEND: ("-m", "pyesdb", "append", "--data", "data", "order-1", "OrderPlaced"),
    SCRIPT: ("-c", _SCRIPT),
}
_PROGRAM_ROUNDS = 3
"""A program runs this many times as often as the plan says, because one run is short and noisy."""


def _cpu_ms(plan: Plan, source: Path, folder: Path, arguments: tuple[str, ...]) -> float:
    """Run Python with the package in `source`, and return the CPU time of its process."""
    environment = {k: v for k, v in fresh.environment(plan).items() if not k.startswith("PYESDB_")}
    environment["PYTHONPATH"] = os.fspath(source)
    folder.mkdir(exist_ok=True)
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    command = [sys.executable, *arguments]
    subprocess.run(command, cwd=folder, env=environment, capture_output=True, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime) * 1e3


def _compare_releases(plan: Plan) -> list[Case]:
    """The round that warms up compiles the modules, and creates each release's directory."""
    sources, absent = {"pyesdb": releases.CURRENT}, dict[str, str]()
    try:
        sources[RELEASED] = releases.extract(releases.LATEST, plan.folder.resolve() / "released")
    except Missing as error:
        absent[RELEASED] = str(error)
    cases: list[Case] = []
    for name, arguments in _PROGRAMS.items():
        measures: dict[str, Callable[[], float]] = {
            who: partial(_cpu_ms, plan, source, plan.folder / who, arguments)
            for who, source in sources.items()
        }
        case = Case(name, "ms", absent=dict(absent))
        cases.append(alternate(case, measures, plan.rounds * _PROGRAM_ROUNDS))
    return cases


def _measure(plan: Plan, who: str, number: int) -> dict[str, float]:
    """One round of one contestant: a process for what is new, and one for what is then there."""
    directory = plan.folder / f"{who}-{number}"
    directory.mkdir()
    new = fresh.answer(plan, _PROCESS, who, str(directory))
    start = time.perf_counter()
    old = fresh.answer(plan, _PROCESS, who, str(directory))
    found = {WHOLE: (time.perf_counter() - start) * 1e3}
    for case, (run, step, kind) in _FROM.items():
        steps = (new, old)[run]
        if step in steps and (who, case) != ("python", IMPORT):
            found[case] = steps[step][kind]
    if "append" in old:
        found[TOGETHER] = sum(old[step][0] for step in ("import", "open", "append"))
    return found


def run(plan: Plan) -> list[Case]:
    """Milliseconds and MiB; less is better."""
    cases = {case: Case(case, _UNITS[kind]) for case, (_, _, kind) in _FROM.items()}
    cases[TOGETHER] = Case(TOGETHER, "ms")
    cases[WHOLE] = Case(WHOLE, "ms")
    absent: dict[str, str] = {}
    for who in STEPS:
        if who != "python" and importlib.util.find_spec(who) is None:
            absent[who] = f"{who} is not installed: install requirements/bench.txt"
    names = list(STEPS)
    for number in range(-WARM_UP, plan.rounds):
        shift = number % len(names)
        for who in names[shift:] + names[:shift]:
            if who in absent:
                continue
            try:
                found = _measure(plan, who, number)
            except Exception as error:  # noqa: BLE001  (whatever it is, it belongs in the report)
                absent[who] = f"failed: {type(error).__name__}: {error}"
                continue
            if number >= 0:
                for case, figure in found.items():
                    cases[case].samples.setdefault(who, []).append(figure)
    for case in cases.values():
        for who, why in absent.items():
            case.samples.pop(who, None)
            case.absent[who] = why
        case.absent |= {w: why for w, why in _UNOFFERED.items() if w not in case.samples}
    if not plan.has_variants:
        return [cases[name] for name in (TOGETHER, OPENED)]
    return [*cases.values(), *_compare_releases(plan)]

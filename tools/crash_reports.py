"""Records the runs with injected faults, and generates docs/reference/faults.md from the records.

    python tools/crash_reports.py

The command runs the book of faults and the long stress tests of crashes. Only if all of them pass,
it replaces the records of the long runs in tests/support/crash/reports, and writes the page.
It needs Linux and root, because some faults mount a file system.
"""

import json
import re
import subprocess
import sys
import tomllib
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "build/crash"
RECORDS = ROOT / "tests/support/crash/reports"
PAGE = "docs/reference/faults.md"
MINUTES = 10
"""The stress tests derive their sizes from this option. It gives 500 kills for each seed."""
PHASES = {
    "opening": "while a store opens",
    "promotion": "in the first commit with large caches",
    "shrinking": "while a store shrinks",
    "small checkpoint": "in a checkpoint of a quiet store's short log",
    "lent read": "in a read with the write connection",
    "eviction": "while a store is evicted",
    "recovery": "soon after the previous fault",
}
Run = dict[str, Any]


def to_manual_terms(name: str) -> str:
    """Reword the internal name of a step or a counter for the manual."""
    return name.replace("noted", "recorded").replace("made", "created").replace("there", "present")


def kills(found: Run) -> Run:
    """Processes killed under load: `tests/support/crash/lab`."""
    events = found["events"]
    figures = {
        "kills": found["kills"],
        "kills that missed their step": found["missed"],
        **{to_manual_terms(f"events {name}"): n for name, n in events.items()},
    }
    rows = [
        {**row, "fault": to_manual_terms(row["fault"]), "lost": row["lost"] or "nothing"}
        for row in found["rows"]
    ]
    return {"seed": found["seed"], "figures": figures, "rows": rows}


def power(found: Run) -> Run:
    """Simulated power cuts: `tests/support/crash/power`."""
    figures = {
        "power cuts": found["cuts"],
        "disk images checked": found["images"],
        "stores read before a recovery": found["looks"]["answered"],
        "events acknowledged": found["acknowledged"],
        "events lost": found["lost"],
    }
    return {"seed": found["seed"], "figures": figures, "rows": found["rows"]}


def tenants(run: Run) -> Run:
    """`tests/system/crash/test_tenants.py`, which leaves a report only if nothing was lost."""
    figures = {
        "kills": sum(run["kill"].values()),
        "power cuts": sum(run["cut"].values()),
        "disk images checked": run["images"],
        "events acknowledged": run["acknowledged"],
        "events lost": 0,
    }
    rows = [
        {"fault": f"{name} {when}", "times": run[fault][phase], "seen": seen, "lost": "nothing"}
        for fault, name, seen in (
            ("kill", "kill", "the other process continues; all stores verify"),
            ("cut", "power cut", "all stores verify"),
        )
        for phase, when in PHASES.items()
    ]
    return {"seed": run["seed"], "figures": figures, "rows": rows}


class LongRun(NamedTuple):
    """A stress test in tests/system/crash, which leaves its result in `RESULTS`."""

    seeds: tuple[str, ...]
    to_record: Callable[[Run], Run]


LONG_RUNS = {
    "kills": LongRun(("101", "202"), kills),
    "power": LongRun(("101", "202"), power),
    "tenants": LongRun(("303",), tenants),
}

INTRODUCTION = """\
# Faults

This page says what a database on one machine guarantees when its process, its disk or its power
fails, and how often each guarantee was tested. A [cluster](cluster.md) has further guarantees.

- An acknowledged event exists exactly once, at its version and position.
- An append without an answer is stored completely or not at all.
- If an error says "nothing was stored", nothing was stored. If that is in doubt, the error is
  `OutcomeUnknown`, and you can repeat the call with its command id.

After each fault, a test opens the database again, compares its events with the answers that the
callers got, and runs `verify`. The guarantees for power cuts need the default durability,
`fsync`, and a disk that honours it."""

CRASHES = """\
## Kills and power cuts

{age}

| fault | times | acknowledged events | lost |
|---|---:|---:|---:|
{rows}

**Kills.** Two or three processes write to one directory, and get SIGKILL at a random moment or
at one of {points} chosen steps. These steps are in an append, an import, a backup, a scavenge,
and the creation or removal of a store. Some processes have a wrong clock.

**Power cuts** are simulated below SQLite. Writes that were not synced are dropped, reordered or
torn, and the tests checked {images:,} of the possible disk images. The next open completes or
reverts an interrupted change of a store.

**With many stores,** two processes share the directory, and the fault occurs while a store
opens, grows, shrinks or is evicted. If one process is killed, the other one continues."""

GUARANTEES = {
    "No space": "The call stores nothing. Writes continue once there is space, without a restart.",
    "A disk with errors": (
        "The error says whether the call may have been stored. Writes continue once the disk "
        "works, without a restart."
    ),
    "A slow disk": "Queued calls end at their deadline. Reads and the event loop continue.",
    "Directories, descriptors, memory": (
        "The error names the file or the resource. A store whose files were moved or replaced "
        "refuses calls until they are back."
    ),
    "Flipped bits": "Damage in a store, the catalog, a backup or an export is reported.",
    "Flipped bits in the log": (
        "Damage in SQLite's write-ahead log is reported, except in the cases below."
    ),
    "A clock that jumps": "A repeated call is still stored once, and timeouts are not affected.",
    "Two at once": "The guarantees also hold if a process is killed after its disk has failed.",
}
"""What holds in each chapter of the book of faults."""

INJECTED = """\
## Failing disks and other faults

`make check` injects each of these {count} faults into a running database. Small disks,
read-only file systems, permissions, descriptor limits and flipped bits are real. Other faults
are injected as the results of file functions.

| fault | cases | guarantee | errors | cases with a loss |
|---|---:|---|---|---:|
{rows}

The [error reference](errors.md) says what to do after each error.

## Limits

- **If a bit flips in the last commit of the write-ahead log after a crash, that whole commit is
  lost,** and no error reports it. SQLite cannot tell it from a write that the crash has
  interrupted.
- **If a bit flips in the write-ahead log of a running process, a read may return wrong data.**
  SQLite verifies no checksums there. `verify` names the damaged events.
- **Damage is detected, but not repaired.** Restore the store from a
  [backup](../howto/backup.md).
- **If the file system becomes read-only,** repair it, and then open the database again.

`python tools/crash_reports.py` repeats all runs, and generates this page. The records in
`tests/support/crash/reports` have each fault, its messages, and the seeds."""

ERROR_CLASS = re.compile(r"(?:^|(?<= or ))[A-Z]\w+(?=:| or )", re.MULTILINE)
"""A recorded message begins with its class, or with two classes that are joined by "or"."""
EXPLAINED_LOSSES = ["logs.end"]
"""The faults whose loss the section "Limits" explains."""


def read_version() -> str:
    """The version of the working tree. The installed metadata may be older."""
    return tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]


def read_record(name: str) -> dict[str, Any]:
    """The committed record of the book of faults, or of one of `LONG_RUNS`."""
    return json.loads((RECORDS / f"{name}.json").read_text("utf-8"))


def list_outdated() -> list[str]:
    """The long runs that were recorded with another version than the working tree has."""
    version = read_version()
    return [name for name in LONG_RUNS if read_record(name)["version"] != version]


def _add_figures(name: str) -> dict[str, int]:
    totals: Counter[str] = Counter()
    for run in read_record(name)["runs"]:
        totals.update(run["figures"])
    return dict(totals)


def _describe_crashes() -> str:
    killed = _add_figures("kills")
    cut = _add_figures("power")
    many = _add_figures("tenants")
    rows = [
        f"| {fault} | {times:,} | {figures['events acknowledged']:,} | {figures['events lost']:,} |"
        for fault, times, figures in (
            ("kills under load", killed["kills"], killed),
            ("power cuts", cut["power cuts"], cut),
            ("kills and power cuts with many stores", many["kills"] + many["power cuts"], many),
        )
    ]
    faults = {row["fault"] for run in read_record("kills")["runs"] for row in run["rows"]}
    points = [fault for fault in faults if fault.startswith("kill") and "random" not in fault]
    if list_outdated():
        age = (
            "These runs were recorded with an older version of PyESDB. They have not been "
            f"repeated with {read_version()}."
        )
    else:
        age = f"These runs were recorded with PyESDB {read_version()}."
    images = cut["disk images checked"]
    return CRASHES.format(age=age, rows="\n".join(rows), points=len(points), images=images)


def _describe_injected_faults() -> str:
    faults = read_record("faults")["rows"]
    losses = [fault["name"] for fault in faults if fault["lost"] != "nothing"]
    if losses != EXPLAINED_LOSSES:
        raise SystemExit(f"The page must explain the losses of these faults: {losses}.")
    rows: list[str] = []
    for chapter in dict.fromkeys(fault["chapter"] for fault in faults):
        cases = [fault for fault in faults if fault["chapter"] == chapter]
        messages = "\n".join(message for case in cases for message in case["seen"])
        classes = set(ERROR_CLASS.findall(messages))
        errors = ", ".join(f"`{name}`" for name in sorted(classes)) or "none"
        lost = sum(case["name"] in losses for case in cases)
        guarantee = GUARANTEES[chapter]
        rows.append(f"| {chapter} | {len(cases)} | {guarantee} | {errors} | {lost} |")
    return INJECTED.format(count=len(faults), rows="\n".join(rows))


def page() -> str:
    """docs/reference/faults.md, from the committed records."""
    return "\n\n".join([INTRODUCTION, _describe_crashes(), _describe_injected_faults()]) + "\n"


def _run_module(*arguments: str) -> None:
    if subprocess.run([sys.executable, "-m", *arguments], cwd=ROOT, check=False).returncode:
        raise SystemExit("A run has failed, so the records of the long runs are unchanged.")


def _run_stress_test(name: str, seed: str) -> Run:
    result = RESULTS / f"{name}.json"
    result.unlink(missing_ok=True)  # a skipped test must not pass an old result off as new
    options = "-q", "-m", "stress", "--timeout=3600", f"--minutes={MINUTES}", f"--seed={seed}"
    _run_module("pytest", f"tests/system/crash/test_{name}.py", *options)
    return json.loads(result.read_text("utf-8"))


def main() -> None:
    """Repeat all runs, record them, and write the page."""
    version = read_version()
    _run_module("tests.support.crash.faultbook")
    runs = {
        name: [long_run.to_record(_run_stress_test(name, seed)) for seed in long_run.seeds]
        for name, long_run in LONG_RUNS.items()
    }
    for name in LONG_RUNS:
        text = json.dumps({"version": version, "runs": runs[name]}, indent=1) + "\n"
        (RECORDS / f"{name}.json").write_text(text, "utf-8")
    (ROOT / PAGE).write_text(page(), "utf-8")


if __name__ == "__main__":
    main()

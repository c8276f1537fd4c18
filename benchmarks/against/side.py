"""One side of the gate: a process that runs a case with the package that PYTHONPATH names.

It reads the seconds of a round from each line of its input. It answers with a line of JSON: the
round's figure, and the peak memory of its processes by role.
"""

import json
import os
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import redirect_stdout
from pathlib import Path

import pyesdb
from benchmarks.against.cases import COMPARISONS
from benchmarks.measuring.processes import peak_memory, with_children
from benchmarks.measuring.sides import Missing


def _roles(pid: int, parent_role: str) -> Iterator[tuple[str, int]]:
    """The Python processes from `pid` down. That leaves out PostgreSQL."""
    program, *arguments = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    if program == sys.executable:
        role = (
            "server" if "serve" in arguments else "worker" if "work" in arguments else parent_role
        )
        yield role, pid
        for child in with_children(pid)[1:]:
            yield from _roles(child, role)


def _memory_by_role() -> dict[str, float]:
    """In one sum, a large server would hide the growth of a small worker."""
    totals = defaultdict[str, float](float)
    for role, pid in _roles(os.getpid(), "callers"):
        totals[role] += peak_memory(pid)
    return totals


def main(name: str, folder: str) -> None:
    """Open the case, and measure a round for each line of the input."""
    if not Path(pyesdb.__file__).is_relative_to(os.environ["PYTHONPATH"]):
        raise SystemExit(f"Imported {pyesdb.__file__}, which is not the source tree to measure.")
    comparison, answers = COMPARISONS[name], sys.stdout
    with redirect_stdout(sys.stderr), comparison.opener(Path(folder)) as side:
        measure = comparison.prepare(side)
        for line in sys.stdin:
            print(json.dumps([measure(float(line)), _memory_by_role()]), file=answers, flush=True)


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except Missing as reason:
        sys.exit(str(reason))

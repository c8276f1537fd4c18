"""How much a busy tenant delays a quiet tenant of the same server (`rows.server.neighbours`).

    .venv/bin/python -m benchmarks.neighbours [ROUNDS] [SECONDS]

Prints the quiet tenant's median and 99th percentile, and how many times as long they are with each
noisy one. Exits with 1 if the 99th percentile is more than three times as long.
"""

import sys
import tempfile
from pathlib import Path
from statistics import median

from benchmarks.rows.server.neighbours import STORES, measure

GOAL = 3.0
"""How many times as long the 99th percentile may be beside the noisy tenant."""


def main(rounds: int = 10, seconds: float = 2) -> int:
    """Print the medians of all rounds. Returns the exit code."""
    with tempfile.TemporaryDirectory() as folder:
        alone, beside, used = measure(Path(folder), rounds, seconds, ["native", "http"])
    return max(report(role, alone, found, used) for role, found in beside.items())


def report(role: str, alone: list[list[float]], beside: list[list[float]], used: int) -> int:
    """Print the figures and the verdict. `used`: how many stores got events meanwhile."""
    ratio = 0.0
    print(f"== beside a noisy tenant: {role}")
    for number, name in enumerate(("median", "99th percentile")):
        before, after = (median(found[number] for found in each) for each in (alone, beside))
        ratio = after / before
        print(f"{name:<16} {before:6.2f} ms alone, {after:6.2f} ms beside: {ratio:.2f}")
    met = ratio <= GOAL and used >= STORES
    print(
        f"{'met' if met else 'SHORT'}: with {used} stores in use the 99th percentile is "
        f"{ratio:.2f} times as long; the goal is at most {GOAL:g} with {STORES}"
    )
    return 0 if met else 1


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))

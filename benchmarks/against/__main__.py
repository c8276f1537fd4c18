"""The working tree beside an earlier commit: `python -m benchmarks.against COMMIT`.

Each source tree runs in its own process (`cases`), and the two take turns in short
rounds. Prints a line for each case, and exits with 1 if a requirement is missed.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.against.bounds import NOW, THEN, verdict
from benchmarks.against.cases import COMPARISONS, PREPARED
from benchmarks.measuring.releases import CURRENT, ROOT, extract
from benchmarks.measuring.rounds import Case, alternate
from benchmarks.measuring.sides import Missing


@contextmanager
def _started(
    source: Path, name: str, side: str, scratch: Path, cache: Path, seconds: float
) -> Iterator[Callable[[], float]]:
    """Start a case with the package in `source`. Yields a function that measures one round."""
    with (
        tempfile.TemporaryDirectory(dir=scratch) as folder,
        subprocess.Popen(
            [sys.executable, "-m", "benchmarks.against.cases", name, side, folder],
            cwd=ROOT,
            env={**os.environ, "PYTHONPATH": str(source), PREPARED: str(cache)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as child,
    ):

        def measure() -> float:
            assert child.stdin is not None
            assert child.stdout is not None
            print(seconds, file=child.stdin, flush=True)
            if not (line := child.stdout.readline()):
                raise RuntimeError(f"the process ended with {child.wait()}")
            return float(line)

        yield measure


def main() -> int:
    """Measure each case with both source trees."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.against", description=__doc__)
    parser.add_argument("commit")
    parser.add_argument("--case", action="append", choices=COMPARISONS, help="may be repeated")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--seconds", type=float, default=0.4, help="of a round")
    parser.add_argument("--scratch", type=Path, help="a folder on the disk to measure")
    parser.add_argument("--prepared", type=Path, help="a folder that keeps directories of tenants")
    given = parser.parse_args()
    if given.rounds < 2 or not given.seconds > 0:
        parser.error("--rounds must be at least 2, and --seconds more than 0")
    all_met = True
    with tempfile.TemporaryDirectory(prefix="bench-", dir=given.scratch) as folder:
        scratch = Path(folder).resolve()
        cache = (given.prepared or scratch).resolve()
        try:
            earlier = extract(given.commit, scratch)
        except Missing as reason:
            raise SystemExit(str(reason)) from None
        for name in given.case or COMPARISONS:
            comparison = COMPARISONS[name]
            other = CURRENT if comparison.baseline else earlier
            with (
                _started(CURRENT, name, NOW, scratch, cache, given.seconds) as now,
                _started(other, name, THEN, scratch, cache, given.seconds) as then,
            ):
                case = Case(comparison.title, comparison.unit)
                alternate(case, {NOW: now, THEN: then}, given.rounds)
            line, met = verdict(case, comparison.bounds)
            print(line, flush=True)
            all_met &= met
    return 0 if all_met else 1


if __name__ == "__main__":
    sys.exit(main())

"""The gate: compares the speed and the memory of the working tree with an earlier commit.

Both trees run at the same time, and take turns in short rounds. The command exits with 0 only if
every figure was measured, and is within its limit.
"""

import argparse
import shutil
import sys
import tempfile
from collections.abc import Sequence
from math import inf
from pathlib import Path

from benchmarks.against.cases import COMPARISONS, DEFAULT, PREPARED, TENANTS
from benchmarks.against.gate import STEP, NotMeasured, compare, start_side
from benchmarks.against.verdict import NOW, THEN, Outcome, Verdict
from benchmarks.measuring.releases import CURRENT, extract
from benchmarks.measuring.sides import Missing


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    cases = [f"{'*' if n in DEFAULT else ' '} {n:<22}{c.title}" for n, c in COMPARISONS.items()]
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.against",
        description=__doc__,
        epilog="\n".join(["cases (* runs by default):", *cases]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("commit")
    add("--case", action="extend", nargs="+", choices=COMPARISONS, metavar="NAME", help="see below")
    add("--tolerance", type=float, default=0.1, help="the share of speed that may be lost (0.1)")
    add("--tenants", type=int, default=2000, help="of the journey and the idle worker (2000)")
    add("--max-rounds", type=int, default=400, help="after which a case is undecided (400)")
    add("--seconds", type=float, help="of a round; each case has its own default")
    add("--scratch", type=Path, help="a folder on the disk to measure")
    add("--prepared", type=Path, help="a folder that keeps directories of tenants for later runs")
    options = parser.parse_args(arguments)
    if not 0 < options.tolerance < 1:
        parser.error("--tolerance must be between 0 and 1")
    if options.max_rounds < STEP:
        parser.error(f"--max-rounds must be at least {STEP}")
    if options.tenants < 1 or not (options.seconds is None or 0 < options.seconds < inf):
        parser.error("--tenants and --seconds must be more than 0")
    if options.scratch and not options.scratch.is_dir():
        parser.error("--scratch must be an existing folder")
    return options


def _run_case(name: str, scratch: Path, options: argparse.Namespace) -> list[Verdict]:
    comparison = COMPARISONS[name]
    seconds, cache = options.seconds or comparison.seconds, options.prepared or scratch
    variables = {PREPARED: str(cache.resolve()), TENANTS: str(options.tenants)}
    try:
        with (
            start_side(scratch / NOW / "src", name, seconds, variables) as now,
            start_side(scratch / THEN / "src", name, seconds, variables) as then,
        ):
            sides = {NOW: now, THEN: then}
            return compare(comparison, sides, options.tolerance, options.max_rounds)
    except NotMeasured as reason:
        return [Verdict(Outcome.NOT_MEASURED, f"{reason}: {Outcome.NOT_MEASURED}")]


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure each case with both source trees."""
    options, failures = _parse(arguments), dict[str, Outcome]()
    with tempfile.TemporaryDirectory(prefix="bench-", dir=options.scratch) as folder:
        scratch = Path(folder).resolve()
        scratch.chmod(0o711)  # PostgreSQL may run as another user
        try:
            extract(options.commit, scratch / THEN)
        except Missing as reason:
            raise SystemExit(str(reason)) from None
        # Compiling costs memory, so both trees start without bytecode.
        bytecode = shutil.ignore_patterns("__pycache__")
        shutil.copytree(CURRENT, scratch / NOW / "src", ignore=bytecode)
        for name in options.case or DEFAULT:
            print(name, flush=True)
            for verdict in _run_case(name, scratch, options):
                print(f"  {verdict.line}", flush=True)
                if verdict.outcome != Outcome.PASSED and failures.get(name) != Outcome.WORSE:
                    failures[name] = verdict.outcome
    if Outcome.UNDECIDED in failures.values():
        print("An undecided figure is too close to its limit for this noise. Raise --max-rounds.")
    names = ", ".join(f"{name} ({outcome.lower()})" for name, outcome in failures.items())
    print(f"FAILED: {names}" if failures else "All cases passed.")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())

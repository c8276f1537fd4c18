"""Chosen parts of the row `journey`, at other sizes. It stores no results."""

import argparse
import sys
import tempfile
from pathlib import Path

from benchmarks.reporting import goals, report, results
from benchmarks.rows.worker.journey import PARTS, TITLE, Journey, Sizes


def main() -> int:
    """Run the chosen parts, and print their figures and goals. Returns 1 unless all are met."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.journey", description=__doc__)
    parser.add_argument("--part", action="append", choices=PARTS, help="may be repeated")
    parser.add_argument("--tenants", type=int, default=Sizes.tenants)
    parser.add_argument("--rounds", type=int, default=Sizes.rounds)
    parser.add_argument("--seconds", type=float, default=Sizes.seconds, help="of a long round")
    parser.add_argument("--idle-after", type=float, default=Sizes.idle_after_s, metavar="SECONDS")
    parser.add_argument("--scratch", type=Path, help="a folder on the disk to measure")
    given = parser.parse_args()
    if min(given.tenants, given.rounds, given.seconds) <= 0 or given.idle_after < 0:
        parser.error(
            "--tenants, --rounds and --seconds must be more than 0, --idle-after at least 0"
        )
    with tempfile.TemporaryDirectory(prefix="bench-", dir=given.scratch) as scratch:
        Path(scratch).chmod(0o711)  # PostgreSQL has an account of its own
        sizes = Sizes(given.tenants, given.rounds, given.seconds, given.idle_after)
        journey = Journey(Path(scratch).resolve(), sizes)
        for name in [name for name in PARTS if name in (given.part or PARTS)]:
            printed = len(journey.cases)
            PARTS[name](journey)
            for case in journey.cases[printed:]:
                print("\n".join(report.case_lines(case)), flush=True)
    taken = results.now()
    found = results.Result(
        "journey", TITLE, "chosen", taken, sizes.rounds, 0, {}, {}, journey.cases
    )
    print(report.table({found.row: found}))
    return 0 if all(verdict.met for verdict in goals.verdicts({found.row: found})) else 1


if __name__ == "__main__":
    sys.exit(main())

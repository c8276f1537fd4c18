"""Measure PyESDB beside its peers, store the results, and write the report.

Exits with 1 if anything could not be measured. A missed goal is published, and fails nothing.
"""

import argparse
import shutil
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from benchmarks.measuring import plan
from benchmarks.reporting import files, labels, machine, report, results
from benchmarks.reporting.results import KEPT, Result
from benchmarks.rows import PUBLISHED, ROWS, import_row

LAST_OUT = Path("build", "bench")
"""The results of the last run, whatever became of them."""


def _measure(row: str, make: Callable[[Path], plan.Plan], home: Path) -> Result:
    module = import_row(row)
    print(f"== {module.TITLE}", flush=True)
    folder = home / row
    folder.mkdir()
    chosen, about = make(folder), machine.describe(folder)
    start, others = time.monotonic(), machine.ForeignCpuUsage()
    cases = module.run(chosen)
    about["others_cores"] = others.cores()
    shutil.rmtree(folder)
    for case in cases:
        print("\n".join(labels.case_lines(case)), flush=True)
    print(f"   {time.monotonic() - start:.0f} s\n", flush=True)
    return Result(
        row=row,
        title=module.TITLE,
        size=chosen.size,
        taken=results.now(),
        rounds=chosen.rounds,
        events=chosen.events,
        machine=about,
        versions=machine.versions(),
        cases=cases,
    )


def _is_trial(arguments: argparse.Namespace) -> bool:
    """Whether the run differs from the published method, and so must publish nothing."""
    return arguments.quick or arguments.variants


def _run(arguments: argparse.Namespace) -> list[str]:
    """Measure the rows, and store each complete result for the report. Returns the problems."""
    sized = plan.quick if arguments.quick else plan.full
    problems: list[str] = []
    with tempfile.TemporaryDirectory(prefix="bench-", dir=arguments.scratch) as scratch:
        home = Path(scratch)
        home.chmod(0o711)  # a server with an account of its own must get through

        def make(folder: Path) -> plan.Plan:
            chosen = sized(folder, prepared=home / "prepared", cache=arguments.prepared)
            return replace(chosen, has_variants=arguments.variants)

        for row in [row for row in ROWS if row in (arguments.row or PUBLISHED)]:
            try:
                result = _measure(row, make, home)
            except Exception as error:  # noqa: BLE001  (the other rows take long, and still run)
                traceback.print_exc()
                shutil.rmtree(home / row, ignore_errors=True)
                problems.append(f"{row}: {type(error).__name__}: {error}")
                continue
            results.save(result, LAST_OUT)
            if gaps := report.gaps(result):
                problems += gaps
            elif row in PUBLISHED and not _is_trial(arguments):
                results.save(result, KEPT)
    if problems:
        problems.append(f"These rows keep their earlier results. This run's are in {LAST_OUT}.")
    return problems


def _publish(*, only_check: bool) -> list[str]:
    """Write the report from the stored results, or compare it with them. Returns the problems."""
    stored = results.load(KEPT)
    problems = [f"{row}: no stored result" for row in PUBLISHED if row not in stored]
    problems += [gap for result in stored.values() for gap in report.gaps(result)]
    if problems:
        return [*problems, "The report needs these figures. Measure their rows with --row."]
    if not only_check:
        files.write(stored)
    if outdated := results.find_outdated(stored, machine.read_version()):
        print("Before a release, measure these rows again:", *outdated, sep="\n  ")
    return [
        f"{path.relative_to(files.ROOT)} is out of date. Run: python -m benchmarks --docs"
        for path in files.stale(stored)
    ]


def main() -> int:
    """Parse the command line and do one thing."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        description=__doc__,
    )
    parser.add_argument(
        "--row",
        action="append",
        choices=ROWS,
        help="only this benchmark; may be repeated (default: the published ones)",
    )
    parser.add_argument(
        "--scratch", type=Path, help="where databases are made, on the disk to measure"
    )
    parser.add_argument(
        "--prepared", type=Path, help="a folder that keeps directories of tenants for later runs"
    )
    parser.add_argument(
        "--variants",
        action="store_true",
        help="also measure the cases that the report does not show, and publish nothing",
    )
    add_mode = parser.add_mutually_exclusive_group().add_argument
    add_mode("--quick", action="store_true", help="a shorter, smaller run that is not published")
    add_mode("--docs", action="store_true", help="only write the report from the stored results")
    add_mode("--check-docs", action="store_true", help="only compare the report with them")
    arguments = parser.parse_args()
    problems = [] if arguments.docs or arguments.check_docs else _run(arguments)
    if not _is_trial(arguments):
        problems += _publish(only_check=arguments.check_docs)
    if problems:
        print("FAILED:", *problems, sep="\n  ")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())

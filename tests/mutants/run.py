"""Breaks the package on purpose, a few words at a time: a named test must notice.

First every named test must pass on the unchanged tree. Then each mutant (see mutant.py) is written
into a copy of src, and one of its tests must fail with an assertion or an exception. A timeout
counts only if the mutant declares `hangs = true`. An error in an import, in the collection or in a
fixture never counts.
"""

import argparse
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from zlib import crc32

sys.path.insert(0, str(Path(__file__).parents[2]))

from tests.mutants.changed import select_changed
from tests.mutants.mutant import FOLDER, SRC, Mutant, MutantError, definitions, load
from tests.mutants.trial import PRELOADED, ROOT, SERVER, Result, Verdict, judge, run_tests

PARTS = 10


def parse_options() -> argparse.Namespace:
    """Reads the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("names", nargs="*", metavar="NAME", help="only these mutants")
    add("--encryption", action="store_true", help="the mutants that need `make encryption`")
    add("--since", metavar="COMMIT", help="only mutants whose function, test or table has changed")
    add("--part", type=int, choices=range(1, PARTS + 1), help="only this part of the selection")
    add("--jobs", type=int, default=4, help="how many tests run at a time (4)")
    add("--list", action="store_true", help="print the selection, and run nothing")
    options = parser.parse_args()
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    return options


def select(options: argparse.Namespace) -> list[Mutant]:
    """The mutants that the options ask for."""
    needs = "encryption" if options.encryption else None
    mutants = [mutant for mutant in load(FOLDER) if mutant.needs == needs]
    if unknown := set(options.names) - {mutant.name for mutant in mutants}:
        raise MutantError(f"No such mutant: {', '.join(sorted(unknown))}")
    if options.names:
        mutants = [mutant for mutant in mutants if mutant.name in options.names]
    if options.since:
        mutants = select_changed(mutants, ROOT, options.since)
    return [mutant for mutant in mutants if options.part in (None, _part_of(mutant))]


def _part_of(mutant: Mutant) -> int:
    """Depends only on the name, so that a new mutant moves no other into a part that has passed."""
    return crc32(mutant.name.encode()) % PARTS + 1


def _judge_and_time(mutant: Mutant) -> tuple[Result, float]:
    start = time.monotonic()
    return judge(mutant), time.monotonic() - start


def run(mutants: list[Mutant], jobs: int) -> bool:
    """Judges the mutants. True if all are caught."""
    SERVER.set_forkserver_preload(PRELOADED)
    tests = sorted({test for mutant in mutants for test in mutant.catches})
    required = {f"--require={mutant.needs}" for mutant in mutants if mutant.needs}
    workers = ["-n", str(jobs), "--dist=worksteal"] if len(tests) > jobs > 1 else []
    clean = run_tests(tests, SRC, *workers, *required, grace_s=120)
    if clean.verdict is not Verdict.SURVIVED:
        print(clean.output)
        print("mutants: the named tests must pass on the unchanged tree first")
        return False
    definitions()  # fills the cache, or each thread would parse the package
    mutants = sorted(mutants, key=lambda mutant: not mutant.hangs)  # the longest first
    caught = 0
    with ThreadPoolExecutor(jobs) as pool:
        results = pool.map(_judge_and_time, mutants)
        for mutant, ((verdict, output), seconds) in zip(mutants, results, strict=True):
            if verdict is Verdict.CAUGHT:
                caught += 1
            else:
                print(output)
            if verdict is Verdict.TIMEOUT:
                print("If this mutant blocks its test forever, declare `hangs = true` for it.")
            print(
                f"{verdict:<8} {seconds:4.0f} s  {mutant.name}  ({', '.join(mutant.catches)})",
                flush=True,
            )
    print(f"mutants: {caught} of {len(mutants)} caught")
    return caught == len(mutants)


def main() -> int:
    """Returns 0 if every selected mutant is caught."""
    options = parse_options()
    try:
        mutants = select(options)
    except MutantError as error:
        raise SystemExit(f"mutants: {error}") from error
    if options.list or not mutants:
        print("\n".join(mutant.name for mutant in mutants) or "mutants: none selected")
        return 0
    return 0 if run(mutants, options.jobs) else 1


if __name__ == "__main__":
    sys.exit(main())

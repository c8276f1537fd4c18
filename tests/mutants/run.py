"""Breaks the package on purpose, a few words at a time: a named test must notice.

First every named test must pass on the tree as it is. Then each mutant (tests/mutants/NAME.toml,
of the form that mutant.py describes) is written into a copy of src, and its tests must fail by an
assertion, an exception of the test or their timeout; an import error, a collection error or a
mutant whose place is not found is an error of the mutant, not a success.

    python tests/mutants/run.py [--encryption] [--part N] [NAME ...]

With `--encryption`, those that need it, and no others: their tests need the apsw of
`make encryption`. With `--part`, one of five parts: any five numbers in a row give all.
"""

import multiprocessing
import os
import re
import shutil
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import wait
from pathlib import Path
from typing import NamedTuple

from mutant import HERE, SRC, Mutant, MutantError, load

ROOT = HERE.parents[1]
WORKERS, PARALLEL = 4, 6
"""Of the clean run; and mutants at a time: some hang until they are stopped, and need no core."""

PARTS = 5

TIMEOUT_S = 30
"""How long the test of one mutant may run; a mutant that hangs is noticed as well."""

SERVER = multiprocessing.get_context("forkserver")
SERVER.set_forkserver_preload(["pytest", "hypothesis.stateful", "apsw", "msgspec", "asyncio"])
"""It forks off the process of each run; nothing of pyesdb or of the tests is imported in it."""

_EXIT_CODES = threading.Lock()
"""`start` reads the exit codes of all processes. A second thread that reads one too gets 255."""

PASSED, FAILED = 0, 1
"""pytest's exit codes for `all passed` and `some failed`; every other one is an error."""


def chosen(names: list[str]) -> list[Mutant]:
    """The mutants of this folder, or those named; see above for the options."""
    part = None
    if "--part" in names:
        place = names.index("--part")
        part = int(names[place + 1]) % PARTS
        names = names[:place] + names[place + 2 :]
    needs = "encryption" if "--encryption" in names else None
    names = [name for name in names if name != "--encryption"]
    try:
        found = [load(file) for file in sorted(HERE.glob("*.toml"))]
    except MutantError as error:
        raise SystemExit(f"mutants: {error}") from error
    found = [mutant for mutant in found if mutant.needs == needs]
    unknown = set(names) - {mutant.name for mutant in found}
    if unknown:
        raise SystemExit(f"no such mutant: {', '.join(sorted(unknown))}")
    if part is not None:
        found = found[part::PARTS]
    return [mutant for mutant in found if not names or mutant.name in names]


class Ran(NamedTuple):
    """What became of a run of tests; `code` None: it did not end in time."""

    code: int | None
    output: str


def tested(tests: list[str], src: Path, *options: str) -> Ran:
    """Runs tests against a copy of the sources, in a process of their own.

    It is forked off one that has imported what is the same for all: that took half of the time.
    """
    plugin = (
        "-p",
        "tests.mutants.guard",
        f"--pyesdb-src={src}",
        "-p",
        "pytest_timeout",
        "-p",
        "xdist",
    )
    with tempfile.NamedTemporaryFile("r", encoding="utf-8", errors="replace") as output:
        arguments = ["-qx", "--tb=short", "-m", "", "--replay=0", *plugin, *options, *tests]
        process = SERVER.Process(target=_run, args=(arguments, str(src), output.name))
        with _EXIT_CODES:
            process.start()
        has_ended = wait([process.sentinel], 3 * TIMEOUT_S * len(tests))
        with _EXIT_CODES:
            if not has_ended:
                process.kill()
            process.join()
        return Ran(process.exitcode if has_ended else None, output.read())


def _run(arguments: list[str], src: str, output: str) -> None:
    """In the new process. The sources go before an editable install, in its own children, too."""
    file = os.open(output, os.O_WRONLY)
    for stream in (1, 2):
        os.dup2(file, stream)
    os.chdir(ROOT)
    os.environ |= {
        "PYTHONPATH": f"{src}{os.pathsep}{ROOT}",
        "PYTHONDONTWRITEBYTECODE": "1",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",  # their import takes as long as a short test
    }
    sys.dont_write_bytecode = True
    sys.path[:0] = [src, str(ROOT)]
    import pytest

    sys.exit(pytest.main(arguments))


def verdict(ran: Ran) -> str:
    """`caught`, `survived` or an error, from pytest's exit code and text."""
    code, output = ran
    if code is None:
        return "caught"
    if code == PASSED:
        return "SURVIVED"
    broken = re.search(r"(ImportError|ModuleNotFoundError|SyntaxError|IndentationError).*", output)
    if code != FAILED or not re.search(r"^(=+ )?\d+ failed", output, re.MULTILINE):
        return f"ERROR: pytest ended with {code}, and printed:\n{output}\nfor the mutant"
    if broken and "E   " + broken[0] in output:
        return f"ERROR: {broken[0]}"
    return "caught"


def judge(mutant: Mutant) -> str:
    """Writes one mutant into a copy of src and runs its tests."""
    try:
        sources = mutant.sources()
    except MutantError as error:
        return f"ERROR: {error}"
    with tempfile.TemporaryDirectory(prefix="pyesdb-mutant-") as folder:
        copy = Path(folder, "src")
        shutil.copytree(SRC, copy)  # what is compiled, too: all but the changed files fits
        for file, text in sources.items():
            (copy / file).write_text(text, "utf-8")
        return verdict(tested(mutant.catches, copy, f"--timeout={TIMEOUT_S}"))


def main(names: list[str]) -> int:
    """Judges all mutants, or those named; 0 when every one is caught."""
    mutants = chosen(names)
    tests = sorted({test for mutant in mutants for test in mutant.catches})
    if not tests:
        print("mutants: none in tests/mutants")
        return 1
    needed = [f"--require={mutant.needs}" for mutant in mutants[:1] if mutant.needs]
    clean = tested(tests, SRC, "-n", str(WORKERS), *needed)
    if clean.code != PASSED:
        print(clean.output)
        print("mutants: the named tests must pass on the unchanged tree first")
        return 1
    survived = 0
    with ThreadPoolExecutor(PARALLEL) as pool:
        for mutant, said in zip(mutants, pool.map(judge, mutants), strict=True):
            survived += said != "caught"
            print(f"{said:<10} {mutant.name}  ({', '.join(mutant.catches)})", flush=True)
    print(f"mutants: {len(mutants) - survived} of {len(mutants)} caught")
    return 1 if survived else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

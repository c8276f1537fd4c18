"""Runs tests against a copy of the package, in a process of their own, and gives the verdict.

Each test has its usual time limit, both with and without a mutant.
"""

import multiprocessing
import os
import re
import shutil
import sys
import tempfile
import threading
from enum import StrEnum
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.mutants import leftovers
from tests.mutants.mutant import SRC, Mutant, MutantError

ROOT = SRC.parent

GRACE_S = 30.0
"""How long a test may clean up after its failure or timeout. Then its process is killed."""

SILENCE_S = 900.0
"""How long a run may be silent if no test's limit is known: during collection, and with xdist."""

SERVER = multiprocessing.get_context("forkserver")
"""Forks each run from a process that has imported PRELOADED, which halves the time of a run."""

PRELOADED = ["pytest", "hypothesis.stateful", "apsw", "msgspec", "asyncio"]

KINDS = "default", "created", "recovered", "restored", "copied", "idle", "replicated"
"""Not imported from tests.support.options, which pytest must be the first to import."""

BACKENDS = [
    *(f"--target={target}" for target in ("sync", "async", "remote", "remote-async")),
    *(f"--kind={kind}" for kind in KINDS),
]
"""A mutant's test runs on all of these, unless its id names one."""

_EXIT_CODES = threading.Lock()
"""`start` reads the exit codes of all processes. A second thread that reads one too gets 255."""

_INVALID_CODE = re.compile(r"^E +(Import|ModuleNotFound|Syntax|Indentation)Error", re.MULTILINE)


class Verdict(StrEnum):
    """How the tests ended. Only CAUGHT is a success for a mutant."""

    CAUGHT = "caught"
    SURVIVED = "SURVIVED"
    TIMEOUT = "TIMEOUT"
    ERROR = "ERROR"


class Result(NamedTuple):
    """A verdict, and what pytest printed."""

    verdict: Verdict
    output: str


class Progress:
    """A plugin that sends how long to wait for its next message, and the first failure, if any.

    A mutant may block the clean-up of a test that has failed, so pytest may never report.
    """

    def __init__(self, pipe: Connection, grace_s: float) -> None:
        self._pipe = pipe
        self._grace_s = grace_s
        self._has_failed = False

    @pytest.hookimpl(tryfirst=True, optionalhook=True)
    def pytest_timeout_set_timer(self, settings: Any) -> None:
        self._pipe.send((settings.timeout + self._grace_s, None))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self._has_failed:
            return
        if report.failed:
            self._has_failed = True
            self._pipe.send((self._grace_s, _classify(report)))
        elif hasattr(report, "worker_id"):
            self._pipe.send((SILENCE_S, None))


def _classify(failure: pytest.TestReport) -> Verdict:
    if "from pytest-timeout" in failure.longreprtext:
        return Verdict.TIMEOUT
    if failure.when != "call" or _INVALID_CODE.search(failure.longreprtext):
        return Verdict.ERROR
    return Verdict.CAUGHT


def run_tests(tests: list[str], src: Path, *options: str, grace_s: float = GRACE_S) -> Result:
    """Runs the tests until the first one fails."""
    plugins = "-p", "tests.mutants.guard", "-p", "pytest_timeout", "-p", "xdist"
    arguments = ["-qx", "--tb=short", "--replay=0", *BACKENDS, *plugins, f"--pyesdb-src={src}"]
    receiver, sender = SERVER.Pipe(duplex=False)
    with (
        receiver,
        sender,
        tempfile.NamedTemporaryFile("r", encoding="utf-8", errors="replace") as output,
    ):
        progress = Progress(sender, grace_s)
        process = SERVER.Process(
            target=_run, args=([*arguments, *options, *tests], str(src), output.name, progress)
        )
        with _EXIT_CODES:
            process.start()
        limit_s, failure = SILENCE_S, None
        while receiver in (ready := wait([receiver, process.sentinel], limit_s)):
            limit_s, failure = receiver.recv()
        with _EXIT_CODES:
            if not ready:
                process.kill()
            process.join()
        leftovers.kill_processes(output.name)
        if failure or not ready:
            return Result(failure or Verdict.TIMEOUT, output.read())
        return Result(Verdict.ERROR if process.exitcode else Verdict.SURVIVED, output.read())


def _run(arguments: list[str], src: str, output: str, progress: Progress) -> None:
    """In the new process. The sources go before an editable install, in its own children, too."""
    file = os.open(output, os.O_WRONLY)
    for stream in (1, 2):
        os.dup2(file, stream)
    os.chdir(ROOT)
    os.environ |= {
        "PYTHONPATH": f"{src}{os.pathsep}{ROOT}",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",  # their import takes as long as a short test
        leftovers.VARIABLE: output,
    }
    sys.path[:0] = [src, str(ROOT)]
    sys.exit(pytest.main(arguments, [progress]))


def _link_or_copy(source: str, target: str) -> None:
    """Copying all files takes longer than most tests."""
    try:
        os.link(source, target)
    except OSError:  # another file system
        shutil.copy2(source, target)


def judge(mutant: Mutant, *options: str, grace_s: float = GRACE_S) -> Result:
    """Writes one mutant into a copy of src and runs its tests."""
    try:
        sources = mutant.sources()
    except MutantError as error:
        return Result(Verdict.ERROR, str(error))
    with tempfile.TemporaryDirectory(prefix="pyesdb-mutant-") as folder:
        copy = Path(folder, "src")
        # with the bytecode, which is valid for all unchanged files
        shutil.copytree(SRC, copy, copy_function=_link_or_copy)
        for file, text in sources.items():
            (copy / file).unlink()  # or the original would change too
            (copy / file).write_text(text, "utf-8")
        result = run_tests(mutant.catches, copy, *options, grace_s=grace_s)
    if result.verdict is Verdict.TIMEOUT and mutant.hangs:
        return Result(Verdict.CAUGHT, result.output)
    return result

"""Runs a test of real processes once more, alone, if it ended in a timeout or an unavailable node.

    .venv/bin/python -m pytest -p tests.support.second_try tests/cluster

A busy machine can stall a process past any deadline. If the second try passes, the run passes and
names the test as flaky. Any other failure, such as a check that finds a wrong value or a lost or
doubled event, fails the run, and then no test gets a second try. So a test should wait for a count
and then assert the values: a wait for the exact values ends as a timeout.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import traceback
from collections.abc import Generator
from typing import Any

import pytest

from tests.support.options import chosen

MOST_TESTS = 5
"""More timeouts than this in one run are a fault, not the noise of a machine."""

SHARED_PROCESSES = {"program", "postgres", "start"}
"""Fixtures of tests that use a process which an earlier test may have started."""

NO_ANSWER = {
    "TimeoutError",
    "TimeoutExpired",
    "ConnectionLost",
    "LeaderUnavailable",
    "OutcomeUnknown",
    "StoreStarting",
}
"""Names of error classes, so that this plugin does not import the package under test."""

INTERRUPTED = {"Unavailable", "OSError", "CancelledError", "Empty", "ConnectionClosed"}
"""Errors that may lead to a timeout. After any other one, the timeout hides a real failure."""

_DEADLINE = re.compile(r"assert time\.monotonic\(\) < (end|deadline)\b")
"""The line at which a test gives up waiting for a state."""


def is_timeout(error: BaseException) -> bool:
    """Whether the error, and every error that led to it, says only that time ran out."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_timeout, error.exceptions)) and _has_harmless_causes(error)
    return _ran_out(error) and _has_harmless_causes(error)


def _has_harmless_causes(error: BaseException) -> bool:
    cause = error.__context__
    if cause is None:
        return True
    return is_timeout(cause) or (_is_one_of(INTERRUPTED, cause) and _has_harmless_causes(cause))


def _is_one_of(names: set[str], error: BaseException) -> bool:
    return any(kind.__name__ in names for kind in type(error).__mro__)


def _ran_out(error: BaseException) -> bool:
    if isinstance(error, pytest.fail.Exception):
        return "from pytest-timeout" in str(error)
    if isinstance(error, AssertionError):
        frames = traceback.extract_tb(error.__traceback__)
        return bool(frames and _DEADLINE.match(frames[-1].line or ""))
    return _is_one_of(NO_ANSWER, error)


class SecondTry:
    """Marks the reports of timeouts where tests run, and collects them where the run ends."""

    def __init__(self) -> None:
        self.timeouts: dict[str, str] = {}
        """The error of each test that may be run again."""
        self.has_other_failures = False
        self._has_processes = False

    def note_process(self) -> None:
        self._has_processes = True

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        self._has_processes = not SHARED_PROCESSES.isdisjoint(getattr(item, "fixturenames", ()))
        return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> Generator[None, Any, Any]:
        report = yield
        if call.excinfo and self._has_processes and is_timeout(call.excinfo.value):
            report.timeout = call.excinfo.exconly().splitlines()[0]  # xdist carries attributes
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed and hasattr(report, "timeout"):
            self.timeouts.setdefault(report.nodeid, report.timeout)
        elif report.failed:
            self.has_other_failures = True

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self.has_other_failures |= report.failed

    def passes(self, config: pytest.Config) -> bool:
        """Run the tests that timed out again, if they are the only failures."""
        stopped_early = config.getoption("maxfail")
        if self.has_other_failures or stopped_early or not 0 < len(self.timeouts) <= MOST_TESTS:
            return False
        for test, error in self.timeouts.items():
            print(f"second try: {test}", flush=True)
            alone = [
                sys.executable,
                "-m",
                "pytest",
                "-q",
                "--color=no",
                "-m",
                "",
                *chosen.as_arguments(),
                test,
            ]
            done = subprocess.run(
                alone, cwd=config.rootpath, stdout=subprocess.PIPE, text=True, check=False
            )
            print(done.stdout, end="")
            if done.returncode or not re.search(r"\b1 passed", done.stdout, re.MULTILINE):
                return False  # also if it was skipped
            print(f"FLAKY {test} passed alone, after {error}", flush=True)
        return True


@pytest.hookimpl(wrapper=True)
def pytest_cmdline_main(config: pytest.Config) -> Generator[None, int, int]:
    plugin = SecondTry()
    config.pluginmanager.register(plugin)
    os.register_at_fork(after_in_parent=plugin.note_process)
    start = subprocess.Popen.__init__

    def noting_start(*args: Any, **options: Any) -> None:
        plugin.note_process()
        start(*args, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subprocess.Popen, "__init__", noting_start)
        code = yield
    is_worker = hasattr(config, "workerinput")
    if code == pytest.ExitCode.TESTS_FAILED and not is_worker and plugin.passes(config):
        return pytest.ExitCode.OK
    return code

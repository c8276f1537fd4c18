"""Stamps the tests that pass, and leaves out those with a stamp (tools/stamps.py).

The checks overlap, and no mark says which tests an earlier one has skipped. Only a successful run
leaves a stamp, because a test that passes may make another test fail, or the final replay
(tests/support/machine/plugin.py). `--slice` splits a long run, so that it can be resumed.
"""

import argparse
import zlib
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

from tools.stamps import Stamps

NEUTRAL_OPTIONS = (
    *("-m", "-k", "--slice"),  # they only select
    "--target",  # it is in the id of each test that depends on it, unlike --kind
    "--require",  # it only turns a skip into a failure
    *("-n", "--dist", "--durations"),
)
"""These do not change what a passing test does. Any other option gets stamps of its own."""

PASSED = pytest.StashKey[set[str]]()


def list_other_options(config: pytest.Config) -> list[str]:
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for option in NEUTRAL_OPTIONS:
        parser.add_argument(option)
    parser.add_argument("-q", "--except-passed", action="store_true")
    _, others = parser.parse_known_args(config.invocation_params.args)
    return [word for word in others if word not in config.args]


class Results:
    """Collects the results in the main process, to which the workers of pytest-xdist report."""

    def __init__(self, stamps: Stamps) -> None:
        self._stamps = stamps
        self._passed: set[str] = set()
        self._not_passed: set[str] = set()
        self.left_out = 0

    def stamp(self) -> None:
        self._stamps.add(self._passed - self._not_passed)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed:
            self._not_passed.add(report.nodeid)  # a test with subtests has several reports
        elif report.when == "call":
            self._passed.add(report.nodeid)

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        node.workerinput["passed"] = node.config.stash[PASSED]

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any, error: object) -> None:
        if not error:
            self.left_out = node.workeroutput.get("left_out", 0)

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        is_empty = exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED
        if is_empty and (self.left_out or session.config.option.slice):
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self.left_out:
            terminalreporter.line(
                f"Tests left out, as they have passed on this tree: {self.left_out}"
            )


def parse_slice(text: str) -> tuple[int, int]:
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise ValueError(text)
    return number, count


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("pyesdb-tests")
    group.addoption(
        "--except-passed", action="store_true", help="leave out what has passed on this tree"
    )
    group.addoption("--slice", type=parse_slice, help="2/8 runs the second eighth of the files")


def pytest_configure(config: pytest.Config) -> None:
    if worker_input := getattr(config, "workerinput", None):
        config.stash[PASSED] = worker_input["passed"]
        return
    stamps = Stamps(config.rootpath, ["tests", *list_other_options(config)])
    if not config.option.except_passed:  # this run may contradict them
        stamps.clear()
    config.stash[PASSED] = stamps.read_passed()
    config.pluginmanager.register(Results(stamps), "passed-results")


@pytest.hookimpl(wrapper=True)
def pytest_cmdline_main(config: pytest.Config) -> Generator[None, int, int]:
    """Write the stamp last, because pytest's own cleanup may still report a leak."""
    code = yield
    results = config.pluginmanager.get_plugin("passed-results")
    if results and code == pytest.ExitCode.OK:
        results.stamp()
    return code


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if not config.option.slice or not collection_path.match("test_*.py"):
        return None
    number, count = config.option.slice
    name = collection_path.relative_to(config.rootpath).as_posix()
    if zlib.crc32(name.encode()) % count == number - 1:
        return None  # False would overrule --ignore
    return True


@pytest.hookimpl(trylast=True)  # after the marks have selected
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    passed = config.stash[PASSED]
    left_out = [item for item in items if item.nodeid in passed]
    items[:] = [item for item in items if item.nodeid not in passed]
    config.hook.pytest_deselected(items=left_out)
    if results := config.pluginmanager.get_plugin("passed-results"):
        results.left_out = len(left_out)
    else:
        config.workeroutput["left_out"] = len(left_out)

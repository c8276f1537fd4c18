"""Lets a later run of pytest leave out the tests that an earlier run has passed.

CI first runs the quick tests with few libraries. The later run must still include those that were
skipped there, and no mark says which they are.
"""

from pathlib import Path

import pytest


class PassedTests:
    """Writes the ids of the passed tests to a file, one on each line."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.ids: list[str] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" and report.passed:
            self.ids.append(report.nodeid)

    def pytest_sessionfinish(self) -> None:
        self.path.write_text("\n".join(self.ids), "utf-8")


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("pyesdb-tests")
    group.addoption("--save-passed", type=Path, help="list the passed tests in this file")
    group.addoption("--except-passed", type=Path, help="leave out the tests that this file lists")


def pytest_configure(config: pytest.Config) -> None:
    is_worker = hasattr(config, "workerinput")  # of pytest-xdist; it reports to the main process
    if config.option.save_passed and not is_worker:
        config.pluginmanager.register(PassedTests(config.option.save_passed))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.option.except_passed:
        return
    passed = set(config.option.except_passed.read_text("utf-8").split("\n"))
    config.hook.pytest_deselected(items=[item for item in items if item.nodeid in passed])
    items[:] = [item for item in items if item.nodeid not in passed]

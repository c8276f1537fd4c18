"""How workers share what takes long to make: fixtures, and compiled modules.

pytest-xdist 3.8 finds no groups under pytest 9.2 (it marks node ids by an attribute that pytest
reads no more), so the scheduler here tells them by their ids.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

import pytest
from xdist.scheduler import LoadScopeScheduling


class Together(LoadScopeScheduling):
    """Each test alone to whoever is free, but for those of a group."""

    def _split_scope(self, nodeid: str) -> str:
        file, _, test = nodeid.partition("::")
        if file == "tests/process/cli/test_demo.py":
            return "one worker loads the flights"
        if file.endswith(("/docs/test_python_reference.py", "/docs/test_built_manual.py")):
            return "one worker builds the manual"
        if file.startswith("tests/repo/tidy/"):
            return "one worker parses the sources"
        if "/projections/" in file and ("psycopg" in test or "postgres" in test):
            return "one worker has a server of PostgreSQL"
        if file == "tests/cluster/periods/test_shared_tenants.py" and "[1000" in test:
            return "one worker starts the cluster with 1,000 tenants"
        if file == "tests/cluster/periods/test_erasure.py":
            return "one worker starts the cluster of the erasures"
        return nodeid

    def _reschedule(self, node: Any) -> None:
        """Hand out more tests, so that the worker can go on.

        It begins a test only when it knows the next one, or that there is none. A worker that
        replaces a crashed one gets a single test from xdist and would wait for ever.
        """
        if node not in self.registered_collections:
            return  # it is still collecting, and asks when it is done
        work = self.assigned_work[node]
        for scope in [scope for scope, tests in work.items() if all(tests.values())]:
            del work[scope]  # xdist would count all finished tests again after each one
        super()._reschedule(node)
        while not node.shutting_down and self._pending_of(work) < 2:
            super()._reschedule(node)

    def remove_node(self, node: Any) -> str | None:
        """Give the tests of a lost worker to others, without the one that crashed it."""
        work = self.assigned_work.pop(node)
        left = [(scope, test) for scope in work for test, done in work[scope].items() if not done]
        if not left:
            return None
        scope, crashed = left[0]
        work[scope][crashed] = True
        self.workqueue.update(
            {scope: tests for scope, tests in work.items() if not all(tests.values())}
        )
        for other in self.nodes:
            self._reschedule(other)
        return crashed


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Together | None:
    """Called once, by the process that hands out tests (`-n`)."""
    return Together(config, log) if config.getvalue("dist") == "loadgroup" else None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Let each worker begin at another file of a folder, so that they share the compiling.

    In the same order, all workers of a fresh clone would compile each module at the same time.
    """
    report = yield
    worker = getattr(collector.config, "workerinput", None)
    if worker and report.passed and isinstance(collector, pytest.Directory):
        count, files = worker["workercount"], report.result
        first = int(worker["workerid"].removeprefix("gw")) % count * len(files) // count
        report.result = files[first:] + files[:first]
    return report


@pytest.hookimpl(wrapper=True, specname="pytest_collection_modifyitems")
def pytest_restore_order(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    """Sort the files again, because all workers must have the tests in the same order."""
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: item.path)
    return (yield)

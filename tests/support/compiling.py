"""Lets the workers of a parallel run share the compiling of the test modules."""

from collections.abc import Generator

import pytest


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

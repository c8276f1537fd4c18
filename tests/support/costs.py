"""Selects tests by the marks of their cost, unless `-m` selects them.

A folder runs its unmarked tests. A file or test that is named on the command line runs whatever it
costs, except that a stress test says how to run it.
"""

import os

import pytest

COSTS = {"slow", "long", "stress"}


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.option.markexpr:
        return
    folder = config.invocation_params.dir
    arguments = {(folder / argument.partition("::")[0]).resolve() for argument in config.args}
    named = {path for path in {item.path for item in items} if path.resolve() in arguments}
    selected: list[pytest.Item] = []
    deselected: list[pytest.Item] = []
    for item in items:
        costs = COSTS.intersection(mark.name for mark in item.iter_markers())
        if "stress" in costs:
            item.add_marker(pytest.mark.skip(reason="a stress test runs only with `-m stress`"))
        (selected if item.path in named or not costs else deselected).append(item)
    items[:] = selected
    config.hook.pytest_deselected(items=deselected)


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, exitstatus: int, config: pytest.Config
) -> None:
    is_empty = exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED
    if is_empty and not config.option.markexpr and any(map(os.path.isdir, config.args)):
        terminalreporter.line(
            "A folder runs only its quick tests. Name a file, or pass `-m 'not stress'`."
        )

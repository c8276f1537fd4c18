"""Finds tests that depend on time: in each, the process seems to stand still at some moment.

    .venv/bin/python -m pytest -p tests.support.leaps tests/contract -k consum

All clocks of the process leap by five seconds at one call, another one in each run (--seed=7
repeats a run). A test that fails says where that was. Children keep their own clocks.
"""

import os
import queue
import random
import secrets
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Generator
from typing import Any

import pytest

from tests.support.options import chosen

LEAP_S = 5
MOST = 512
"""The leap is at one of so many calls, mostly at an early one: few tests ask more often."""

SEED = chosen.seed or os.environ.get("PYTEST_XDIST_TESTRUNUID") or secrets.token_hex(2)
"""The workers of `-n` share the id of their run."""


class Clocks:
    """What has leapt so far; the wall clock goes right again after each test."""

    def __init__(self) -> None:
        self.ahead = self.before = 0
        self.left = 0
        """Calls until the leap; 0: there is none."""
        self.place = "it had not leapt yet"

    def asked(self) -> None:
        if self.left:
            self.left -= 1
            if not self.left:
                self.ahead += LEAP_S
                frame = sys._getframe(2)
                self.place = f"{frame.f_code.co_filename}:{frame.f_lineno}"

    def watched(self, real: Callable[[], Any], second: int, *, wall: bool) -> Callable[[], Any]:
        """A function of `time` that leaps; `second` is what a second is to it."""

        def now() -> Any:
            self.asked()
            return real() + (self.ahead - (self.before if wall else 0)) * second

        return now


clocks = Clocks()


def pytest_configure() -> None:
    for name in ("monotonic", "perf_counter", "time"):
        for full, second in ((name, 1), (f"{name}_ns", 10**9)):
            leaping = clocks.watched(getattr(time, full), second, wall=name == "time")
            setattr(time, full, leaping)
    for module, name in ((threading, "_time"), (subprocess, "_time"), (queue, "time")):
        setattr(module, name, time.monotonic)  # they have taken it by its name


def pytest_report_header() -> str:
    return f"clocks leap: --seed={SEED}"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, Any, Any]:
    clocks.before = clocks.ahead
    clocks.left = int(MOST ** random.Random(SEED + item.nodeid).random())
    try:
        return (yield)
    finally:
        clocks.left = 0


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> Generator[None, Any, Any]:
    report = yield
    if call.when == "call" and report.failed:
        report.sections.append(("the clocks leapt at", clocks.place))
    return report

"""No test replaces a clock for the threads of other fixtures."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.own_thread import patch_own_thread

TESTS = Path(__file__).parents[2]
PATCHED_CLOCK = re.compile(
    r"""(setattr|patch|patch\.object)\(\s*"?([\w.]+\.)?time(,\s*"|\.)"""
    r"(sleep|time|monotonic|perf_counter|process_time|thread_time)(_ns)?\b"
)


def test_no_test_replaces_a_function_of_time_for_all_threads() -> None:
    """Use `patch_own_thread`, or replace the name `time` in the tested module."""
    paths = [path for path in TESTS.rglob("*.py") if PATCHED_CLOCK.search(path.read_text("utf-8"))]
    assert paths == []


def test_another_thread_does_not_advance_a_stand_in(monkeypatch: pytest.MonkeyPatch) -> None:
    patch_own_thread(monkeypatch, time, "thread_time", iter([-1, -2]).__next__)
    assert time.thread_time() == -1
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(time.thread_time).result() >= 0
    assert time.thread_time() == -2

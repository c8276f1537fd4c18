"""Only a timeout of a test with real processes gets a second try."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

import pyesdb
from tests.support.chaos.history import Broken
from tests.support.programs import FEW_PLUGINS
from tests.support.second_try import MOST_TESTS, is_timeout

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (TimeoutError(), True),
        (subprocess.TimeoutExpired("node", 1), True),
        (pyesdb.DeadlineExceeded("late"), True),
        (pyesdb.ConnectionLost("away"), True),
        (pyesdb.LeaderUnavailable("election"), True),
        (ExceptionGroup("", [TimeoutError()]), True),
        (ExceptionGroup("", [TimeoutError(), AssertionError()]), False),
        (AssertionError("timeout"), False),
        (Broken("an acknowledged event is lost"), False),
        (pytest.fail.Exception("DID NOT RAISE TimeoutError"), False),
        (pyesdb.WrongExpectedVersion("doubled"), False),
        (pyesdb.StreamNotFound("lost"), False),
        (pyesdb.Corrupt("damaged"), False),
    ],
)
def test_only_timeout_errors_are_classified_as_timeouts(
    error: BaseException, expected: bool
) -> None:
    assert is_timeout(error) is expected


def test_a_failed_deadline_assertion_counts_as_a_timeout() -> None:
    end = time.monotonic()
    with pytest.raises(AssertionError) as caught:
        assert time.monotonic() < end
    assert is_timeout(caught.value)


@pytest.mark.parametrize(
    ("first", "expected"),
    [
        (AssertionError("wrong"), False),
        (pyesdb.Corrupt("damaged"), False),
        (KeyError("lost"), False),
        (ExceptionGroup("", [AssertionError()]), False),
        (ConnectionResetError(), True),
    ],
)
def test_a_timeout_in_the_clean_up_does_not_hide_a_real_failure(
    first: Exception, expected: bool
) -> None:
    late, between = TimeoutError(), OSError()
    late.__context__, between.__context__ = between, first
    assert is_timeout(late) is expected


PROJECT = """
import pathlib, subprocess, time, pytest

def is_first(name):
    with pathlib.Path("tries").open("a") as file:
        print(name, file=file)
    return pathlib.Path("tries").read_text().split().count(name) == 1

def process():
    subprocess.run(["true"], check=True)

@pytest.mark.timeout(5)
def test_stalls_once():
    if is_first("stalls"):
        process()
        time.sleep(60)

@pytest.mark.parametrize("number", range(MANY))
def test_late_once(number):
    process()
    if is_first(f"late{number}"):
        raise TimeoutError("no answer")

def test_always_late():
    process()
    is_first("always")
    raise TimeoutError

def test_skipped_later():
    process()
    if is_first("skip"):
        raise TimeoutError
    pytest.skip("gone")

def test_wrong_once():
    process()
    assert not is_first("wrong")

def test_late_without_a_process():
    if is_first("alone"):
        raise TimeoutError

@pytest.fixture
def checked_at_the_end():
    yield
    assert not is_first("end")

def test_late_and_then_wrong(checked_at_the_end):
    process()
    raise TimeoutError
""".replace("MANY", str(MOST_TESTS + 1))


def run_pytest(folder: Path, *options: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "tests.support.second_try", *options],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(ROOT), **FEW_PLUGINS},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "tries", "flaky"),
    [
        (["-k", "stalls"], ["stalls"] * 2, "test_stalls_once"),
        (["-k", "late_once and 0", "-n", "1"], ["late0"] * 2, "test_late_once[0]"),
        (["-k", "skipped"], ["skip"] * 2, None),
        (["-k", "always"], ["always"] * 2, None),
        (["-k", "(late_once and 0) or wrong_once"], ["late0", "wrong"], None),
        (["-k", "without_a_process"], ["alone"], None),
        (["-k", "then_wrong"], ["end"], None),
        (["-k", "late_once", "-x"], ["late0"], None),
        (["-k", "late_once"], [f"late{number}" for number in range(MOST_TESTS + 1)], None),
    ],
)
def test_a_test_is_retried_only_after_a_timeout_with_real_processes(
    tmp_path: Path, options: list[str], tries: list[str], flaky: str | None
) -> None:
    (tmp_path / "pytest.ini").write_text("[pytest]\n")
    (tmp_path / "test_it.py").write_text(PROJECT)
    done = run_pytest(tmp_path, *options)
    assert (tmp_path / "tries").read_text().split() == tries, done.stdout
    named = [line.split()[1] for line in done.stdout.splitlines() if line.startswith("FLAKY")]
    assert named == ([f"test_it.py::{flaky}"] if flaky else [])
    assert done.returncode == (0 if flaky else 1)


LATE_REPLAY = """
import signal, subprocess
from tests.support.machine import plugin

def late(*_):
    subprocess.run(["true"], check=True)
    print("time limit:", signal.getitimer(signal.ITIMER_REAL)[0])
    raise subprocess.TimeoutExpired("replay", 1)

plugin.replay, plugin.Recorder.write = late, lambda _: 1

def test_last():
    pass
"""


@pytest.mark.slow
def test_the_replay_has_its_own_time_limit_and_no_second_try(tmp_path: Path) -> None:
    """It runs in the teardown of the last test, but checks what all tests have written."""
    (tmp_path / "pytest.ini").write_text("[pytest]\ntimeout = 120\n")
    (tmp_path / "test_it.py").write_text(LATE_REPLAY)
    done = run_pytest(tmp_path, "-p", "tests.conftest")
    assert "time limit: 0.0\n" in done.stdout
    assert "the replay did not end" in done.stdout
    assert "second try: " not in done.stdout
    assert done.returncode == 1

"""What a run of pytest with our plugins selects, skips and reports."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.programs import FEW_PLUGINS

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]


def run_pytest(folder: Path, tests: str, *options: str) -> subprocess.CompletedProcess[str]:
    """Run these tests, as the file `test_it.py`, with the project's settings."""
    (folder / "test_it.py").write_text(f"import pytest\n{tests}")
    settings = "-c", ROOT / "pyproject.toml", "--rootdir", folder, "-rA"
    return subprocess.run(
        [sys.executable, "-m", "pytest", *settings, *options],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(ROOT), **FEW_PLUGINS},
        capture_output=True,
        text=True,
        check=False,
    )


def list_passed(output: str) -> list[str]:
    return re.findall(r"^PASSED \S*::test_(\S+)", output, re.MULTILINE)


COSTS = "def test_quick(): pass\n" + "".join(
    f"@pytest.mark.{cost}\ndef test_{cost}(): pass\n" for cost in ("slow", "long", "stress")
)


@pytest.mark.parametrize(
    ("options", "passed", "message"),
    [
        (".", ["quick"], "3 deselected"),
        (". -k slow", [], "A folder runs only its quick tests."),
        ("test_it.py", ["quick", "slow", "long"], "runs only with `-m stress`"),
        ("test_it.py::test_long -n 1", ["long"], "1 passed"),
        ("test_it.py -m stress", ["stress"], "3 deselected"),
    ],
)
def test_marks_and_named_files_select_the_tests(
    tmp_path: Path, options: str, passed: list[str], message: str
) -> None:
    output = run_pytest(tmp_path, COSTS, *options.split()).stdout
    assert list_passed(output) == passed
    assert message in output


def test_a_missing_library_skips_a_module_unless_it_is_required(tmp_path: Path) -> None:
    tests = "from tests.support.programs import library\nlibrary('nowhere')"
    assert re.search("SKIPPED.*nowhere is not installed", run_pytest(tmp_path, tests, ".").stdout)
    required = run_pytest(tmp_path, tests, ".", "--require=libraries")
    assert required.returncode == pytest.ExitCode.INTERRUPTED


NOT_ON = """
@pytest.mark.not_on("{}", reason="it opens files")
@pytest.mark.parametrize("face", ["sync", "cluster"])
def test_it(face): pass
"""


def test_a_test_is_skipped_only_on_the_setups_that_it_names(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, NOT_ON.format("server"), ".", "-p", "tests.conftest").stdout
    assert list_passed(output) == ["it[sync]"]
    assert "it opens files" in output
    mistyped = run_pytest(tmp_path, NOT_ON.format("servers"), ".", "-p", "tests.conftest")
    assert mistyped.returncode == pytest.ExitCode.USAGE_ERROR


@pytest.mark.parametrize(
    ("target", "code"), [("async", 0), ("remote", pytest.ExitCode.USAGE_ERROR)]
)
def test_a_kind_of_store_needs_a_target_that_has_it(tmp_path: Path, target: str, code: int) -> None:
    # With `-p`, pytest would import it before it reads the options.
    (tmp_path / "conftest.py").write_text("pytest_plugins = ['tests.conftest']")
    options = "--kind=restored", f"--target={target}"
    assert run_pytest(tmp_path, COSTS, ".", *options).returncode == code


WRONG_STATE = """
from tests.support.waiting import equals

def test_it():
    if not equals("halted", "ready"):
        raise TimeoutError
"""


def test_a_wait_that_times_out_shows_its_last_value(tmp_path: Path) -> None:
    done = run_pytest(tmp_path, WRONG_STATE, ".", "-p", "tests.conftest")
    assert "saw 'halted', but expected 'ready'" in done.stdout
    assert done.returncode == 1


LATE_REPLAY = """
import signal, subprocess
from tests.support.machine import plugin

def late(*_):
    print("time limit:", signal.getitimer(signal.ITIMER_REAL)[0])
    raise subprocess.TimeoutExpired("replay", 1)

plugin.replay, plugin.Recorder.write = late, lambda _: 1

def test_last():
    pass
"""


def test_the_replay_has_its_own_time_limit(tmp_path: Path) -> None:
    """It runs in the teardown of the last test, but checks what all tests have written."""
    done = run_pytest(tmp_path, LATE_REPLAY, ".", "-p", "tests.conftest")
    assert "time limit: 0.0\n" in done.stdout
    assert "the replay did not end" in done.stdout
    assert done.returncode == 1

"""CI runs `make test` as a fresh machine does, and only the checks use stamps."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.programs import program
from tools import stamps

pytestmark = pytest.mark.skipif(os.name != "posix", reason="CI is a shell script")

ROOT = Path(__file__).parents[3]


def run_ci(folder: Path, failing_target: str) -> tuple[int, list[list[str]]]:
    """Run the script with a mock of `make`. Return the exit code, and how each call begins."""
    make = folder / "make"
    make.write_text(f'#!/bin/sh\necho "$1 $2" >> "$0.log"\ntest "$1" != {failing_target}\n')
    make.chmod(0o755)
    environment = {**os.environ, "PATH": f"{folder}{os.pathsep}{os.environ['PATH']}"}
    process = subprocess.run([ROOT / ".ci" / "run"], env=environment, check=False)
    calls = (folder / "make.log").read_text().splitlines()
    return process.returncode, [call.split() for call in calls]


@pytest.mark.parametrize(
    ("failing_target", "code", "targets"),
    [("none", 0, ["test", "ci"]), ("test", 1, ["test"]), ("ci", 1, ["test", "ci"])],
)
def test_a_failed_step_ends_the_run(tmp_path, failing_target, code, targets) -> None:
    actual_code, calls = run_ci(tmp_path, failing_target)
    assert (actual_code, [call[0] for call in calls]) == (code, targets)


def list_commands(*arguments: str) -> list[str]:
    """Return what make would run in a fresh clone."""
    command = [program("make"), "--dry-run", "--always-make", *arguments]
    output = subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)
    return output.splitlines()


def test_the_quick_tests_have_an_environment_to_which_nothing_is_added(tmp_path) -> None:
    _, [quick, _] = run_ci(tmp_path, "none")
    commands = list_commands(*quick)
    locks = {word for line in commands for word in line.split() if word.startswith("requirements/")}
    assert locks == {"requirements/run.txt", "requirements/test.txt"}
    assert commands[-1].startswith(".venv-test/bin/pytest ")
    assert not [line for line in list_commands(".venv/.check", "demo") if ".venv-test" in line]


@pytest.mark.parametrize("target", ["ci", "check", "release-check"])
def test_each_part_of_a_check_has_a_stamp_of_its_environment(target: str) -> None:
    script = r"tools/(?!strip_lazy_imports)\w+\.py"  # that script builds an environment
    tool = re.compile(rf"-m (pytest|sphinx)|bin/(ruff|lint-imports|basedpyright)|{script}")
    parts = list(filter(tool.search, list_commands(target)))
    assert parts
    for part in parts:
        stamped = r"(\S+)/bin/python tools/stamps.py .*-- (\1/bin/|tools/wine-python.sh)"
        assert re.search(stamped, part), part
        assert ("--except-passed" in part) == ("bin/python -m pytest" in part), part


def test_other_targets_always_run() -> None:
    commands = list_commands("test", "demo", "lint", "docs", "suite", "stress", "matrix")
    assert not [line for line in commands if "stamps.py" in line or "--except-passed" in line]


def test_the_stamps_can_be_removed() -> None:
    assert list_commands("forget") == [f"rm -rf {stamps.FOLDER}"]

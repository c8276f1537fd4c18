"""No test falls out of the long checks when files or stages are added."""

import os
import shlex
import subprocess
from collections import Counter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
FILES = sorted(path.relative_to(ROOT) for path in ROOT.glob("tests/**/test_*.py"))
VARIANTS = "-k", "--target", "--kind", "--seaweedfs"
"""With these options, a stage repeats some tests against another database or server."""


def list_commands(*arguments: str) -> list[list[str]]:
    output = subprocess.check_output(
        ["make", "--dry-run", "PYTHON=python", *arguments],
        cwd=ROOT,
        env={"PATH": os.environ["PATH"]},
        text=True,
    )
    return [shlex.split(line) for line in output.replace("\\\n", " ").splitlines()]


def list_stages(target: str) -> list[str]:
    (command,) = list_commands(target)
    return [word for word in command[command.index("install") :] if word[0].isalpha()]


def list_files(command: list[str]) -> list[Path]:
    paths = [word for word in command if word.startswith("tests/")]
    ignored = [word.removeprefix("--ignore=") for word in command if word.startswith("--ignore=")]
    return [
        file
        for file in FILES
        if any(map(file.is_relative_to, paths)) and not any(map(file.is_relative_to, ignored))
    ]


@pytest.mark.parametrize(
    ("target", "full", "marks"),
    [("check", "", "not stress and not release"), ("release-check", "1", "not stress")],
)
def test_each_test_file_is_in_one_unfiltered_stage(target: str, full: str, marks: str) -> None:
    runs: Counter[Path] = Counter()
    for command in list_commands(f"FULL={full}", *list_stages(target)):
        is_filtered = any(word.startswith(VARIANTS) for word in command)
        if marks in command and not is_filtered:
            runs.update(list_files(command))
    assert {file: runs[file] for file in FILES if runs[file] != 1} == {}


@pytest.mark.parametrize(("target", "full"), [("ci", ""), ("check", ""), ("release-check", "1")])
def test_the_stages_name_only_files_that_exist(target: str, full: str) -> None:
    words = [word for line in list_commands(f"FULL={full}", *list_stages(target)) for word in line]
    paths = {word.partition("::")[0] for word in words if word.startswith("tests/")}
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []

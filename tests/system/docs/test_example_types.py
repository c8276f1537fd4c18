"""The examples pass strict mypy."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.docs.examples import ROOT
from tests.support.programs import library

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]


def test_strict_mypy_rejects_only_a_wrong_use_of_an_example(tmp_path: Path) -> None:
    library("mypy")
    wrong = tmp_path / "wrong.py"
    wrong.write_text("from with_django import tenant_store\ntenant_store('a').version(7)\n")
    cache = ROOT / "build/mypy"
    command = [
        sys.executable,
        "-m",
        "mypy",
        "--strict",
        f"--cache-dir={cache}",
        "--no-error-summary",
    ]
    done = subprocess.run(
        [*command, "examples", wrong], cwd=ROOT, capture_output=True, text=True, check=False
    )
    places = [line.partition(": ")[0] for line in done.stdout.splitlines()]
    assert [Path(place).name for place in places] == ["wrong.py:2"], done.stdout + done.stderr

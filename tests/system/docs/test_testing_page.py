"""The tests that the guide "Test your code" shows for PostgreSQL, which skip without a server."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.docs.commands import HOWTO
from tests.support.docs.examples import program
from tests.support.projections.fixtures import Server, postgres

__all__ = ["postgres"]

pytestmark = pytest.mark.slow


def run_tests(code: str, server: Server, folder: Path) -> str:
    script = folder / "page.py"
    script.write_text(code, "utf-8")
    url, _, _ = server.url("public").partition("&options=")
    environment = {**os.environ, "TEST_POSTGRES_URL": url}
    command = [sys.executable, str(script)]
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, check=False
    ).stdout


def test_two_tests_pass_with_a_schema_each(postgres: Server, tmp_path: Path) -> None:
    output = run_tests(program(HOWTO / "testing.md"), postgres, tmp_path)
    assert "\n4 passed in " in output, output


def test_the_second_test_fails_in_a_shared_schema(postgres: Server, tmp_path: Path) -> None:
    code = program(HOWTO / "testing.md").replace("%3D{schema}", f"%3D{postgres.schema()}")
    output = run_tests(code, postgres, tmp_path)
    assert "\n1 failed, 3 passed in " in output, output
    assert "HistoryChanged" in output

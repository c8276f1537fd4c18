"""The examples of the documentation run unchanged when a server has their databases."""

import gc
import os
import subprocess
import sys
from pathlib import Path

import pytest

import pyesdb
from pyesdb.server import app
from tests.support.docs.examples import PROGRAMS, ROOT, WITHOUT_A_PAGE, program
from tests.support.server.fixtures import own_state

pytestmark = pytest.mark.slow

__all__ = ["own_state"]

OFTEN = ("decisions", "projections", "transfer", "typed-events")
"""What is built on the public names alone."""
RARELY = (
    "appending", "async", "backup-files", "consuming", "many-stores", "reading", "retention",
    "testing",
)  # fmt: skip


@pytest.mark.parametrize(
    "page", [*OFTEN, *(pytest.param(page, marks=pytest.mark.slow) for page in RARELY)]
)
def test_the_examples_of_a_page_run_through_a_server(page: str, tmp_path: Path) -> None:
    (tmp_path / "page.py").write_text(program(ROOT / "docs" / "howto" / f"{page}.md"), "utf-8")
    run_through_a_server(tmp_path / "page.py", tmp_path)


@pytest.mark.parametrize("name", WITHOUT_A_PAGE)
def test_claims_without_an_example_hold_through_a_server(name: str, tmp_path: Path) -> None:
    run_through_a_server(PROGRAMS / name, tmp_path)


def run_through_a_server(script: Path, folder: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tests.support.server.through_a_server", str(script)],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr


def test_an_application_keeps_its_database_open(tmp_path: Path) -> None:
    application = app(pyesdb.open(tmp_path / "data"))
    gc.collect()
    assert application.database is not None
    assert application.database.store().exists("s") is False
    application.close()
    application.database.close()

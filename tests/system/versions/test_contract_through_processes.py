"""The latest release's contract and client, with today's server of three processes."""

import io
import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.support.marks import long
from tests.support.programs import FEW_PLUGINS
from tests.support.versions.fixtures import LATEST, ROOT, TODAY, Sources

PARTS = "test_[a-c]*.py", "test_[d-o]*.py", "test_[p-z]*.py"

FILES = (
    "pyproject.toml",
    "tests/__init__.py",
    "tests/conftest.py",
    "tests/contract",
    "tests/support",
)

CONFTEST = """
import pyesdb

assert pyesdb.__file__.startswith({sources!r})
"""


@pytest.fixture(scope="module")
def released_contract(sources: Sources, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the release's contract and fixtures, which can start today's server."""
    sources(LATEST)  # skips the test in a copy without history
    folder = tmp_path_factory.mktemp("contract")
    archive = subprocess.check_output(["git", "archive", LATEST, *FILES], cwd=ROOT)
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        tar.extractall(folder)
    with (folder / "tests" / "contract" / "conftest.py").open("a", encoding="utf-8") as file:
        file.write(CONFTEST.format(sources=str(sources(LATEST))))
    return folder


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("modules", ["test_idempotence.py", *long(*PARTS)])
def test_the_contract_of_the_latest_release_passes_through_three_processes(
    sources: Sources, released_contract: Path, modules: str
) -> None:
    files = sorted((released_contract / "tests" / "contract").glob(modules))
    assert files
    target = "--target=processes", "--kind=default", f"--server={TODAY}", "--replay=0"
    selection = "-m", "not stress", "-k", "processes"
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", *target, *selection, *files],
        env={**os.environ, **FEW_PLUGINS, "PYTHONPATH": str(sources(LATEST))},
        cwd=released_contract, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr
    assert " passed" in done.stdout

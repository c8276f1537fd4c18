"""The latest release's contract and client, with today's server of three processes."""

from __future__ import annotations

import io
import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.support.programs import FEW_PLUGINS
from tests.support.unpacking import unpack
from tests.support.versions.fixtures import LATEST, ROOT, TODAY, Sources, rare, slow

PARTS = "test_[a-c]*.py", "test_[d-o]*.py", "test_[p-z]*.py"

FILES = (
    "pyproject.toml",
    "tests/__init__.py",
    "tests/conftest.py",
    "tests/contract",
    "tests/support",
)

NEED_THE_RELEASED_FORMAT = (
    "test_backup.py::test_a_killed_backup_leaves_no_valid_file",
    "test_backup.py::test_backups_work_from_several_threads_and_read_only_handles",
    "test_backup.py::test_the_error_names_a_damaged_store",
    "test_bad_calls.py::test_a_directory_of_a_newer_format_is_refused_and_left_alone",
    "test_erasing.py::test_an_erased_tenant_is_in_no_file",
    "test_restore.py::test_a_backup_taken_during_a_removal_restores_to_a_writable_store",
    "test_restore.py::test_a_restored_store_keeps_its_frozen_state_and_its_template",
)
"""These tests open or edit the server's files with the release, which refuses today's format."""

OPENS_THE_DIRECTORY = 'if (data_dir / "pyesdb.json").exists():'
"""Without this branch, the second writer in `test_handle.py` is a client of the server too."""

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
        unpack(tar, folder)
    with (folder / "tests" / "contract" / "conftest.py").open("a", encoding="utf-8") as file:
        file.write(CONFTEST.format(sources=str(sources(LATEST))))
    handle_tests = folder / "tests" / "contract" / "test_handle.py"
    text = handle_tests.read_text(encoding="utf-8")
    assert text.count(OPENS_THE_DIRECTORY) == 1
    handle_tests.write_text(text.replace(OPENS_THE_DIRECTORY, "if False:"), encoding="utf-8")
    return folder


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("modules", [slow("test_idempotence.py"), *map(rare, PARTS)])
def test_the_contract_of_the_latest_release_passes_through_three_processes(
    sources: Sources, released_contract: Path, modules: str
) -> None:
    files = sorted((released_contract / "tests" / "contract").glob(modules))
    assert files
    target = "--target=processes", "--kind=default", f"--server={TODAY}", "--replay=0"
    left_out = [f"--deselect=tests/contract/{name}" for name in NEED_THE_RELEASED_FORMAT]
    selection = "-m", "not stress", "-k", "processes", *left_out
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", *target, *selection, *files],
        env={**os.environ, **FEW_PLUGINS, "PYTHONPATH": str(sources(LATEST))},
        cwd=released_contract, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr
    assert " passed" in done.stdout

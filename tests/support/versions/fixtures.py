"""Processes of the latest release and of this tree.

The release comes from the history of the repository, else its tests are skipped. With
`--require history` that is a failure: so CI notices when they would not run.
"""

import ast
import io
import json
import os
import subprocess
import sys
import tarfile
import tomllib
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from tests.support.options import absent

ROOT = Path(__file__).parents[3]
TODAY = Path(pyesdb.__file__).parents[1]
"""The sources under test, which may be those of a mutant."""
LATEST = "cfd47bee1"
"""Version 0.7.0. It writes format 7, and refuses a directory that the current code has written."""
_UNPACKED = (
    "src", "docs", "examples", "README.md", "pyproject.toml", "tests/__init__.py", "tests/support",
)  # fmt: skip


class Raised(Exception):
    """What the other process raised: the name of its class, and its text."""


class Process:
    """One process of a version; a call runs Python there and returns the value."""

    def __init__(self, name: str, sources: Path) -> None:
        self.name = name
        self._child = subprocess.Popen(
            [sys.executable, "-W", "error", Path(__file__).with_name("child.py")],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=sources,
            env={**os.environ, "PYTHONPATH": str(sources)},
        )  # fmt: skip
        assert Path(self("pyesdb.__file__")).parents[1].samefile(sources)

    def __call__(self, code: str) -> Any:
        assert self._child.stdin is not None
        assert self._child.stdout is not None
        self._child.stdin.write(json.dumps(code) + "\n")
        self._child.stdin.flush()
        answer = json.loads(self._child.stdout.readline() or '{"error": "Ended", "said": ""}')
        if "error" in answer:
            raise Raised(f"{answer['error']}: {answer['said']} ({self.name}: {code})")
        return ast.literal_eval(answer["value"])

    @property
    def ended(self) -> bool:
        """Whether it was killed."""
        return self._child.poll() is not None

    def kill(self) -> None:
        """As kill -9 does."""
        self._child.kill()
        self._child.communicate()

    def end(self) -> None:
        """Let it finish."""
        try:
            self._child.communicate(timeout=30)
        except subprocess.TimeoutExpired:
            self.kill()


Sources = Callable[[str], Path]


def _declare_version(folder: Path) -> None:
    """Make a release report its own version, and not the version that is installed."""
    number = tomllib.loads((folder / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    info = folder / "src" / f"pyesdb-{number}.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: pyesdb\nVersion: {number}\n")


def unpack_latest(folder: Path) -> None:
    """Unpack the latest release. That needs git, and the history of the repository."""
    archive = subprocess.check_output(["git", "archive", LATEST, *_UNPACKED], cwd=ROOT)
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        tar.extractall(folder)
    _declare_version(folder)


@pytest.fixture(scope="session")
def sources(tmp_path_factory: pytest.TempPathFactory) -> Sources:
    """The folder with the package of `LATEST` or of "today". Its documentation is beside it."""

    @cache
    def of(version: str) -> Path:
        if version == "today":
            return TODAY
        assert version == LATEST, "golden files replace the other releases"
        folder = tmp_path_factory.mktemp(version)
        try:
            unpack_latest(folder)
        except FileNotFoundError, subprocess.CalledProcessError:
            absent("history", f"git cannot find commit {version} in this copy")
        return folder / "src"

    return of


Start = Callable[[str], Process]


@pytest.fixture(scope="session")
def start(sources: Sources) -> Iterator[Start]:
    """A process of `LATEST` or of "today": one of each, started again when it was killed."""
    running: dict[str, Process] = {}

    def started(version: str) -> Process:
        if version not in running or running[version].ended:
            running[version] = Process(version, sources(version))
        return running[version]

    yield started
    for process in running.values():
        process.end()

"""Killed at any step of the upgrade of a directory: the next open finishes it, nothing is lost."""

import json
import shutil
import tarfile
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.node.directory import FORMAT
from pyesdb.operations import verify_catalog
from tests.support.crash.killed_steps import dying
from tests.support.golden.look import HERE

pytestmark = pytest.mark.slow

HOOKS = ["catalog upgraded", "directory upgraded"]


@pytest.fixture(params=[1, *(pytest.param(n, marks=pytest.mark.long) for n in (2, 3)), 4])
def written(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """A directory of each release."""
    with tarfile.open(HERE / f"format-{request.param}.tar.xz") as tar:
        tar.extractall(tmp_path)
    return tmp_path / "data"


def prepare(written: Path, directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    shutil.copytree(written, directory)


def check(directory: Path) -> None:
    """It opens read-only as it is, then for writing, and everything in it is whole."""
    with pyesdb.open(directory, read_only=True) as db:
        assert db.store().version("order-1") == 3
    with pyesdb.open(directory) as db:
        assert verify_catalog(db).problems == ()
        for name in ("default", "created"):
            store = db.store(name)
            assert store.append("order-1", NewEvent("More"), expected=3).position == 21
            assert store.verify().problems == ()
    assert json.loads((directory / "pyesdb.json").read_text())["format"] == FORMAT


def test_an_upgrade_survives_a_kill_between_two_steps(written: Path, data_dir: Path) -> None:
    data_dir = data_dir.with_name("again")
    prepare(written, data_dir)
    with dying(data_dir, "open", HOOKS) as following:
        for _ in HOOKS:
            prepare(written, data_dir)
            assert following() == "died"
            check(data_dir)


def test_an_upgrade_survives_a_kill_at_any_step(written: Path, data_dir: Path) -> None:
    data_dir = data_dir.with_name("again")
    prepare(written, data_dir)
    died = 0
    with dying(data_dir, "open", [f"step:{n}" for n in range(11, 20_000, 173)]) as following:
        while following() == "died":
            died += 1
            check(data_dir)
            prepare(written, data_dir)
    assert died >= 4

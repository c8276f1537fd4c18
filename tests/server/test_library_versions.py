"""The WebSockets use internals of two libraries, so only tested releases may be installed."""

import tomllib
from importlib.metadata import version
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("library", ["uvicorn", "websockets"])
def test_no_extra_allows_a_library_version_newer_than_the_tested_one(library: str) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    lines = (ROOT / "requirements" / "test.txt").read_text("utf-8").splitlines()
    (locked,) = [line.split()[0] for line in lines if line.startswith(f"{library}==")]
    tested = Version(locked.partition("==")[2])
    wanted = [
        Requirement(each) for extra in project["optional-dependencies"].values() for each in extra
    ]
    allowed = [each.specifier for each in wanted if each.name == library]
    assert allowed
    for specifier in allowed:
        assert tested in specifier
        assert version(library) in specifier
        assert f"{tested.major}.{tested.minor + 1}" not in specifier

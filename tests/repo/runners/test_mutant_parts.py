"""The parts into which `make release-check` divides the mutants."""

import shutil
from argparse import Namespace
from itertools import chain
from pathlib import Path

import pytest

from tests.mutants import run
from tests.mutants.mutant import HERE


def list_parts() -> list[set[str]]:
    options = {"encryption": False, "names": [], "since": None, "latest": None}
    return [
        {mutant.name for mutant in run.select(Namespace(part=part, **options))}
        for part in range(1, run.PARTS + 1)
    ]


def test_each_mutant_is_in_one_part_and_stays_there_when_another_is_added(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run, "HERE", tmp_path)
    names = [f"old-{number:02}" for number in range(30)]
    for name in names:
        shutil.copy(HERE / "seal-ignored.toml", tmp_path / f"{name}.toml")
    before = list_parts()
    assert sorted(chain(*before)) == names
    shutil.copy(HERE / "seal-ignored.toml", tmp_path / "new.toml")
    assert [part - {"new"} for part in list_parts()] == before

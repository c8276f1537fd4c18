"""The parts into which `--part` divides the mutants."""

from argparse import Namespace
from itertools import chain
from pathlib import Path

import pytest

from tests.mutants import run

TABLE = """
[{0}]
why = ""
catches = ["test"]
change = []
"""


def list_parts() -> list[set[str]]:
    options = {"encryption": False, "names": [], "since": None}
    return [
        {mutant.name for mutant in run.select(Namespace(part=part, **options))}
        for part in range(1, run.PARTS + 1)
    ]


def test_each_mutant_is_in_one_part_and_stays_there_when_another_is_added(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run, "FOLDER", tmp_path)
    names = [f"old-{number:02}" for number in range(30)]
    (tmp_path / "old.toml").write_text("".join(map(TABLE.format, names)))
    before = list_parts()
    assert sorted(chain(*before)) == names
    (tmp_path / "new.toml").write_text(TABLE.format("new"))
    assert [part - {"new"} for part in list_parts()] == before


def test_two_files_may_not_have_a_mutant_of_one_name(tmp_path: Path) -> None:
    for package in "ab":
        (tmp_path / f"{package}.toml").write_text(TABLE.format("twice"))
    with pytest.raises(run.MutantError, match="another file has the mutant twice"):
        run.load(tmp_path)

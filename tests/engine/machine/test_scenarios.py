"""Scenarios as text; `python -m tests.support.machine.scenario --rewrite` records the outcomes."""

from pathlib import Path

import pytest

from tests.support.machine.scenario import FOLDER, played


@pytest.mark.parametrize("file", sorted(FOLDER.glob("*.txt")), ids=lambda file: file.stem)
def test_each_scenario_has_its_written_outcome(file: Path, tmp_path: Path) -> None:
    wanted = file.read_text("utf-8")
    assert played(wanted, tmp_path / "store.db") == wanted


@pytest.mark.parametrize("file", sorted(FOLDER.glob("*.txt")), ids=lambda file: file.stem)
def test_outcomes_are_the_same_with_caches_cleared_before_each_line(
    file: Path, tmp_path: Path
) -> None:
    wanted = file.read_text("utf-8")
    lines = [line for line in wanted.splitlines() if not line.startswith("    ")]
    commands = [line for line in lines if line.strip() and not line.startswith("#")]
    reopened = "".join(f"reopen\n{line}\n" for line in commands)
    found = played(reopened, tmp_path / "store.db")
    without = [line for line in found.splitlines() if line != "reopen"]
    plain = [line for line in wanted.splitlines() if line.strip() and not line.startswith("#")]
    assert without == [line for line in plain if line != "reopen"]

"""The power goes while threads write: nothing that was acknowledged is lost (power/DESIGN.md)."""

import json
import random
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.crash.power import lab
from tests.support.options import chosen

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="looks at /proc and record locks"),
]
MIDST = ("log write", "log sync", "checkpoint", "lifecycle")
"""Kinds of operations of which the long run must have been cut in several."""
REPORT = lab.ROOT / "build" / "crash" / "power.json"
SEED = chosen.seed


def nothing_lost(report: lab.Report) -> None:
    again = ".venv/bin/pytest --seed={} -m stress tests/system/crash/test_power.py"
    assert report.problems == [], f"seed {report.seed}; the long run: {again.format(report.seed)}"


TURNS = [
    ("x0", "live"),
    ("x0", "live"),
    ("x0", "frozen"),
    ("x0", "live"),
    ("x0", "backup"),
    ("x1", "live", "copy"),
    ("x0", "trash"),
    ("x0", "live"),
    ("x1", "absent"),
    ("x2", "live", "restore"),
    ("x2", "trash"),
    ("x2", "absent"),
]
"""Stores, and what becomes of them: made, written to, backed up, removed, recovered, erased."""


def test_a_power_cut_loses_no_acknowledged_event(tmp_path: Path) -> None:
    report = lab.run(tmp_path, "short", cuts=4, images=1, kinds=MIDST, longest=150)
    nothing_lost(report)
    assert report.acknowledged > 0
    assert len(report.cuts) >= 3


def test_a_power_cut_after_each_lifecycle_step_loses_nothing(tmp_path: Path) -> None:
    report = lab.run_turns(tmp_path, TURNS)
    nothing_lost(report)
    assert report.images == len(TURNS)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_several_power_cuts_in_several_runs_lose_nothing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    report = lab.run(tmp_path, "medium", cuts=20)
    nothing_lost(report)
    assert "another SQLite program" not in caplog.text  # torn pages are no work of one
    assert report.acknowledged > 500
    assert len(report.cuts) >= 3
    assert report.looks["answered"] >= 5, report.line()


@pytest.mark.parametrize("lies", ["files", "names"])
def test_the_check_detects_the_losses_of_a_disk_that_fakes_syncs(tmp_path: Path, lies: str) -> None:
    """The negative control: a disk that says "synced" and is not."""
    report = lab.run(tmp_path, "lies", cuts=1, images=1, kinds=["log sync"], lies=lies)
    assert any("LOST" in problem or "cannot be used" in problem for problem in report.problems)


@pytest.mark.stress
def test_two_hundred_power_cuts_lose_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    seed = SEED or str(random.SystemRandom().randrange(10**9))
    report = lab.run(tmp_path, seed, cuts=200)
    with capsys.disabled():
        print(f"\n{report.line()}")
    REPORT.parent.mkdir(parents=True, exist_ok=True)
    for recording in tmp_path.rglob(lab.RECORDING):
        shutil.copy(recording, REPORT.parent)
    REPORT.write_text(json.dumps(report.as_dict(), indent=2) + "\n")
    nothing_lost(report)
    assert report.acknowledged >= 2000
    assert report.looks["answered"] >= 50, report.line()
    assert {kind: report.cuts[kind] for kind in MIDST if report.cuts[kind] < 5} == {}

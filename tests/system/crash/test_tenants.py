"""Kills and power cuts while the stores of two processes open, shrink and are evicted.

Nothing acknowledged is lost, and all stores verify (`support/crash/power/check.py`).
"""

import json
import random
import shutil
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

import pyesdb
from tests.support.crash.power import lab
from tests.support.crash.power.expected import Content
from tests.support.crash.power.phases import PHASES
from tests.support.crash.power.tenants import RECOVERY, STORES
from tests.support.options import chosen
from tests.support.stress.tools import stress_seconds

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
REPORT = lab.ROOT / "build/crash/tenants.json"
LIVES = [
    {"eviction": 40, RECOVERY: 60, "opening": 12},
    {"shrinking": 40, "lent read": 20},
    {"small checkpoint": 100, "promotion": 20},
]
"""The phases that successive faults of one database hit, and the number of steps to choose from."""


def new_life(folder: Path, seed: str) -> lab.Life:
    life = lab.Life(folder, seed)
    with pyesdb.open(life.base / "data") as db:
        for name in STORES[1:]:
            db.create_store(name)
            life.expected.contents[name], life.expected.lives[name] = Content(), "live"
    return life


def fail_in_each_phase(folder: Path, fault: str, report: lab.Report) -> Counter[str]:
    """Returns the number of kills or cuts in each phase."""
    seed = f"{report.seed}.{report.images}"
    chance, with_shared_stores = random.Random(seed), 0
    faults: Counter[str] = Counter()
    with lab.server() as server:
        for number, phases in enumerate(LIVES):
            life = new_life(folder / "life", f"{seed}.{number}")
            for phase, steps in phases.items():
                job = {"fault": fault, "kind": phase, "number": chance.randint(1, steps)}
                life.cut(server, report, 2 if fault == "cut" else 0, work="tenants", **job)
                assert report.problems == [], f"--seed={report.seed}: {job}"
                lines = map(json.loads, (life.folder / "journal").read_text().splitlines())
                notes = [line for line in lines if "fault in" in line]
                assert len(notes) == (1 if fault == "cut" else 2)
                for note in notes if phase != RECOVERY else []:
                    assert note["fault in"] == phase
                    assert all(note["completed"].get(name) for name in PHASES), note
                faults[phase] += len(notes)
                with_shared_stores += bool(notes[0]["shared"])
            shutil.rmtree(life.folder)
    assert with_shared_stores >= 3  # at some moments, the processes have different stores open
    return faults


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("fault", [pytest.param("kill", marks=pytest.mark.long), "cut"])
def test_no_acknowledged_event_is_lost_by_a_fault_in_any_phase(tmp_path: Path, fault: str) -> None:
    report = lab.Report(chosen.seed or "short")
    assert set(fail_in_each_phase(tmp_path, fault, report)) == {*PHASES, RECOVERY}
    assert report.acknowledged > 300


@pytest.mark.stress
def test_no_event_is_lost_in_a_long_run_of_random_faults(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    report = lab.Report(chosen.seed or str(random.SystemRandom().randrange(10**9)))
    faults: dict[str, Counter[str]] = {"kill": Counter(), "cut": Counter()}
    end = time.monotonic() + stress_seconds(0.5)
    while not report.images or time.monotonic() < end:
        for fault, counts in faults.items():
            counts.update(fail_in_each_phase(tmp_path, fault, report))
    result = {"seed": report.seed, "acknowledged": report.acknowledged, "images": report.images}
    REPORT.parent.mkdir(parents=True, exist_ok=True)
    REPORT.write_text(json.dumps(result | faults) + "\n")
    with capsys.disabled():
        print(f"\n{REPORT.read_text()}")

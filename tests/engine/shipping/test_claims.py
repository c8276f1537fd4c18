"""Every claim about the backup holds through copies, erasures, restores and second disasters."""

import time
from pathlib import Path
from random import randrange

import pytest

from pyesdb.platform.files import remove_tree
from tests.support.backup_world import run_world
from tests.support.clock import Clock
from tests.support.options import chosen


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "run", [0, *(pytest.param(run, marks=pytest.mark.long) for run in range(1, 30))]
)
def test_backup_guarantees_hold_in_a_simulated_run(tmp_path: Path, clock: Clock, run: int) -> None:
    run_world(tmp_path, clock, run)


@pytest.mark.stress
@pytest.mark.timeout(0)
def test_backup_guarantees_hold_for_random_seeds(tmp_path: Path, clock: Clock) -> None:
    """It takes a third of --minutes. Each line of the output begins with the value for --seed."""
    seed, end = int(chosen.seed or randrange(10**9)), time.monotonic() + 20 * chosen.minutes
    while time.monotonic() < end:
        run_world(tmp_path / str(seed), clock, seed)
        remove_tree(tmp_path / str(seed))
        seed += 1

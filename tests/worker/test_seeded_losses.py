"""A read model is right, or `behind` says that it is not; see `seeded.losses.scenario`.

A failure names its seed, and --seed=... repeats it. With -s, each round prints its choices.
"""

import os
from pathlib import Path

import pytest

from tests.support.marks import long
from tests.support.options import chosen
from tests.support.projections.fixtures import require_postgres
from tests.support.stress.tools import stress_seconds
from tests.support.worker.seeded.losses.scenario import LossScenario, plan_faults

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900 + stress_seconds())]

PLAN_S = 90
"""About how long the rounds take that have each fault once."""


def run(folder: Path, seed: str, repeats: int = 1) -> None:
    require_postgres()
    scenario = LossScenario(folder, seed)
    with scenario.running():
        for fault in plan_faults(seed, repeats):
            scenario.run_round(fault)


@pytest.mark.parametrize("seed", ["1", *long(*"234")])
def test_read_models_are_right_or_named_after_seeded_losses(tmp_path: Path, seed: str) -> None:
    run(tmp_path, chosen.seed or seed)


@pytest.mark.stress
def test_read_models_are_right_or_named_after_the_losses_of_a_random_seed(tmp_path: Path) -> None:
    repeats = max(1, round(stress_seconds(0.25) / PLAN_S))
    run(tmp_path, chosen.seed or os.urandom(4).hex(), repeats)

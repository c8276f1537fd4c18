"""No restore brings an erased value back; see `seeded.erasures.scenario`.

A failure names its seed, and --seed=... repeats it. With -s, each step prints its choices.
"""

import os
from collections.abc import Callable, Sequence
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from pyesdb.engine.store.offline import draft_erasure
from pyesdb.model.continuous_backup import ErasureCounts
from tests.support.options import chosen
from tests.support.s3 import s3, s3_port  # noqa: F401
from tests.support.stress.tools import stress_seconds
from tests.support.worker.seeded.erasures.scenario import ErasureScenario, plan_steps
from tests.support.worker.seeded.erasures.sites import ClusterSite, DirectorySite, ServerSite

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900 + stress_seconds())]

SITES = {"directory": DirectorySite, "server": ServerSite, "cluster": ClusterSite}
PLAN_S = 30
"""About how long the steps take that have each kind once."""

Run = Callable[..., None]


@pytest.fixture
def run(tmp_path: Path, request: pytest.FixtureRequest) -> Run:
    def run_steps(
        seed: str, steps: Sequence[str], place: str, cipher: str = "plain", bucket: str = "folder"
    ) -> None:
        if place == "cluster":
            request.getfixturevalue("program")
        if bucket == "minio":
            url = request.getfixturevalue("s3").url()
        else:
            (tmp_path / "bucket").mkdir()
            url = (tmp_path / "bucket").as_uri()
        site = SITES[place](tmp_path, url, is_encrypted=cipher == "encrypted")
        with site.stack:
            site.start()
            ErasureScenario(site, seed).run(steps)

    return run_steps


def list_variants() -> list[Any]:
    """Each combination has its own seed. Only the first is not `long`."""
    variants = []
    combinations = product(SITES, ("plain", "encrypted"), ("folder", "minio"))
    for seed, combination in enumerate(combinations, 1):
        marks = [pytest.mark.long] if variants else []
        if "encrypted" in combination:
            marks.append(pytest.mark.encryption)
        variants.append(pytest.param(str(seed), combination, marks=marks, id="-".join(combination)))
    return variants


@pytest.mark.parametrize(("seed", "combination"), list_variants())
def test_erasures_last_through_seeded_steps(
    run: Run, seed: str, combination: tuple[str, str, str]
) -> None:
    seed = chosen.seed or seed
    run(seed, plan_steps(seed), *combination)


@pytest.mark.long
@pytest.mark.parametrize("erasure", ["erase_person", "redact", "tombstone"])
def test_the_scenario_fails_if_restores_repeat_no_erasure(
    run: Run, monkeypatch: pytest.MonkeyPatch, erasure: str
) -> None:
    monkeypatch.setattr(draft_erasure, "repeat", lambda *_, **__: ErasureCounts())
    with pytest.raises(AssertionError, match=r"finish, .*the reads of t-. differ"):
        run("1", [erasure, "finish"], "directory")


@pytest.mark.stress
@pytest.mark.parametrize("place", SITES)
def test_erasures_last_through_the_steps_of_a_random_seed(run: Run, place: str) -> None:
    seed = chosen.seed or os.urandom(4).hex()
    run(seed, plan_steps(seed, max(1, round(stress_seconds(0.25) / PLAN_S))), place)

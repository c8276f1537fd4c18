"""PostgreSQL and Redis follow their events and their code; see `seeded.releases.scenario`.

A failure names its seed, and --seed=... repeats it. With -s, each round prints its choices.
"""

import os
from pathlib import Path

import pytest

from tests.support.cluster.serving import Cluster
from tests.support.marks import long
from tests.support.options import chosen
from tests.support.stress.tools import stress_seconds
from tests.support.worker.seeded.releases.scenario import KILLS, ReleaseScenario, plan_rounds
from tests.support.worker.seeded.sites import ClusterSite, ServerSite, Site

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800 + stress_seconds())]

PLAN_S = 45
"""About how long the rounds take that have each change once."""


def run(folder: Path, site: Site, seed: str, repeats: int = 1) -> None:
    seed = chosen.seed or seed
    scenario = ReleaseScenario(folder, site, seed)
    with scenario.running():
        for round_ in plan_rounds(seed, repeats):
            scenario.run_round(round_)


def test_read_models_follow_each_change_on_a_server(
    tmp_path: Path, server_site: ServerSite
) -> None:
    server_site.start()
    run(tmp_path, server_site, "1")


@pytest.mark.parametrize("seed", long(*"23"))
def test_read_models_follow_each_change_with_each_kill(
    tmp_path: Path, server_site: ServerSite, seed: str
) -> None:
    server_site.start()
    run(tmp_path, server_site, seed, len(KILLS))


@pytest.mark.parametrize("seed", long(*"45"))
def test_read_models_follow_each_change_on_a_cluster(
    tmp_path: Path, cluster: Cluster, seed: str
) -> None:
    run(tmp_path, ClusterSite(cluster, cluster.start()), seed, 2)


@pytest.mark.stress
def test_read_models_follow_the_changes_of_a_random_seed(
    tmp_path: Path, server_site: ServerSite
) -> None:
    server_site.start()
    run(tmp_path, server_site, os.urandom(4).hex(), max(1, round(stress_seconds(0.25) / PLAN_S)))

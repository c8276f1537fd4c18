"""Two workers keep their promises while everything around them fails; see `seeded.scenario`.

A failure names its seed, and --seed=... repeats it. With -s, each round prints its figures.
"""

import os
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.support.cluster.serving import Cluster
from tests.support.marks import long
from tests.support.options import chosen
from tests.support.stress.tools import stress_seconds
from tests.support.versions.fixtures import LATEST, TODAY, Sources
from tests.support.worker.seeded import rules
from tests.support.worker.seeded.scenario import Scenario, plan_rounds
from tests.support.worker.seeded.sites import ClusterSite, ServerSite, Site

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900 + stress_seconds())]

PLAN_S = 90
"""About how long the rounds take that have each fault once."""
FED_SHARE_MIN = 0.1
"""Of all events of a run. Polls claim the retries, the backlogs and whatever follows a fault."""


def run(
    folder: Path,
    site: Site,
    seed: str,
    rounds: Sequence[Sequence[str]],
    versions: Sequence[Path] = (TODAY, TODAY),
) -> None:
    scenario = Scenario(folder, site, seed, versions)
    with scenario.running():
        for faults in rounds:
            scenario.run_round(faults)
        scenario.check_that_the_feed_claims()
    assert rules.fed_share(scenario.journal.read()) >= FED_SHARE_MIN


@pytest.mark.parametrize("seed", ["1", *long(*"234")])
def test_workers_survive_seeded_faults_on_a_server(
    tmp_path: Path, server_site: ServerSite, seed: str
) -> None:
    seed = chosen.seed or seed
    server_site.start()
    run(tmp_path, server_site, seed, plan_rounds(seed))


@pytest.mark.parametrize("seed", long(*"567"))
def test_workers_survive_seeded_faults_beside_the_latest_release(
    tmp_path: Path, server_site: ServerSite, sources: Sources, seed: str
) -> None:
    seed = chosen.seed or seed
    server_site.start()
    run(tmp_path, server_site, seed, plan_rounds(seed), (sources(LATEST), TODAY))


@pytest.mark.long
def test_workers_survive_one_round_of_faults_on_a_cluster(tmp_path: Path, cluster: Cluster) -> None:
    rounds = [["lose_answers", "kill_server"]]
    run(tmp_path, ClusterSite(cluster, cluster.start()), chosen.seed or "0", rounds)


@pytest.mark.parametrize("seed", long(*"89"))
def test_workers_survive_seeded_faults_on_a_cluster(
    tmp_path: Path, cluster: Cluster, seed: str
) -> None:
    seed = chosen.seed or seed
    run(tmp_path, ClusterSite(cluster, cluster.start()), seed, plan_rounds(seed))


@pytest.mark.stress
@pytest.mark.parametrize("target", ["server", "cluster"])
def test_workers_survive_the_faults_of_a_random_seed(
    tmp_path: Path, request: pytest.FixtureRequest, target: str
) -> None:
    seed = chosen.seed or os.urandom(4).hex()
    if target == "server":
        site = request.getfixturevalue("server_site")
        site.start()
    else:
        cluster = request.getfixturevalue("cluster")
        site = ClusterSite(cluster, cluster.start())
    run(tmp_path, site, seed, plan_rounds(seed, max(1, round(stress_seconds(0.25) / PLAN_S))))

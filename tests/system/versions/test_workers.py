"""Workers and servers of the latest release work with the current ones.

`tests/worker/test_seeded.py` runs a released worker beside one of today under all faults.
"""

import signal
from pathlib import Path

import pytest

from pyesdb.operations.cluster import upgrade
from tests.support.cli.fixtures import run_here
from tests.support.cluster.fixtures import cluster, program  # noqa: F401  (fixtures)
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.versions.fixtures import LATEST, TODAY, Sources
from tests.support.waiting import equals
from tests.support.worker.processes import wait_for
from tests.support.worker.seeded.scenario import Scenario
from tests.support.worker.seeded.sites import ClusterSite, ServerSite, server_site  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_a_released_worker_works_alone_and_beside_a_current_one(
    tmp_path: Path,
    server_site: ServerSite,  # noqa: F811
    sources: Sources,
) -> None:
    server_site.start()
    scenario = Scenario(tmp_path, server_site, "released", (sources(LATEST), TODAY))
    with scenario.running():
        released, today = scenario.workers
        scenario.check_that_the_feed_claims()
        scenario.run_round(["lose_answers"])
        today.stop()
        scenario.workers.remove(today)
        records = scenario.run_round([])
    assert {record.process for record in records if record.kind == "done"} == {released.name}


def test_a_running_worker_uses_the_feed_after_its_server_is_upgraded(
    tmp_path: Path,
    server_site: ServerSite,  # noqa: F811
    sources: Sources,
) -> None:
    server = server_site.server
    server.sources = sources(LATEST)
    server_site.start()
    scenario = Scenario(tmp_path, server_site, "upgrade")
    with scenario.running():
        scenario.run_round(["lose_answers"])
        scenario.check_that_the_feed_claims()
        server.stop()
        server.sources = TODAY
        server.start()
        scenario.check_that_the_feed_claims()


@pytest.mark.long
def test_workers_run_while_a_released_cluster_is_upgraded(
    tmp_path: Path,
    cluster: Cluster,  # noqa: F811
    sources: Sources,
) -> None:
    wrapper = ["env", f"PYTHONPATH={sources(LATEST)}"]
    nodes = {name: cluster.begin(name, wrapper=wrapper) for name in "abc"}
    for node in nodes.values():
        node.wait_until_ready()
    wait_until_healthy(cluster.url("a"))
    site = ClusterSite(cluster, nodes)

    def upgrade_node(index: int) -> None:
        nodes["abc"[index]].stop(signal.SIGTERM)
        site.restart(index)

    def verify() -> None:
        command = "cluster", "verify", "--url", cluster.url("a")
        wait_for(lambda: equals(run_here(*command).code, 0), lambda: run_here(*command).out)

    scenario = Scenario(tmp_path, site, "rolling")
    with scenario.running():
        for indexes in (0, 1), (2,):
            for index in indexes:
                upgrade_node(index)
            scenario.run_round(["cut_connections"])
            verify()
        upgrade(scenario.db)
        scenario.check_that_the_feed_claims()
        verify()

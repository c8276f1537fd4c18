from tests.support.cluster.fixtures import cluster, program
from tests.support.versions.fixtures import sources
from tests.support.worker.seeded.sites import server_site

__all__ = ["cluster", "program", "server_site", "sources"]

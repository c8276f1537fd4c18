"""A server that answers `cluster status` for nodes of this process."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from pyesdb.cluster.admin import status
from pyesdb.cluster.members import Member, cluster_of
from tests.support.cluster.nodes import NAMES, Nodes
from tests.support.cluster.served import reconfigure
from tests.support.contract.remote import Serving

MEMBERS = [Member(name, "127.0.0.1", 1 + n, 10 + n) for n, name in enumerate(NAMES)]


def of(nodes: Nodes, name: str = "a") -> status.ClusterAdmin:
    """The cluster as one of the nodes sees it."""
    cluster = cluster_of("shop", name, MEMBERS, "a secret of tests")
    peers: Any = nodes
    at = NAMES.index(name)
    return status.ClusterAdmin(cluster, nodes.replications[at], peers, nodes.databases[at])


@contextmanager
def served(nodes: Nodes) -> Iterator[str]:
    """The address of node a."""
    with ExitStack() as stack:
        server = Serving(nodes.databases[0])
        stack.callback(server.server.close)
        reconfigure(server.application, overview=of(nodes))
        yield server.url

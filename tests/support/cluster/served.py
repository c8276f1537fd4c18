"""Servers for nodes of this process, which forward calls to each other."""

from contextlib import ExitStack
from functools import partial
from typing import Any

from pyesdb import StoreFailed
from pyesdb.client.address import Address
from pyesdb.cluster.admin.status import ClusterAdmin
from pyesdb.cluster.members import Member, cluster_of
from pyesdb.embedded.database import node_of
from pyesdb.model.access import Secret
from pyesdb.server.calls.shared import ServiceOptions
from tests.support.cluster.nodes import Nodes
from tests.support.server import tools
from tests.support.server.proxy import Proxy

SECRET, PEER = "the secret of the cluster", "the token of the nodes"


def overview(nodes: Nodes, number: int = 0) -> ClusterAdmin:
    """The cluster as one of the nodes sees it."""
    members = [Member(name, "127.0.0.1", 1 + n, 10 + n) for n, name in enumerate(nodes.names)]
    cluster = cluster_of("shop", nodes.names[number], members, "a secret of tests")
    peers: Any = nodes
    return ClusterAdmin(cluster, nodes.replications[number], peers, nodes.databases[number])


def reconfigure(application: Any, **options: Any) -> None:
    """Change what a running server knows of its cluster."""
    shared = application.service.shared
    shared.options = shared.options._replace(**options)


def name_homes(nodes: Nodes, servers: list[Any]) -> None:
    """Let servers tell their clients where each store is, as `Peers.list_addresses` does."""
    ports = {name: server.port for name, server in zip(nodes.names, servers, strict=True)}

    def places(placement: Any, incarnation: int) -> list[tuple[str, int]]:
        return [("127.0.0.1", ports[name]) for name in placement.hosts(incarnation) if incarnation]

    for server, replication in zip(servers, nodes.replications, strict=True):
        reconfigure(server.app, places=partial(places, replication.placement))


class Served:
    """The servers of all nodes. Between them are proxies, one for each."""

    def __init__(self, nodes: Nodes, stack: ExitStack) -> None:
        self.nodes = nodes
        self.servers = [
            stack.enter_context(tools.serving(database, options=self._options(number)))
            for number, database in enumerate(nodes.databases)
        ]
        self.ways = [Proxy(server.port) for server in self.servers]
        for way in self.ways:
            stack.callback(way.close)
        name_homes(nodes, self.servers)

    def _options(self, number: int) -> ServiceOptions:
        return ServiceOptions(
            {"peer": PEER, "cluster": SECRET},
            overview=overview(self.nodes, number),
            nodes=_Others(self, number),
        )

    def divide_feeds(self, names: str = "") -> None:
        """Let these nodes, or all, divide the feeds of new workers, as real nodes do."""
        for name in names or self.nodes.names:
            number = self.nodes.names.index(name)
            others = [other for other in self.nodes.names if other != name]
            feeders = {name: None, **dict(zip(others, _Others(self, number)(None), strict=True))}
            reconfigure(self.servers[number].app, feeders=feeders.copy)

    def url(self, node: int, token: str = SECRET) -> str:
        return self.servers[node].url(token.replace(" ", "%20"))

    def halt(self, node: int, store_id: str = "shop") -> None:
        """Let a copy apply nothing more, as after an entry that it cannot apply."""
        runtime: Any = node_of(self.nodes.databases[node]).runtime(store_id)
        runtime.queue.follower._stop(StoreFailed("entry 7 cannot be applied"))
        runtime.queue._send()

    def calls(self, operation: str) -> list[int]:
        """How many of them each node has answered."""
        found = [server.app.service.shared.meter.calls.get(operation) for server in self.servers]
        return [0 if calls is None else calls.count for calls in found]


class _Others:
    """The other nodes of one, as `Peers.addresses` lists them."""

    def __init__(self, served: Served, own: int) -> None:
        self._served = served
        self._own = own

    def __call__(self, incarnation: int | None) -> list[Address]:
        names = self._served.nodes.names
        placement = self._served.nodes.replications[self._own].placement
        hosts = () if incarnation is None else placement.hosts(incarnation)
        first = [names.index(name) for name in hosts]
        order = [*first, *[number for number in range(len(names)) if number not in first]]
        return [
            Address(
                (("127.0.0.1", self._served.ways[number].port),),
                Secret(PEER),
                None,
                tls=False,
                tls_ca=None,
            )
            for number in order
            if number != self._own
        ]

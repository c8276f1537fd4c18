"""The routes that describe and operate a cluster."""

from typing import Annotated

from msgspec import Meta

from pyesdb.model import administration as a
from pyesdb.model.errors import ConflictError, NotFound
from pyesdb.model.names import SYSTEM
from pyesdb.model.results import ClusterState, ClusterUpgrade
from pyesdb.server.http.fields import Parameters, doc
from pyesdb.server.http.request import Request
from pyesdb.server.http.routing import Routes

routes = Routes("Cluster")


def _require_cluster(request: Request) -> None:
    request.handle.require(SYSTEM, "admin")
    if not request.handle.is_cluster:
        raise NotFound("This server is not a node of a cluster.")


class ClusterQuery(Parameters):
    """The query for the state of a cluster."""

    stores: Annotated[
        str, Meta(max_length=63), doc("A pattern for the stores to describe. Empty: none.")
    ] = "*"


@routes.add("GET", "/cluster", right="admin", errors=[NotFound])
async def get_cluster(request: Request, query: ClusterQuery) -> ClusterState:
    """Return the state of the nodes, and of their copies of the stores."""
    _require_cluster(request)
    return await request.handle.administer(a.DescribeCluster(query.stores))


class DrainQuery(Parameters, kw_only=True):
    """The query that drains a node."""

    node: Annotated[str, Meta(min_length=1, max_length=255), doc("The name of the node.")]
    drained: Annotated[bool, doc("False lets the node keep stores again.")] = True


@routes.add("POST", "/cluster/drain", right="admin", errors=[NotFound])
async def drain_node(request: Request, query: DrainQuery) -> ClusterState:
    """Begin to move the stores of a node to the other nodes.

    The answer describes only the nodes. The node can be removed once its `left` is 0.
    """
    _require_cluster(request)
    await request.administer(a.DrainNode(query.node, query.drained))
    return await request.handle.administer(a.DescribeCluster(""))


@routes.add("POST", "/cluster/upgrade", right="admin", errors=[NotFound, ConflictError])
async def upgrade_cluster(request: Request) -> ClusterUpgrade:
    """Raise the cluster to the newest machine version, if all of its nodes support it."""
    _require_cluster(request)
    return await request.run_once("upgrade", lambda: request.handle.administer(a.UpgradeCluster()))

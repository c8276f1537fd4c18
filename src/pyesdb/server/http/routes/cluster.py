"""The routes that describe and operate a cluster."""

from typing import Annotated

from msgspec import Meta, Struct

from pyesdb.model.calls import administration as a
from pyesdb.model.errors import ConflictError, NotFound
from pyesdb.model.members import ListedNode, MemberList
from pyesdb.model.names import SYSTEM
from pyesdb.model.results import ClusterState, ClusterUpgrade
from pyesdb.model.views import view_of
from pyesdb.server.http.events import Answer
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
    """Return the state of the nodes, and of their replicas of the stores."""
    _require_cluster(request)
    return await request.handle.administer(a.DescribeCluster(query.stores))


class DrainQuery(Parameters, kw_only=True):
    """The query that drains a node."""

    node: Annotated[str, Meta(min_length=1, max_length=255), doc("The name of the node.")]
    drained: Annotated[
        bool, doc("False lets the node keep stores again, and cancels its removal.")
    ] = True


@routes.add("POST", "/cluster/drain", right="admin", errors=[NotFound])
async def drain_node(request: Request, query: DrainQuery) -> ClusterState:
    """Begin to move the stores of a node to the other nodes.

    The answer describes only the nodes. The node is empty once its `left` is 0.
    """
    _require_cluster(request)
    await request.administer(a.DrainNode(query.node, query.drained))
    return await request.handle.administer(a.DescribeCluster(""))


@view_of(ListedNode, omit=["added", "moved"])
class ClusterMember(Answer):
    """A node in the list of members."""


class ClusterMembers(Struct):
    """The members of a cluster, and the nodes that are joining."""

    cluster: str
    nodes: list[ClusterMember]


def _to_members(members: MemberList) -> ClusterMembers:
    return ClusterMembers(members.cluster, [*map(ClusterMember.of, members.nodes)])


@routes.add("GET", "/cluster/members", right="admin", errors=[NotFound])
async def get_members(request: Request) -> ClusterMembers:
    """Return the list of members. Unlike the state of the cluster, it needs no other node."""
    _require_cluster(request)
    return _to_members(await request.handle.administer(a.DescribeMembers()))


class AddQuery(Parameters):
    """The query that adds nodes."""

    nodes: Annotated[
        str, Meta(min_length=1, max_length=4096), doc("The new nodes: d=HOST,e=HOST:PORT:LOGPORT.")
    ]


@routes.add("POST", "/cluster/add", right="admin", errors=[NotFound, ConflictError])
async def add_nodes(request: Request, query: AddQuery) -> ClusterMembers:
    """Record nodes as joining. Each becomes a member when it runs.

    Start each with the cluster's secret, a certificate, and all nodes of the answer in `--nodes`.
    """
    _require_cluster(request)
    return await _change_members(request, a.AddNodes(query.nodes))


class RemoveQuery(Parameters):
    """The query that removes nodes."""

    nodes: Annotated[
        str, Meta(min_length=1, max_length=4096), doc("The names of the nodes, with commas: d,e.")
    ]


@routes.add("POST", "/cluster/remove", right="admin", errors=[NotFound, ConflictError])
async def remove_nodes(request: Request, query: RemoveQuery) -> ClusterMembers:
    """Begin to remove nodes, whether they run or not. The cluster finishes that by itself.

    The removal is complete when the cluster's state no longer names the nodes, not even in a
    warning, and its `former_servers` is 0.
    """
    _require_cluster(request)
    names = tuple([name.strip() for name in query.nodes.split(",")])
    return await _change_members(request, a.RemoveNodes(names))


async def _change_members(request: Request, change: a.AddNodes | a.RemoveNodes) -> ClusterMembers:
    return _to_members(await request.run_once(change, lambda: request.handle.administer(change)))


@routes.add("POST", "/cluster/upgrade", right="admin", errors=[NotFound, ConflictError])
async def upgrade_cluster(request: Request) -> ClusterUpgrade:
    """Raise the cluster to the newest machine version, if all of its nodes support it."""
    _require_cluster(request)
    return await request.run_once("upgrade", lambda: request.handle.administer(a.UpgradeCluster()))

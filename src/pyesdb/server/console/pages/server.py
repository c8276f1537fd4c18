"""The load of the server. In a cluster: also its nodes and replicas, and the actions on them."""

import asyncio
from collections import Counter

from pyesdb.model.calls import administration as a
from pyesdb.model.calls import monitoring as m
from pyesdb.model.errors import NotFound, PyesdbError
from pyesdb.model.results import ClusterState, NodeState
from pyesdb.model.wording import plural
from pyesdb.server.console.pages.backups import backup_status
from pyesdb.server.console.routes import ActionForm, ActionResult, Field, Form, View, action, page
from pyesdb.server.console.visit import PAGE_ROWS, Visit, attempt


@page("/server")
async def show_server(visit: Visit) -> View:
    """Show the statistics of this server, and the state of its cluster."""
    statistics, state = await asyncio.gather(
        visit.handle.administer(m.MeasureServer(visit.period)),
        visit.handle.administer(a.DescribeServer()),
    )
    cluster = None
    if visit.options.nodes:
        cluster = await attempt(visit.handle.administer(a.DescribeCluster()))
    stores = () if cluster is None or isinstance(cluster, PyesdbError) else cluster.stores
    troubled = [s for s in stores if s.problem or any(copy.problem for copy in s.copies)]
    return View(
        "server.html",
        figures=statistics,
        state=state,
        backup=await backup_status(visit),
        cluster=cluster,
        troubled=troubled,
        hosted=Counter(host for store in stores for host in store.hosts),
        rows_max=PAGE_ROWS,
    )


def _find_node(cluster: ClusterState, name: str) -> NodeState:
    for node in cluster.nodes:
        if node.name == name:
            return node
    raise NotFound(f"The cluster has no node {name!r:.80}. Choose one from the list of nodes.")


@action("/server/add", needs="admin")
async def add_nodes(visit: Visit) -> ActionForm:
    """Record nodes as joining."""
    cluster, back = await visit.handle.administer(a.DescribeCluster("")), visit.url("/server")

    async def submit(form: Form) -> ActionResult:
        nodes = ",".join(form.required("nodes").replace(",", " ").split())
        members = await visit.handle.administer(a.AddNodes(nodes))
        if not (joining := sorted(members.names("joining"))):
            return ActionResult("These nodes are members already.", back)
        names, option = " and ".join(joining), members.to_option()
        return ActionResult(f"Start {names} with an empty directory and --nodes {option}", back)

    hint = "NAME=HOST, or NAME=HOST:PORT:LOGPORT, with commas. Keep the number of nodes odd."
    example = "d=d.example.com, e=e.example.com"
    return ActionForm(
        f"Add nodes to {cluster.name}",
        "Each node becomes a member when it runs, and gets its share of the stores. No other node "
        "needs a restart. A node needs the cluster's secret and a certificate, which the console "
        "cannot sign. The command `pyesdb cluster add` writes both, also after this step.",
        "Add nodes",
        submit,
        back,
        [Field("nodes", "Nodes", hint=hint, required=True, placeholder=example)],
    )


@action("/server/remove", needs="admin")
async def remove_node(visit: Visit) -> ActionForm:
    """Begin to remove a node, or cancel its addition."""
    name, back = visit.required("node"), visit.url("/server")
    cluster = await visit.handle.administer(a.DescribeCluster())
    state = _find_node(cluster, name).state
    if state == "joining":
        return _cancel_addition(visit, cluster, name)

    async def submit(_: Form) -> ActionResult:
        await visit.handle.administer(a.RemoveNodes((name,)))
        return ActionResult(f"Node {name} is leaving. It stops when its stores have moved.", back)

    count = sum(name in store.hosts for store in cluster.stores)
    about = (
        "The other nodes take over its stores, which stay in use. The node then stops, and never "
        "starts again with its directory. Delete that directory, which no erasure reaches. "
        "Change the address of every client to the remaining nodes."
    )
    if (remaining := len(cluster.nodes) - 1) > 2 and remaining % 2 == 0:
        about += f" {remaining} nodes remain, which survive no more failures than {remaining - 1}."
    title = f"Remove node {name}, which has {plural(count, 'replica')}?"
    return ActionForm(
        title,
        about,
        "Remove node",
        submit,
        back,
        is_dangerous=True,
        name_to_type=name,
        subject=state,
    )


def _cancel_addition(visit: Visit, cluster: ClusterState, name: str) -> ActionForm:
    """Return the form that drops a joining node. A one-node cluster drops all joining nodes."""
    joining = [node.name for node in cluster.nodes if node.state == "joining"]
    names = joining if len(cluster.nodes) - len(joining) == 1 else [name]
    words, back = " and ".join(names), visit.url("/server")

    async def submit(_: Form) -> ActionResult:
        await visit.handle.administer(a.RemoveNodes(tuple(names)))
        return ActionResult(f"The addition of {words} was cancelled.", back)

    about = "A joining node has no stores. If it runs, it stops; then delete its directory."
    title = f"Cancel the addition of {words}?"
    return ActionForm(title, about, "Cancel addition", submit, back, subject=names)


@action("/server/drain", needs="admin")
async def drain_node(visit: Visit) -> ActionForm:
    """Move all stores off a node. With the parameter `undo`, let the node host stores again."""
    name, is_undo, back = visit.required("node"), bool(visit.text("undo")), visit.url("/server")
    cluster = await visit.handle.administer(a.DescribeCluster())
    node = _find_node(cluster, name)

    async def submit(_: Form) -> ActionResult:
        await visit.handle.administer(a.DrainNode(name, drained=not is_undo))
        outcome = "gets stores again" if is_undo else "is moving its stores to the other nodes"
        return ActionResult(f"Node {name} {outcome}.", back)

    if is_undo and node.state == "leaving":
        about = "The node stays a member, and gets replicas of stores again."
        return ActionForm(f"Cancel the removal of node {name}?", about, "Keep node", submit, back)
    if is_undo:
        about = "The node gets replicas of stores again."
        return ActionForm(f"Undo the drain of node {name}?", about, "Undo drain", submit, back)
    count = sum(name in store.hosts for store in cluster.stores)
    return ActionForm(
        f"Drain node {name}, which has {plural(count, 'replica')}?",
        "The other nodes take over its stores, which stay in use. The node stays a member, and "
        "counts toward the majority until you remove it.",
        "Drain node",
        submit,
        back,
        is_dangerous=True,
    )


@action("/server/upgrade", needs="admin")
async def upgrade_cluster(visit: Visit) -> ActionForm:
    """Raise the machine version of the cluster."""
    cluster, back = await visit.handle.administer(a.DescribeCluster("")), visit.url("/server")

    async def submit(_: Form) -> ActionResult:
        result = await visit.handle.administer(a.UpgradeCluster())
        message = f"Raised the machine version from {result.before} to {result.machine}."
        if result.machine == result.before:
            message = f"The cluster already follows machine version {result.machine}."
        return ActionResult(message, back)

    return ActionForm(
        f"Upgrade the {plural(len(cluster.nodes), 'node')} of {cluster.name}?",
        f"The cluster switches from machine version {cluster.machine} to the newest version that "
        "all nodes know. Older releases then no longer start. This cannot be undone.",
        "Upgrade cluster",
        submit,
        back,
        is_dangerous=True,
    )

"""The load of the server. In a cluster: also its nodes and replicas, drain and upgrade."""

from __future__ import annotations

import asyncio
from collections import Counter

from pyesdb.model import administration as a
from pyesdb.model import monitoring as m
from pyesdb.model.errors import NotFound, PyesdbError
from pyesdb.model.wording import plural
from pyesdb.server.console.pages.backups import backup_status
from pyesdb.server.console.routes import ActionForm, ActionResult, Form, View, action, page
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


@action("/server/drain", needs="admin")
async def drain_node(visit: Visit) -> ActionForm:
    """Move all stores off a node. With the parameter `undo`, let the node host stores again."""
    name, is_undo, back = visit.required("node"), bool(visit.text("undo")), visit.url("/server")
    cluster = await visit.handle.administer(a.DescribeCluster())
    if name not in {node.name for node in cluster.nodes}:
        raise NotFound(f"The cluster has no node {name!r:.80}. Choose one from the list of nodes.")

    async def submit(_: Form) -> ActionResult:
        await visit.handle.administer(a.DrainNode(name, drained=not is_undo))
        outcome = "gets stores again" if is_undo else "is moving its stores to the other nodes"
        return ActionResult(f"Node {name} {outcome}.", back)

    if is_undo:
        about = "The node gets replicas of stores again."
        return ActionForm(f"Undo the drain of node {name}?", about, "Undo drain", submit, back)
    count = sum(name in store.hosts for store in cluster.stores)
    return ActionForm(
        f"Drain node {name}, which has {plural(count, 'replica')}?",
        "The other nodes take over its stores, which stay in use. When the node is empty, stop "
        "it, and restart the others one at a time without it in --nodes.",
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
        if result.machine == result.before:
            return ActionResult(
                f"The cluster already follows machine version {result.machine}.", back
            )
        return ActionResult(
            f"Raised the machine version from {result.before} to {result.machine}.", back
        )

    return ActionForm(
        f"Upgrade the {plural(len(cluster.nodes), 'node')} of {cluster.name}?",
        f"The cluster switches from machine version {cluster.machine} to the newest version that "
        "all nodes know. Older releases then no longer start. This cannot be undone.",
        "Upgrade cluster",
        submit,
        back,
        is_dangerous=True,
    )

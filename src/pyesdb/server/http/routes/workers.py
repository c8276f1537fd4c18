"""The routes that show the workers, and their projections in each store."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from pyesdb.model.calls import monitoring as m
from pyesdb.model.calls.worker_reports import LABEL_MAX
from pyesdb.model.losses import explain_loss
from pyesdb.model.names import check_store_id
from pyesdb.model.views import view_of
from pyesdb.server.http import paging
from pyesdb.server.http.events import Answer, Time
from pyesdb.server.http.fields import StoreId, doc
from pyesdb.server.http.request import Request
from pyesdb.server.http.routing import Routes

routes = Routes("Workers")

_KnownSince = Annotated[
    Time, doc("The latest start of a node. Workers that had ended before may be missing.")
]
_SilentNodes = Annotated[
    list[str], doc("The nodes that did not answer. Their workers are missing.")
]
_HIDDEN = "Null for another token's worker, unless you may read all stores."

_State = Literal["failing", "unserved", "behind", "outdated", "current", "starting"]
"""It lacks "incomplete", because a generated client refuses a value that its release lacked."""


class WorkersQuery(paging.Listing):
    """The query for a list of workers."""

    store: Annotated[StoreId | None, doc("Only this store counts.")] = None


class Loss(msgspec.Struct):
    """Why a projection or a consumer lacks events. It lasts until a rebuild or an acceptance."""

    kind: Annotated[
        str,
        doc(
            "`checkpoints`, `history`, `code`, `outdated`, `table`, `scavenged`, `erased` or "
            "`skipped`. More may be added."
        ),
    ]
    remedy: Annotated[str, doc("What has happened, and the command that ends this state.")]


class WorkerLoss(Loss):
    """The stores in which a worker's projection or consumer has one kind of loss."""

    name: str
    stores: int
    store_ids: Annotated[list[str], doc("The first 1,000 of these stores.")]


@view_of(m.WorkerRow, omit=["keeps_skips", "schedules", "settings"], partial="is_partial")
class Worker(Answer):
    """One run of a worker."""

    release: str | None
    library = doc("Its version of PyESDB.")
    host: Annotated[str | None, doc(_HIDDEN)]
    process = doc(_HIDDEN)
    token: Annotated[str | None, doc(_HIDDEN)]
    node: Annotated[str | None, doc(f"In a cluster, the node of its connection. {_HIDDEN}")]
    state = doc("`gone`: it lost its connection. `silent`: it is connected, but does not respond.")
    since = doc("When it entered this state.")
    projections = doc("The version of each projection.")
    failing = doc("The stores in which one of its projections or consumers fails, while it runs.")
    failing_consumers = doc(
        "For each consumer that cannot use its subscription: in how many stores."
    )
    unserved = doc("Its stores that no running worker has taken over.")
    partial = doc("True if the server lacked the memory for some of its stores.")
    losses: list[WorkerLoss]


class WorkerList(msgspec.Struct):
    """A page of workers, by name."""

    workers: list[Worker]
    known_since: _KnownSince
    silent_nodes: _SilentNodes
    next: paging.Next


def _to_api_worker(row: m.WorkerRow) -> Worker:
    optional = {name: getattr(row, name) or None for name in ("release", "host", "token", "node")}
    return Worker.of(row, **optional, losses=[*map(_to_api_loss, row.losses)])


def _to_api_loss(row: m.LossRow) -> WorkerLoss:
    remedy = explain_loss(row.kind, row.name, row.store_ids).text
    return WorkerLoss(row.kind, remedy, row.name, row.stores, row.store_ids)


@routes.add("GET", "/workers", right="any")
async def list_workers(request: Request, query: WorkersQuery) -> WorkerList:
    """List the workers of all nodes that serve your stores, or use your token.

    A worker that has ended stays listed for an hour, or until its node restarts.
    """
    store_ids = None if query.store is None else (check_store_id(query.store),)
    overview = await request.handle.administer(m.DescribeWorkers(store_ids, limit=1))
    by_key = {f"{row.name[:64]} {row.id}": _to_api_worker(row) for row in overview.workers}
    workers, next_page = paging.CursorCodec("workers", query.store).cut(by_key, query)
    return WorkerList(workers, overview.known_since, overview.silent_nodes, next_page)


class ProjectionsQuery(paging.Listing):
    """The query for a list of projections."""

    store: Annotated[StoreId | None, doc("Only the projections of this store.")] = None
    name: Annotated[
        Annotated[str, Meta(min_length=1, max_length=LABEL_MAX)] | None,
        doc("Only the projection with this name."),
    ] = None
    state: Annotated[_State | None, doc("Only projections in this state.")] = None


class ProjectionFailure(msgspec.Struct):
    """The last error of a projection. The event's fields are null unless a handler has failed."""

    error: Annotated[
        str,
        doc(
            "The error's type. While the worker runs, administrators and the worker's own token "
            "also get the start of its text."
        ),
    ]
    since: Time
    position: int | None
    type: str | None
    stream: Annotated[str | None, doc("Null unless you get the error's text.")]


@view_of(m.ProjectionRow, omit=["worker", "last_skipped"], worker="worker_id")
class Projection(Answer):
    """A projection in one store. Of several workers, the one with the worst report counts."""

    state: Annotated[
        _State,
        doc(
            "`outdated`: it has a `loss`, or a lower version has built it. `unserved`: no worker "
            "has replaced an ended one. `behind`: a change has waited for 5 s or longer."
        ),
    ]
    version = doc("The version that the worker runs.")
    built = doc("The version that built the rows. A lower one is `outdated`.")
    checkpoint = doc("Null until the worker has read it.")
    lag = doc("The events past the checkpoint; null if that is not known.")
    waiting_since = doc("When the oldest unprocessed change arrived.")
    failure: ProjectionFailure | None
    worker = doc("The worker's id.")
    loss: Loss | None
    skipped = doc("The number of events that an operator has skipped.")


class ProjectionList(msgspec.Struct):
    """A page of projections, by store and name."""

    projections: list[Projection]
    known_since: _KnownSince
    silent_nodes: _SilentNodes
    next: paging.Next


def _to_api_projection(row: m.ProjectionRow) -> Projection:
    failure = loss = None
    if row.loss:
        loss = Loss(row.loss, explain_loss(row.loss, row.name, [row.store_id]).text)
    if row.failure is not None:
        event = row.failure.event
        fields = (event.position, event.type, event.stream or None) if event else (None, None, None)
        failure = ProjectionFailure(row.failure.error, row.failure.since, *fields)
    return Projection.of(row, failure=failure, loss=loss)


@routes.add("GET", "/projections", right="any")
async def list_projections(request: Request, query: ProjectionsQuery) -> ProjectionList:
    """List the projections that workers run in your stores. Workers report about once a second."""
    pages = paging.CursorCodec("projections", query.store, query.name, query.state)
    description = m.DescribeWorkers(
        store_ids=None if query.store is None else (check_store_id(query.store),),
        name=query.name,
        show=query.state or "all",
        sort="store",
        after=pages.after(query.page, str) or "",
        limit=query.limit,
    )
    overview = await request.handle.administer(description)
    projections = [_to_api_projection(row) for row in overview.projections]
    coverage = overview.known_since, overview.silent_nodes
    return ProjectionList(projections, *coverage, pages.next(overview.next))

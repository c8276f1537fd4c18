"""Combines the workers' reports from all nodes into the state of each projection in each store.

Hidden, frozen and removed stores are excluded before anything is counted.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from math import inf
from typing import NamedTuple, get_args

from pyesdb.model.calls import monitoring as m
from pyesdb.model.calls.worker_reports import (
    NodeWorkers,
    ProjectionProgress,
    ServedStore,
    WorkerRecord,
)
from pyesdb.model.durations import to_datetime
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.server.access.rights import Identity
from pyesdb.server.monitoring.paging import has_all_words, paginate, split_search
from pyesdb.server.monitoring.sampled import BEHIND_S

Reports = Mapping[str, NodeWorkers | None]
"""The workers of each node, by the node's name. None if the node has not answered."""
Heads = Callable[[set[str]], Mapping[str, int]]
"""Returns the last position of each of these stores, if it is known."""

_RANKS: dict[m.ProjectionState, int] = {
    state: rank for rank, state in enumerate(get_args(m.ProjectionState))
}


class _Worker:
    """A worker's record, with counts over the stores that the client may see."""

    def __init__(self, record: WorkerRecord, node: str) -> None:
        self.record, self.node = record, node
        self.key = record.token, record.identity.name
        self.task_names = {*record.identity.consumers, *dict(record.identity.projections)}
        self.stores = self.failing = self.unserved = 0
        self.failing_consumers = Counter[str]()

    def is_same_program(self, other: _Worker) -> bool:
        """Compare more than names, because different programs may have the same default name."""
        return self.key == other.key and not self.task_names.isdisjoint(other.task_names)


class _Projection(NamedTuple):
    """One projection in one store, as one worker has reported it."""

    state: m.ProjectionState
    store_id: str
    name: str
    version: int
    progress: ProjectionProgress
    worker: _Worker


class WorkerView:
    """The workers as one client may see them. `incarnations` lists the stores that need item."""

    def __init__(
        self, reports: Reports, incarnations: Mapping[str, int], identity: Identity
    ) -> None:
        self._reports, self._identity = reports, identity
        self._workers = _list_latest(reports)
        self._behind_before = to_datetime(now_us()) - timedelta(seconds=BEHIND_S)
        self._served: dict[str, list[tuple[_Worker, ServedStore]]] = defaultdict(list)
        sees_all = identity.may_see_all
        for worker in self._workers:
            for store in worker.record.stores:
                store_id = store.store_id
                exists = incarnations.get(store_id) == store.incarnation
                if exists and (sees_all or identity.may_see(store_id)):
                    self._served[store_id].append((worker, store))
                    worker.stores += 1
        self._projections = [
            projection for served in self._served.values() for projection in _merge_reports(served)
        ]

    def _needs_attention(self, projection: _Projection) -> bool:
        """Ignore unserved projections: a missing worker is reported once, not for each store."""
        since = projection.progress.waiting_since
        is_late = projection.state == "behind" and since and since <= self._behind_before
        return projection.state == "failing" or bool(is_late)

    def troubled_stores(self) -> dict[str, m.ProjectionState]:
        """Return the stores in which a projection needs attention, with the worst state."""
        troubled = filter(self._needs_attention, self._projections)
        worst_last = sorted(troubled, key=lambda item: _RANKS[item.state], reverse=True)
        return {projection.store_id: projection.state for projection in worst_last}

    def summaries(self) -> dict[str, dict[m.ProjectionState, int]]:
        """Count each projection's stores by state."""
        counts = Counter([(item.name, item.state) for item in self._projections])
        names = sorted({name for name, _ in counts})
        return {name: {state: counts[name, state] for state in _RANKS} for name in names}

    def workers(self, *, only_serving: bool = False) -> list[m.WorkerRow]:
        """List the workers that serve a visible store, and the client's own workers."""
        rows = [
            self._to_worker_row(worker)
            for worker in self._workers
            if worker.stores or (self._is_own(worker) and not only_serving)
        ]
        return sorted(
            rows, key=lambda row: (not row.unserved, row.state != "running", row.name, row.id)
        )

    def _is_own(self, worker: _Worker) -> bool:
        return self._identity.may_see_all or worker.record.token == self._identity.name

    def _to_worker_row(self, worker: _Worker) -> m.WorkerRow:
        record, identity, is_own = worker.record, worker.record.identity, self._is_own(worker)
        return m.WorkerRow(
            id=record.id.hex(),
            name=identity.name,
            release=identity.release,
            library=identity.library,
            host=identity.host if is_own else "",
            process=identity.process if is_own else None,
            token=record.token if is_own else "",
            node=worker.node if is_own else "",
            state=record.state,
            since=record.since,
            started=identity.started,
            consumers=identity.consumers,
            projections=dict(identity.projections),
            stores=worker.stores,
            failing=worker.failing,
            failing_consumers=dict(worker.failing_consumers),
            unserved=worker.unserved,
            is_partial=record.is_partial,
        )

    def _count_consumers(self) -> dict[str, dict[str, int]]:
        return {store_id: _count_running(served) for store_id, served in self._served.items()}

    def answer(self, request: m.DescribeWorkers, heads: Heads) -> m.WorkerOverview:
        """Return the workers, the totals, and one page of the matching projections."""
        words, matches = split_search(request.search), self._projections
        troubled = list(filter(self._needs_attention, matches))
        if request.show == "attention":
            matches = troubled
        elif request.show != "all":
            matches = [item for item in matches if item.state == request.show]
        if request.name is not None:
            matches = [item for item in matches if item.name == request.name]
        if words:
            matches = [item for item in matches if has_all_words(words, item.store_id, item.name)]
        ranks = _RANKS if request.sort == "attention" else dict.fromkeys(_RANKS, 0)
        keyed = (((ranks[item.state], item.store_id, item.name), item) for item in matches)
        page, next_page = paginate(keyed, request)
        positions = heads({item.store_id for item in page}) if page else dict[str, int]()
        answered = [node for node in self._reports.values() if node is not None]
        return m.WorkerOverview(
            workers=self.workers(only_serving=request.store_ids is not None),
            summaries=self.summaries(),
            projections=[_to_row(item, positions.get(item.store_id)) for item in page],
            total=len(matches),
            next=next_page,
            troubled=len(troubled),
            troubled_stores=self.troubled_stores(),
            consumers={} if request.store_ids is None else self._count_consumers(),
            known_since=max(node.known_since for node in answered),
            silent_nodes=sorted(name for name, node in self._reports.items() if node is None),
        )


def _list_latest(reports: Reports) -> list[_Worker]:
    """Return each worker's newest record, running workers first. Two nodes may report a worker."""

    def to_recency(worker: _Worker) -> tuple[bool, datetime]:
        return worker.record.state == "running", worker.record.since

    workers = [
        _Worker(record, name) for name, node in reports.items() if node for record in node.workers
    ]
    workers.sort(key=to_recency)
    latest = {(worker.record.token, worker.record.id): worker for worker in workers}
    return sorted(latest.values(), key=to_recency, reverse=True)


def _count_running(served: list[tuple[_Worker, ServedStore]]) -> Counter[str]:
    return Counter(
        name
        for worker, store in served
        if worker.record.state == "running"
        for index, name in enumerate(worker.record.identity.consumers)
        if index not in store.paused
    )


def _merge_reports(served: list[tuple[_Worker, ServedStore]]) -> list[_Projection]:
    """Merge the reports of one store, and update the workers' counts. Pass running workers first.

    Among running workers, the worst report wins, because each may have its own read model. An ended
    worker's report counts until the projection or the same program runs elsewhere.
    """
    combined: dict[str, _Projection] = {}
    ranks: dict[str, tuple[int, float]] = {}
    counted: list[_Worker] = []
    for worker, store in served:
        identity, is_running = worker.record.identity, worker.record.state == "running"
        if not is_running and any(map(worker.is_same_program, counted)):
            continue
        counted.append(worker)
        is_failing = is_needed = False
        for (name, version), progress in zip(identity.projections, store.projections, strict=True):
            state = _to_state(progress, version, is_running=is_running)
            is_superseded = bool(progress.failure and progress.failure.is_superseded)
            since = progress.waiting_since.timestamp() if progress.waiting_since else inf
            rank = len(_RANKS) if is_superseded else _RANKS[state], since
            if name not in combined or (is_running and rank < ranks[name]):
                combined[name] = _Projection(state, store.store_id, name, version, progress, worker)
                ranks[name], is_needed = rank, True
            is_failing = is_failing or (state == "failing" and not is_superseded)
        if is_running:
            paused = {name for at, name in enumerate(identity.consumers) if at in store.paused}
            worker.failing += is_failing or bool(paused)
            worker.failing_consumers.update(paused)
        elif is_needed or not _count_running(served).keys() >= set(identity.consumers):
            worker.unserved += 1
    return list(combined.values())


def _to_state(progress: ProjectionProgress, version: int, *, is_running: bool) -> m.ProjectionState:
    if progress.failure:
        return "failing"
    if not is_running:
        return "unserved"
    if progress.waiting_since:
        return "behind"
    if progress.built is not None and progress.built < version:
        return "outdated"
    return "starting" if progress.checkpoint is None else "current"


def _to_row(projection: _Projection, head: int | None) -> m.ProjectionRow:
    progress, worker = projection.progress, projection.worker.record
    checkpoint = progress.checkpoint
    return m.ProjectionRow(
        store_id=projection.store_id,
        name=projection.name,
        state=projection.state,
        version=projection.version,
        built=progress.built,
        checkpoint=checkpoint,
        lag=None if head is None or checkpoint is None else max(0, head - checkpoint),
        waiting_since=progress.waiting_since,
        failure=progress.failure,
        worker=worker.identity.name,
        worker_id=worker.id.hex(),
    )

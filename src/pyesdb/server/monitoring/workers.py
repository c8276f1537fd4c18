"""Combines the workers' reports from all nodes into the state of each projection in each store.

Hidden, frozen and removed stores are excluded before anything is counted. An error's text may quote
any store's data, so only administrators and the worker's own token get it. It may quote removed
data, so it is returned only while its worker runs, and if no erasure has followed the attempt.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from itertools import batched
from math import inf
from typing import NamedTuple, get_args

from msgspec.structs import replace

from pyesdb.engine.node.catalog.tokens import TokenRecord
from pyesdb.model.access import mask_secrets
from pyesdb.model.calls import monitoring as m
from pyesdb.model.calls.browsing import ROWS_MAX
from pyesdb.model.calls.store_summaries import PAGE_STORES, StoreSummary
from pyesdb.model.calls.worker_reports import (
    NodeWorkers,
    ProjectionProgress,
    ServedStore,
    WorkerRecord,
)
from pyesdb.model.durations import to_datetime
from pyesdb.model.erasures import find_last_erasure
from pyesdb.model.losses import ACCEPTABLE, REBUILDABLE
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.server.access.rights import Identity
from pyesdb.server.monitoring.paging import has_all_words, paginate, split_search
from pyesdb.server.monitoring.sampled import BEHIND_S

Reports = Mapping[str, NodeWorkers | None]
"""The workers of each node, by the node's name. None if the node has not answered."""
Heads = Callable[[set[str]], Mapping[str, int]]
"""Returns the last position of each of these stores, if it is known."""
Summarize = Callable[[tuple[str, ...]], Mapping[str, StoreSummary]]
FindToken = Callable[[str], TokenRecord | None]

_STOPPING_LOSSES = (REBUILDABLE - ACCEPTABLE) | {"code"}
_RANKS: dict[m.ProjectionState, int] = {
    state: rank for rank, state in enumerate(get_args(m.ProjectionState))
}


class _Worker:
    """A worker's record, with counts over the stores that the client may see."""

    def __init__(self, record: WorkerRecord, node: str, token: TokenRecord | None) -> None:
        self.record, self.node = record, node
        self.is_token_removed = token is not None and token.removed
        self.task_names = {*record.identity.consumers, *dict(record.identity.projections)}
        self.stores = self.failing = self.unserved = 0
        self.stopped_by_loss = 0
        """How many of the `failing` stores fail only because a loss has stopped a projection."""
        self.failing_consumers = Counter[str]()
        self.losses: dict[tuple[str, str], set[str]] = defaultdict(set)
        """The stores with a loss, by the consumer's or projection's name and the kind of loss."""

    def is_same_program(self, other: _Worker) -> bool:
        """Compare more than names, because different programs may have the same default name."""
        is_namesake = self.record.identity.name == other.record.identity.name
        return is_namesake and not self.task_names.isdisjoint(other.task_names)

    def map_targets(self, store: ServedStore) -> dict[str, bytes]:
        """Return the digest of each projection's read model."""
        pairs = zip(self.record.identity.projections, store.projections, strict=True)
        return {name: progress.target for (name, _), progress in pairs}


class _Projection(NamedTuple):
    """One projection in one store, as one worker has reported it."""

    state: m.ProjectionState
    store_id: str
    name: str
    version: int
    progress: ProjectionProgress
    worker: _Worker

    @property
    def is_superseded(self) -> bool:
        return bool(self.progress.failure and self.progress.failure.is_superseded)

    @property
    def loss(self) -> str | None:
        """A superseded release no longer reads the checkpoint, so its loss may be stale."""
        return None if self.is_superseded else self.progress.loss

    @property
    def is_stopped_by_loss(self) -> bool:
        """Whether its failure is the consequence of its loss."""
        return self.state == "failing" and self.loss in _STOPPING_LOSSES

    def for_console(self) -> _Projection:
        """Call every loss "incomplete". HTTP and the metrics call a stopping loss "failing"."""
        return self._replace(state="incomplete") if self.is_stopped_by_loss else self

    @property
    def rank(self) -> tuple[int, bool, float, int]:
        """The most serious report has the lowest rank. A loss hides no other worker's failure."""
        since = self.progress.waiting_since
        rank = len(_RANKS) if self.is_superseded else _RANKS[self.state]
        return (
            rank,
            self.is_stopped_by_loss,
            since.timestamp() if since else inf,
            -self.progress.skipped,
        )


class WorkerView:
    """The workers as one client may see them. `incarnations` lists the stores to include."""

    def __init__(
        self,
        reports: Reports,
        incarnations: Mapping[str, int],
        identity: Identity,
        find_token: FindToken = lambda _: None,
    ) -> None:
        self._reports, self._identity = reports, identity
        self._workers = _list_latest(reports, find_token)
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

    def _is_troubled(self, projection: _Projection) -> bool:
        """Ignore unserved projections: a missing worker is reported once, not for each store."""
        since = projection.progress.waiting_since
        is_late = projection.state == "behind" and since and since <= self._behind_before
        return (projection.state == "failing" or bool(is_late)) and not projection.loss

    def _needs_attention(self, projection: _Projection) -> bool:
        return bool(projection.loss) or self._is_troubled(projection)

    def troubled_stores(self) -> dict[str, m.ProjectionState]:
        """Return the stores in which a projection or a loss needs attention, with a state."""
        return self._find_troubled_stores(self._projections)

    def _find_troubled_stores(self, projections: list[_Projection]) -> dict[str, m.ProjectionState]:
        troubled = filter(self._needs_attention, projections)
        states: list[tuple[str, m.ProjectionState]] = [(p.store_id, p.state) for p in troubled]
        for worker in self._workers:
            states.extend((id_, "incomplete") for ids in worker.losses.values() for id_ in ids)
        return dict(sorted(states, key=lambda pair: _RANKS[pair[1]], reverse=True))

    def losses(self) -> list[m.LossRow]:
        """List the losses that any worker reports, also if another report of the store is worse."""
        return _to_loss_rows(self._workers)

    def count_skipped(self) -> Counter[str]:
        """Count each projection's skipped events."""
        counts = Counter[str]()
        for projection in self._projections:
            if projection.progress.skipped:
                counts[projection.name] += projection.progress.skipped
        return counts

    def summaries(self) -> dict[str, dict[m.ProjectionState, int]]:
        """Count each projection's stores by state."""
        return _count_states(self._projections)

    def workers(
        self, *, only_serving: bool = False, for_console: bool = False
    ) -> list[m.WorkerRow]:
        """List the workers that serve a visible store, and the client's own workers."""
        rows = [
            self._to_worker_row(worker, for_console=for_console)
            for worker in self._workers
            if worker.stores or (self._is_own(worker) and not only_serving)
        ]
        return sorted(
            rows, key=lambda row: (not row.unserved, row.state != "running", row.name, row.id)
        )

    def _is_own(self, worker: _Worker) -> bool:
        return self._identity.may_see_all or worker.record.token == self._identity.name

    def _to_worker_row(self, worker: _Worker, *, for_console: bool) -> m.WorkerRow:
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
            failing=worker.failing - worker.stopped_by_loss if for_console else worker.failing,
            failing_consumers=dict(worker.failing_consumers),
            unserved=worker.unserved,
            is_partial=record.is_partial,
            losses=_to_loss_rows([worker]),
            keeps_skips=identity.keeps_skips,
            schedules=identity.schedules,
            settings=identity.settings,
        )

    def _count_consumers(self) -> dict[str, dict[str, int]]:
        return {store_id: _count_running(served) for store_id, served in self._served.items()}

    def answer(
        self, request: m.DescribeWorkers, heads: Heads, summarize: Summarize
    ) -> m.WorkerOverview:
        """Return the workers, the totals, and one page of the matching projections."""
        for_console = request.knows_incomplete
        projections = self._projections
        if for_console:
            projections = [projection.for_console() for projection in projections]
        words = split_search(request.search)
        matches = projections
        troubled = list(filter(self._is_troubled, matches))
        if request.show == "troubled":
            matches = troubled
        elif request.show == "attention":
            matches = list(filter(self._needs_attention, matches))
        elif request.show == "skipped":
            matches = [item for item in matches if item.progress.skipped]
        elif request.show == "outdated" and not for_console:
            matches = [item for item in matches if item.state in ("outdated", "incomplete")]
        elif request.show != "all":
            matches = [item for item in matches if item.state == request.show]
        if request.name is not None:
            matches = [item for item in matches if item.name == request.name]
        if words:
            matches = [item for item in matches if has_all_words(words, item.store_id, item.name)]
        ranks = _RANKS if request.sort == "attention" else dict.fromkeys(_RANKS, 0)
        keyed = (((ranks[item.state], item.store_id, item.name), item) for item in matches)
        page, next_page = paginate(keyed, request)
        answered = [node for node in self._reports.values() if node is not None]
        overview = m.WorkerOverview(
            workers=self.workers(
                only_serving=request.store_ids is not None, for_console=for_console
            ),
            summaries=_count_states(projections),
            projections=_to_rows(page, self._identity, heads, summarize) if page else [],
            total=len(matches),
            next=next_page,
            troubled=len(troubled),
            troubled_stores=self._find_troubled_stores(projections),
            consumers={} if request.store_ids is None else self._count_consumers(),
            known_since=max(node.known_since for node in answered),
            silent_nodes=sorted(name for name, node in self._reports.items() if node is None),
            losses=self.losses(),
            skipped=dict(self.count_skipped()),
        )
        return overview if request.knows_incomplete else _rename_incomplete(overview)


def _count_states(projections: list[_Projection]) -> dict[str, dict[m.ProjectionState, int]]:
    counts = Counter([(item.name, item.state) for item in projections])
    names = sorted({name for name, _ in counts})
    return {name: {state: counts[name, state] for state in _RANKS} for name in names}


def _rename_incomplete(overview: m.WorkerOverview) -> m.WorkerOverview:
    """Replace the state "incomplete" with "outdated", which the HTTP API documents."""

    def rename(state: m.ProjectionState) -> m.ProjectionState:
        return "outdated" if state == "incomplete" else state

    for counts in overview.summaries.values():
        counts["outdated"] += counts.pop("incomplete")
    rows = [replace(row, state=rename(row.state)) for row in overview.projections]
    stores = {store_id: rename(state) for store_id, state in overview.troubled_stores.items()}
    return replace(overview, projections=rows, troubled_stores=stores)


def _list_latest(reports: Reports, find_token: FindToken) -> list[_Worker]:
    """Return each worker's newest record, running workers first. Two nodes may report a worker."""

    def to_recency(worker: _Worker) -> tuple[bool, datetime]:
        return worker.record.state == "running", worker.record.since

    workers = [
        _Worker(record, name, find_token(record.token))
        for name, node in reports.items()
        if node
        for record in node.workers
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

    The worst report wins, because each worker may have its own read model. An ended worker's report
    counts until a later worker replaces it.
    """
    worst: dict[str, _Projection] = {}
    for index, (worker, store) in enumerate(served):
        identity, is_running = worker.record.identity, worker.record.state == "running"
        names = worker.task_names if is_running else _find_unserved(worker, store, served[:index])
        failures: list[_Projection] = []
        for (name, version), progress in zip(identity.projections, store.projections, strict=True):
            if name not in names:
                continue
            state = _to_state(progress, version, is_running=is_running)
            projection = _Projection(state, store.store_id, name, version, progress, worker)
            if name not in worst or projection.rank < worst[name].rank:
                worst[name] = projection
            if projection.loss:
                worker.losses[name, projection.loss].add(store.store_id)
            if state == "failing" and not projection.is_superseded:
                failures.append(projection)
        for at, kind in store.losses:
            if at < len(identity.consumers) and identity.consumers[at] in names:
                worker.losses[identity.consumers[at], kind].add(store.store_id)
        if is_running:
            paused = {name for at, name in enumerate(identity.consumers) if at in store.paused}
            worker.failing += bool(failures or paused)
            if failures and not paused:
                worker.stopped_by_loss += all(failure.is_stopped_by_loss for failure in failures)
            worker.failing_consumers.update(paused)
        elif names:
            worker.unserved += 1
    return list(worst.values())


def _find_unserved(
    ended: _Worker, store: ServedStore, later: list[tuple[_Worker, ServedStore]]
) -> set[str]:
    """Return the consumers and projections of an ended worker that no later worker has replaced."""
    if ended.is_token_removed and ended.record.state == "stopped":
        return set()  # an operator has retired it; a worker that loses its token is "gone"
    names, own_targets = set(ended.task_names), ended.map_targets(store)
    for other, other_store in later:
        if other.record.token != ended.record.token and not ended.is_token_removed:
            continue
        targets = other.map_targets(other_store)
        known = [name for name, target in targets.items() if target and own_targets.get(name)]
        elsewhere = {name for name in known if targets[name] != own_targets[name]}
        if ended.is_same_program(other) and not elsewhere:
            return set()  # the deploy may have removed some of them
        names -= {*_count_running([(other, other_store)]), *targets.keys() - elsewhere}
    return names


def _to_loss_rows(workers: list[_Worker]) -> list[m.LossRow]:
    losses: dict[tuple[str, str], set[str]] = defaultdict(set)
    for worker in workers:
        for key, store_ids in worker.losses.items():
            losses[key] |= store_ids
    return [
        m.LossRow(name, kind, len(store_ids), sorted(store_ids)[:ROWS_MAX])
        for (name, kind), store_ids in sorted(losses.items())
    ]


def _to_state(progress: ProjectionProgress, version: int, *, is_running: bool) -> m.ProjectionState:
    if progress.failure:
        return "failing"
    if progress.loss:
        return "incomplete"
    if not is_running:
        return "unserved"
    if progress.waiting_since:
        return "behind"
    if progress.built is not None and progress.built < version:
        return "outdated"
    return "starting" if progress.checkpoint is None else "current"


def _to_rows(
    page: list[_Projection], reader: Identity, heads: Heads, summarize: Summarize
) -> list[m.ProjectionRow]:
    positions = heads({item.store_id for item in page})
    failing_ids = {item.store_id for item in page if item.progress.failure}
    summaries: dict[str, StoreSummary] = {}
    for store_ids in batched(failing_ids, PAGE_STORES, strict=False):
        summaries |= summarize(store_ids)  # a sample may be older than an erasure
    return [_to_row(p, positions.get(p.store_id), summaries.get(p.store_id), reader) for p in page]


def _to_row(
    projection: _Projection, head: int | None, summary: StoreSummary | None, reader: Identity
) -> m.ProjectionRow:
    progress, worker = projection.progress, projection.worker.record
    checkpoint, failure = progress.checkpoint, progress.failure
    last_erasure = find_last_erasure(summary.erasures) if summary else inf
    may_read = "admin" in reader.rights or reader.name == worker.token
    if failure and may_read and worker.state == "running" and failure.last_erasure >= last_erasure:
        failure = replace(failure, error=mask_secrets(failure.error))  # any client can report
    elif failure:
        failure = failure.strip_texts()
    return m.ProjectionRow(
        store_id=projection.store_id,
        name=projection.name,
        state=projection.state,
        version=projection.version,
        built=progress.built,
        checkpoint=checkpoint,
        lag=None if head is None or checkpoint is None else max(0, head - checkpoint),
        waiting_since=progress.waiting_since,
        failure=failure,
        worker=worker.identity.name,
        worker_id=worker.id.hex(),
        loss=projection.loss,
        skipped=progress.skipped,
        last_skipped=progress.last_skipped,
    )

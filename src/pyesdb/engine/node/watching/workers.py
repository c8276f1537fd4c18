"""Keeps the reports of a node's workers in memory, for the console, the HTTP API and the metrics.

Invariants:
- A token's workers report only the stores that the token may read.
- All reports take at most `BYTES_MAX`, and the reports of one token half of that. The reports of
  ended workers are evicted first. The last quarter is reserved for stores with a problem.
- An error's text is returned only while its worker runs, because it may quote an event, and an
  older node that asks for the reports does not hide it after an erasure.
"""

import threading
import time
from collections import Counter
from collections.abc import Collection
from datetime import datetime, timedelta

from msgspec import Struct, field
from msgspec.structs import replace

from pyesdb.engine.node.watching.feed import Feed
from pyesdb.engine.node.watching.holds import find_holds
from pyesdb.model.calls.administration import ListHolds
from pyesdb.model.calls.worker_reports import (
    NodeWorkers,
    ProjectionProgress,
    ServedStore,
    WorkerIdentity,
    WorkerRecord,
    WorkerReport,
    WorkerState,
)
from pyesdb.model.durations import to_datetime
from pyesdb.runtime.telemetry.clock import now_us

ENDED_S = 3600.0
"""How long a worker that has stopped, or is gone, stays listed."""
ENDED_MAX, ENDED_PER_NAME = 200, 10
"""How many ended workers stay listed: in all, and for each token, name and declaration."""
SILENT_S = 10.0
"""A worker counts as silent if it has not pulled for this long after a notification."""
BYTES_MAX = 64 << 20
_STORE_BYTES, _PROJECTION_BYTES, _FAILURE_BYTES, _CHARACTER_BYTES = 250, 150, 400, 4
_DIGEST_BYTES, _LOSS_BYTES = 50, 300
"""The estimated memory of the parts of a report."""


class _Worker(Struct, eq=False):
    id: bytes
    token: str
    identity: WorkerIdentity
    feed: Feed | None
    """None once the worker has ended."""
    since: datetime
    has_left: bool = False
    bytes: int = 0
    stores: dict[str, ServedStore] = field(default_factory=dict[str, ServedStore])
    is_partial: bool = False


class WorkerRegistry:
    """The workers that have opened a feed on this node. Thread-safe."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._started_at = _now()
        self._workers: dict[tuple[str, bytes], _Worker] = {}
        self._bytes = 0
        self._token_bytes: Counter[str] = Counter()

    def on_opened(self, feed: Feed, report: WorkerReport | None) -> None:
        """Register the worker of a new feed. The worker then reports all its stores again."""
        if report is None or report.identity is None:
            return
        token, identity = feed.rights.name, report.identity
        worker = _Worker(feed.worker, token, identity, feed, _now())
        names = *identity.consumers, *(name for name, _ in identity.projections)
        size = sum([_PROJECTION_BYTES + _text_bytes(name) for name in names])
        with self._mutex:
            if previous := self._workers.get((token, worker.id)):
                self._drop(previous)
            self._drop_old_workers()
            if self._make_room(token, size, BYTES_MAX):
                self._charge(worker, size)
            else:
                worker.identity = replace(identity, consumers=(), projections=())
                worker.is_partial = True
            self._workers[token, worker.id] = worker

    def on_ended(self, feed: Feed) -> None:
        """Record that a feed has ended. Must not block, because commits need the caller's mutex."""
        if worker := self._find(feed):
            worker.since, worker.feed = _now(), None

    def _find(self, feed: Feed) -> _Worker | None:
        worker = self._workers.get((feed.rights.name, feed.worker))
        return worker if worker is not None and worker.feed is feed else None

    def record(self, feed: Feed, report: WorkerReport | None, *, leaves: bool) -> None:
        """Apply the report of a `Pull`. With `leaves`, the worker is shutting down cleanly."""
        if report is None and not leaves:
            return
        with self._mutex:
            if (worker := self._find(feed)) is None:
                return
            worker.has_left = leaves
            for store_id in report.left if report else ():
                self._remove_store(worker, store_id)
            for store in report.stores if report else ():
                if feed.rights.may_read(store.store_id):
                    self._put_store(worker, store, may_write=feed.rights.may_write(store.store_id))

    def _put_store(self, worker: _Worker, store: ServedStore, *, may_write: bool) -> None:
        identity = worker.identity
        if len(store.projections) != len(identity.projections):
            return
        if identity.consumers and not may_write:
            store = replace(store, paused=tuple(range(len(identity.consumers))))
        size, previous = _estimate_size(store), worker.stores.get(store.store_id)
        growth = size - _estimate_size(previous) if previous else size
        if growth > 0:
            limit = BYTES_MAX if store.has_problem else BYTES_MAX * 3 // 4
            if not self._make_room(worker.token, growth, limit):
                self._remove_store(worker, store.store_id)  # a stale state would mislead
                worker.is_partial = True
                return
        worker.stores[store.store_id] = store
        self._charge(worker, growth)

    def _remove_store(self, worker: _Worker, store_id: str) -> None:
        if store := worker.stores.pop(store_id, None):
            self._charge(worker, -_estimate_size(store))

    def _charge(self, worker: _Worker, size: int) -> None:
        worker.bytes += size
        self._bytes += size
        self._token_bytes[worker.token] += size

    def _make_room(self, token: str, size: int, limit: int) -> bool:
        """Drop ended workers, the oldest first, until `size` more bytes fit."""
        while (over_share := self._token_bytes[token] + size > limit // 2) or (
            self._bytes + size > limit
        ):
            ended = [
                worker for worker in self._list_ended() if worker.token == token or not over_share
            ]
            if not ended:
                return False
            self._drop(ended[-1])
        return True

    def _list_ended(self) -> list[_Worker]:
        """Return the ended workers, the latest first."""
        ended = [worker for worker in self._workers.values() if worker.feed is None]
        return sorted(ended, key=lambda worker: worker.since, reverse=True)

    def _drop_old_workers(self) -> None:
        cutoff, counts = _now() - timedelta(seconds=ENDED_S), Counter[object]()
        by_token: dict[str, list[_Worker]] = {}
        for worker in self._list_ended():
            identity = worker.identity
            key = worker.token, identity.name, identity.consumers, identity.projections
            counts[key] += 1
            if worker.since < cutoff or counts[key] > ENDED_PER_NAME:
                self._drop(worker)
            else:
                by_token.setdefault(worker.token, []).append(worker)
        # Evict from the token with the most workers, so that it cannot hide another token's crash.
        for _ in range(sum(map(len, by_token.values())) - ENDED_MAX):
            self._drop(max(reversed(by_token.values()), key=len).pop())

    def _drop(self, worker: _Worker) -> None:
        del self._workers[worker.token, worker.id]
        self._charge(worker, -worker.bytes)
        if not self._token_bytes[worker.token]:
            del self._token_bytes[worker.token]

    def list_holds(self, request: ListHolds) -> list[tuple[str, int]]:
        """See `ListHolds`. A worker holds no store whose report was dropped for lack of memory."""
        holds: list[tuple[str, int]] = []
        with self._mutex:
            for worker in self._workers.values():
                feed, store = worker.feed, worker.stores.get(request.store_id)
                if feed is not None and (store or not worker.is_partial):
                    holds += find_holds(request, feed, worker.identity, store)
        return holds

    def describe(self, store_ids: Collection[str] | None) -> NodeWorkers:
        """Return all workers, with their work in these stores, or in all stores."""
        with self._mutex:
            self._drop_old_workers()
            records = [_to_record(worker, store_ids) for worker in self._workers.values()]
        return NodeWorkers(self._started_at, list(map(_strip_stale_texts, records)))


def _to_record(worker: _Worker, store_ids: Collection[str] | None) -> WorkerRecord:
    feed, since, known = worker.feed, worker.since, worker.stores
    state: WorkerState = "running" if feed else "stopped" if worker.has_left else "gone"
    if feed and (silent_s := time.monotonic() - feed.notified_at) >= SILENT_S:
        state, since = "silent", _now() - timedelta(seconds=silent_s)
    stores = list(known.values() if store_ids is None else filter(None, map(known.get, store_ids)))
    fields = worker.id, worker.token, worker.identity
    return WorkerRecord(*fields, state, since, worker.is_partial, stores)


def _strip_stale_texts(record: WorkerRecord) -> WorkerRecord:
    if record.state == "running":
        return record
    stores = [
        replace(store, projections=tuple(map(_strip_texts, store.projections)))
        if store.has_problem
        else store
        for store in record.stores
    ]
    return replace(record, stores=stores)


def _strip_texts(progress: ProjectionProgress) -> ProjectionProgress:
    return replace(progress, failure=progress.failure and progress.failure.strip_texts())


def _estimate_size(store: ServedStore) -> int:
    size = _STORE_BYTES + len(store.store_id) + 40 * len(store.paused)
    size += _LOSS_BYTES * len(store.losses)
    for projection in store.projections:
        size += _PROJECTION_BYTES + _DIGEST_BYTES + (_LOSS_BYTES if projection.loss else 0)
        if failure := projection.failure:
            names = failure.event.type + failure.event.stream if failure.event else ""
            size += _FAILURE_BYTES + _text_bytes(failure.error) + _text_bytes(names)
    return size


def _text_bytes(text: str) -> int:
    return len(text) if text.isascii() else _CHARACTER_BYTES * len(text)


def _now() -> datetime:
    return to_datetime(now_us())

"""Statistics of all stores, for monitoring.

Invariants: sampling does not count as use, and leaves no store open that was closed. A store is
read only when it has changed, so an idle store costs a few system calls. A closed store is opened
only if it has no current summary (`summaries.cache`). Only a store's home applies waiting entries
for a sample.
"""

import os
import threading
import time
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from pyesdb.engine.node.catalog.catalog import Record
from pyesdb.engine.node.lifecycle.handlers import Handler, RequestContext
from pyesdb.engine.node.lifecycle.listing import Visible, allow_all, status_of
from pyesdb.engine.node.node import Node
from pyesdb.engine.node.replicas.files import has_waiting
from pyesdb.engine.node.summaries.reading import StoreFacts, read_facts
from pyesdb.engine.sqlite import cipher
from pyesdb.engine.sqlite.files import content_stamp, read_identity
from pyesdb.engine.store import damage
from pyesdb.engine.store.reader import open_file
from pyesdb.model.calls.administration import ListFigures
from pyesdb.model.calls.monitoring import ListSamples, StoreSample
from pyesdb.model.errors import PyesdbError, StoreStarting
from pyesdb.model.results import StoreFigures, StoreStatus

BUDGET_S = 5.0
"""Each call reads changed stores for at most this long. Unread stores keep their old sample."""
CHECKS_S = 5.0
"""After its budget, a call checks the files of the remaining stores for at most this long. On a
busy node each system call waits for the GIL, so thousands of checks could outlast a scrape."""

Stamp = tuple[int, ...]
"""The size and modification time of a store's file and of its WAL."""


class _CachedSample(NamedTuple):
    sample: StoreSample
    record: Record
    path: str
    checked_stamp: Stamp = ()
    """The stamp when the status was last checked."""
    stamp: Stamp = ()
    """The stamp before the store was last read."""
    applied: int = 0
    """The last entry at the time of that read. A stamp alone misses a commit in progress."""
    read_at: float = 0.0


class StoreSampler:
    """Caches the most recently read statistics of a node's stores."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        """Held while all stores are sampled, so that two callers do not read the same stores."""
        self._cache: dict[int, _CachedSample] = {}
        """The latest sample of each store, by incarnation."""
        self._skipped_at: dict[int, float] = {}
        """Since when calls have had no time to check a store. These stores come first."""

    def handlers(self) -> tuple[Handler[Any], ...]:
        """Return the handlers of the requests for statistics."""
        return Handler(ListFigures, self._list_figures), Handler(ListSamples, self._list_samples)

    def _list_figures(self, context: RequestContext, _: ListFigures) -> list[StoreFigures]:
        samples = self.all(context.node, context.visible)
        return [sample.figures for sample in samples if not sample.is_late]

    def _list_samples(self, context: RequestContext, request: ListSamples) -> list[StoreSample]:
        samples = self.all(context.node, first_reads_s=request.first_reads_s)
        return [sample for sample in samples if not sample.is_late]

    def all(
        self, node: Node, visible: Visible = allow_all, first_reads_s: float | None = None
    ) -> list[StoreSample]:
        """Sample all visible stores on this node, in order of their ids.

        A caller that samples periodically passes `first_reads_s`, which limits the time spent on
        stores that were never read. Unchanged stores then keep their status without a new check.
        """
        node.check()
        with self._mutex:
            records = [r for r in node.catalog.records().values() if r.exists and _is_here(node, r)]
            for incarnation in set(self._cache).difference([r.incarnation for r in records]):
                del self._cache[incarnation]
                self._skipped_at.pop(incarnation, None)
                node.use_summaries().forget(incarnation)
            candidates = [
                self._load_sample(node, record) for record in records if visible(record.store_id)
            ]
            deadline = time.monotonic() + BUDGET_S
            first_reads_left_s = BUDGET_S if first_reads_s is None else first_reads_s
            samples: list[StoreSample] = []
            for cached in sorted(candidates, key=self._read_priority):
                started = time.monotonic()
                if started >= deadline + CHECKS_S and _seems_healthy(node, cached):
                    self._skipped_at.setdefault(cached.record.incarnation, started)
                    samples.append(cached.sample)
                    continue
                self._skipped_at.pop(cached.record.incarnation, None)
                may_read = started < deadline and (cached.read_at > 0 or first_reads_left_s > 0)
                keeps_status = first_reads_s is not None or _is_plain_and_readable(cached.path)
                if keeps_status and _can_reuse_sample(node, cached, may_read=may_read):
                    samples.append(cached.sample)
                    continue
                samples.append(self._refresh_sample(node, cached, may_read=may_read))
                if not cached.read_at:
                    first_reads_left_s -= time.monotonic() - started
            return sorted(samples, key=lambda sample: sample.figures.store_id)

    def _read_priority(self, cached: _CachedSample) -> tuple[bool, float, float, int]:
        """Sort skipped stores first, failed ones last, and others by their sample's age."""
        skipped_at = self._skipped_at.get(cached.record.incarnation, inf)
        changed_at = max(cached.checked_stamp[1::2], default=0)
        return bool(cached.sample.reason), skipped_at, cached.read_at, -changed_at

    def sample_store(self, node: Node, record: Record) -> StoreSample | None:
        """Sample one store without waiting for `all`; None if its replica is missing or late."""
        cached = self._load_sample(node, record)
        if node.replication is not None and not os.path.exists(cached.path):
            return None
        sample = self._refresh_sample(node, cached, may_read=True)
        return None if sample.is_late else sample

    def _load_sample(self, node: Node, record: Record) -> _CachedSample:
        cached = self._cache.get(record.incarnation)
        if cached is not None and cached.record is record:
            return cached
        path = str(node.layout.file(record.store_id))
        if cached is not None:
            return cached._replace(record=record, path=path, checked_stamp=())
        figures = StoreFigures(record.store_id, StoreStatus.STARTING)
        return _CachedSample(StoreSample(record.incarnation, figures), record, path)

    def _refresh_sample(self, node: Node, cached: _CachedSample, *, may_read: bool) -> StoreSample:
        """Check the status of a store, and read the store again if it has changed."""
        record = cached.record
        stamp, applied = content_stamp(cached.path), _last_applied(node, record)
        status, reason = status_of(node, record)
        sample = cached.sample
        is_late = status is not StoreStatus.FAILED and _has_waiting(node, record)
        has_changed = stamp != cached.stamp or applied > cached.applied
        if is_late:
            has_changed = _is_home(node, record)
        if has_changed and may_read and status is not StoreStatus.STARTING:
            try:
                sample = _find_sample(node, record, status) or _peek_sample(node, record)
                is_late = False
                cached = cached._replace(stamp=stamp, applied=applied, read_at=time.monotonic())
                if status is StoreStatus.FAILED:  # reading has fetched a missing replica
                    status, reason = status_of(node, record)
            except PyesdbError:  # the status reports the cause
                status, reason = status_of(node, record)
        size = sum(stamp[::2])
        figures = replace(sample.figures, store_id=record.store_id, status=status, file_bytes=size)
        sample = replace(
            sample, incarnation=record.incarnation, figures=figures, reason=reason, is_late=is_late
        )
        if sample == cached.sample:  # callers detect a change by identity
            sample = cached.sample
        self._cache[record.incarnation] = cached._replace(sample=sample, checked_stamp=stamp)
        return sample


def _is_here(node: Node, record: Record) -> bool:
    """Whether this process owns the store, or this node is assigned to it or has its folder."""
    if node.replication is None:
        return node.owns(record.store_id)
    is_assigned = node.replication.keeps(record.incarnation)
    return is_assigned or node.layout.folder(record.store_id).exists()


def _has_waiting(node: Node, record: Record) -> bool:
    return node.replication is not None and has_waiting(node, record)


def _is_home(node: Node, record: Record) -> bool:
    return node.replication is None or node.replication.is_home(record.incarnation)


def _seems_healthy(node: Node, cached: _CachedSample) -> bool:
    """Whether a store passed its last check, and has reported no fault since. Needs no file."""
    runtime = node.running(cached.record.store_id)
    if runtime is not None and runtime.health.failure:
        return False
    return bool(cached.checked_stamp) and not cached.sample.reason


def _is_plain_and_readable(path: str) -> bool:
    """Whether an unchanged file needs no `status_of`, which costs many times as much."""
    folder = path.removesuffix(os.path.basename(path))
    has_note = os.access(folder + damage.NAME, os.F_OK)
    return os.access(path, os.R_OK) and not (has_note or os.access(folder + cipher.CHECK, os.F_OK))


def _can_reuse_sample(node: Node, cached: _CachedSample, *, may_read: bool) -> bool:
    if cached.sample.reason or content_stamp(cached.path) != cached.checked_stamp:
        return False
    runtime = node.running(cached.record.store_id)
    if runtime is not None and (
        runtime.health.failure or runtime.applier.newest_entry > cached.applied
    ):
        return False
    if cached.sample.is_late != _has_waiting(node, cached.record):
        return False
    if cached.sample.is_late:
        return not _is_home(node, cached.record)
    return cached.checked_stamp == cached.stamp or not may_read


def _last_applied(node: Node, record: Record) -> int:
    runtime = node.running(record.store_id)
    return 0 if runtime is None else runtime.applier.newest_entry


def _find_sample(node: Node, record: Record, status: StoreStatus) -> StoreSample | None:
    """Return a store's cached sample, unless it lacks the reason of a parked event."""
    if status is StoreStatus.FAILED or _has_waiting(node, record):
        return None
    facts = node.use_summaries().find(record)
    if facts is None:
        return None
    pairs = zip(facts.sample.figures.subscriptions, facts.sample.subscriptions, strict=True)
    lacks_reason = any(counts.parked and not details.last_reason for counts, details in pairs)
    return None if lacks_reason else facts.sample


def _peek_sample(node: Node, record: Record) -> StoreSample:
    """Read a store. If this read has opened the store, close it again."""
    path, summaries = node.layout.file(record.store_id), node.use_summaries()
    runtime = node.running(record.store_id)
    is_idle = runtime is None or not (runtime.files.is_open or runtime.health.failure)
    if node.replication and is_idle and path.exists() and not has_waiting(node, record):
        # Read the file directly: a runtime would follow the log. Only faulty replicas need one.
        with suppress(PyesdbError):
            return summaries.read_and_save(path, partial(_read_replica, path, record)).sample
    with node.open_stores.visit(record.store_id):
        return summaries.peek(node.runtime_in_any_state(record.store_id, 0.0)).sample


def _read_replica(path: Path, record: Record) -> StoreFacts:
    with open_file(path) as reader:
        if read_identity(reader.connection).get("incarnation") != record.incarnation:
            raise StoreStarting(f"{path} still belongs to an earlier store. Try again.")
        return read_facts(reader, record.incarnation)

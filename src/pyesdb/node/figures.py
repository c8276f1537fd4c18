"""The figures of all stores, for monitoring.

Invariants: asking for them does not count as use, and leaves no store open that was closed. The
figures of a store are read only when it has changed, so an idle store costs two calls of `stat`.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from pyesdb.model.administration import ListFigures
from pyesdb.model.durations import to_datetime
from pyesdb.model.errors import PyesdbError
from pyesdb.model.monitoring import ListSamples, StoreSample, SubscriptionSample
from pyesdb.model.mutexes import new_lock
from pyesdb.model.results import StoreFigures, StoreStatus, SubscriptionFigures
from pyesdb.node.lifecycle.handlers import Handler, RequestContext
from pyesdb.node.lifecycle.listing import Visible, everything, status_of
from pyesdb.node.replicas.copies import reading_file
from pyesdb.node.upkeep.stamps import content_stamp
from pyesdb.sqlite.files import identity_of
from pyesdb.store.reading import answers
from pyesdb.store.reading.browsing.deliveries import subscription_state

if TYPE_CHECKING:
    from pyesdb.node.catalog.catalog import Record
    from pyesdb.node.node import Node
    from pyesdb.store.reader import Reader

BUDGET_S = 5.0
"""How long one call reads changed stores. The others keep their former figures until the next."""
SUBSCRIPTIONS_MAX = 100
"""Subscriptions of one store that are described."""

Stamp = tuple[int, ...]
"""Size and time of the last change, of a store's file and of its log."""


class _Known(NamedTuple):
    sample: StoreSample
    record: Record
    path: str
    seen: Stamp = ()
    """The stamp when the status was last checked."""
    stamp: Stamp = ()
    """The stamp before the store was last read."""
    applied: int = 0
    """The last entry that this process had applied then. The files change before a commit ends."""
    read: float = 0.0


class Figures:
    """The figures of the stores of one node, as they were read last."""

    def __init__(self) -> None:
        self._mutex = new_lock()
        """Held while all stores are sampled, so that two callers do not read the same stores."""
        self._known: dict[int, _Known] = {}
        """By incarnation."""

    def handlers(self) -> tuple[Handler[Any], ...]:
        """The requests that these figures answer."""
        return Handler(ListFigures, self._list_figures), Handler(ListSamples, self._list_samples)

    def _list_figures(self, context: RequestContext, _: ListFigures) -> list[StoreFigures]:
        return [sample.figures for sample in self.all(context.node, context.visible)]

    def _list_samples(self, context: RequestContext, request: ListSamples) -> list[StoreSample]:
        return self.all(context.node, first_reads_s=request.first_reads_s)

    def all(
        self, node: Node, visible: Visible = everything, first_reads_s: float | None = None
    ) -> list[StoreSample]:
        """Sample all visible stores that are here, in order of their ids.

        A caller that samples periodically passes `first_reads_s`. It limits the time for stores
        that were never read, and lets an unchanged store keep its status without a new check.
        """
        node.check()
        with self._mutex:
            records = [r for r in node.catalog.records().values() if r.exists and _is_here(node, r)]
            for incarnation in set(self._known).difference([r.incarnation for r in records]):
                del self._known[incarnation]
            found = [self._former(node, record) for record in records if visible(record.store_id)]
            end = time.monotonic() + BUDGET_S
            first_reads_left_s = BUDGET_S if first_reads_s is None else first_reads_s
            samples: list[StoreSample] = []
            for known in sorted(found, key=_urgency):
                began = time.monotonic()
                may_read = began < end and (known.read > 0 or first_reads_left_s > 0)
                is_periodic = first_reads_s is not None
                if is_periodic and _is_current(node, known, may_read=may_read):
                    samples.append(known.sample)
                    continue
                samples.append(self._sample(node, known, may_read=may_read))
                if not known.read:
                    first_reads_left_s -= time.monotonic() - began
            return sorted(samples, key=lambda sample: sample.figures.store_id)

    def one(self, node: Node, record: Record) -> StoreSample | None:
        """Sample one store without waiting for `all`. Returns None if this node has no copy."""
        known = self._former(node, record)
        if node.replication is not None and not os.path.exists(known.path):
            return None
        return self._sample(node, known, may_read=True)

    def _former(self, node: Node, record: Record) -> _Known:
        known = self._known.get(record.incarnation)
        if known is not None and known.record is record:
            return known
        path = str(node.layout.file(record.store_id))
        if known is not None:
            return known._replace(record=record, path=path, seen=())
        figures = StoreFigures(record.store_id, StoreStatus.STARTING)
        return _Known(StoreSample(record.incarnation, figures), record, path)

    def _sample(self, node: Node, known: _Known, *, may_read: bool) -> StoreSample:
        """Check the status of a store, and read the store again if it has changed."""
        record = known.record
        stamp, applied = content_stamp(known.path), _applied(node, record)
        status, reason = status_of(node, record)
        sample = known.sample
        has_changed = stamp != known.stamp or applied > known.applied
        if has_changed and may_read and status is not StoreStatus.STARTING:
            try:
                sample = _peek(node, record, status)
                known = known._replace(stamp=stamp, applied=applied, read=time.monotonic())
                if status is StoreStatus.FAILED:  # reading has fetched a missing copy
                    status, reason = status_of(node, record)
            except PyesdbError:  # the status says why
                status, reason = status_of(node, record)
        size = sum(stamp[::2])
        figures = replace(sample.figures, store_id=record.store_id, status=status, file_bytes=size)
        sample = replace(sample, incarnation=record.incarnation, figures=figures, reason=reason)
        if sample == known.sample:  # callers detect a change by identity
            sample = known.sample
        self._known[record.incarnation] = known._replace(sample=sample, seen=stamp)
        return sample


def _is_here(node: Node, record: Record) -> bool:
    """Whether this directory is to have a store, or has it. In a cluster, others may keep it."""
    kept = node.replication is None or node.replication.keeps(record.incarnation)
    return kept or node.layout.folder(record.store_id).exists()


def _urgency(known: _Known) -> tuple[bool, float, int]:
    """Sort failed stores last, and otherwise by the age of their figures and their last change."""
    return bool(known.sample.reason), known.read, -max(known.seen[1::2], default=0)


def _is_current(node: Node, known: _Known, *, may_read: bool) -> bool:
    """Whether a new sample of a store would show nothing new."""
    if known.sample.reason or content_stamp(known.path) != known.seen:
        return False
    running = node.running(known.record.store_id)
    if running is not None and (running.failure or running.applier.newest > known.applied):
        return False
    return known.seen == known.stamp or not may_read


def _applied(node: Node, record: Record) -> int:
    running = node.running(record.store_id)
    return 0 if running is None else running.applier.newest


def _peek(node: Node, record: Record, status: StoreStatus) -> StoreSample:
    """Read a store, and close it again if only this read has opened it."""
    path = node.layout.file(record.store_id)
    if node.replication and node.running(record.store_id) is None and path.exists():
        # A runtime would follow the log. It is needed only to replace a faulty replica.
        with suppress(PyesdbError), reading_file(path) as reader:
            if identity_of(reader.connection).get("incarnation") == record.incarnation:
                return _read(reader, record.store_id, status)
    with node.opened.visit(record.store_id):
        runtime = node.runtime(record.store_id, 0.0)
        return runtime.peek(lambda reader: _read(reader, record.store_id, status), is_brief=True)


def _read(reader: Reader, store_id: str, status: StoreStatus) -> StoreSample:
    stats = answers.stats(reader)
    with reader.transaction():
        names = reader.all("subscriptions_after", "", SUBSCRIPTIONS_MAX)
        states = [subscription_state(reader, name) for name, _ in names]
        last = reader.all("created_at", stats.position)
    subscriptions = [
        SubscriptionFigures(
            s.name, s.lag, s.in_flight, s.parked, s.consumers, s.deferred, s.next_deferred
        )
        for s in [state.info for state in states]
    ]
    counts = stats.events, stats.streams, stats.bytes, stats.position
    return StoreSample(
        incarnation=0,
        figures=StoreFigures(store_id, status, *counts, 0, tuple(subscriptions)),
        is_read=True,
        last_event=to_datetime(last[0][1]) if last else None,
        subscription_count=stats.subscriptions,
        subscriptions=tuple(
            SubscriptionSample(s.info.position, s.waiting_since, s.last_reason, s.blocked)
            for s in states
        ),
    )

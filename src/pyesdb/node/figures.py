"""The figures of all stores, for monitoring.

Invariants: asking for them does not count as use, so idle stores are closed. The figures of a store
are read only when its files have changed, so idle stores cost two calls of `stat`.
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from pyesdb.model.errors import PyesdbError
from pyesdb.model.mutexes import new_lock
from pyesdb.model.results import StoreFigures, StoreStatus, SubscriptionFigures
from pyesdb.node.lifecycle.listing import Visible, everything, status_of
from pyesdb.store.reading import answers

if TYPE_CHECKING:
    from pyesdb.node.catalog.catalog import Record
    from pyesdb.node.node import Node
    from pyesdb.store.reader import Reader

BUDGET_S = 5.0
"""How long one call reads changed stores. The others keep their former figures until the next."""
SUBSCRIPTIONS_MAX = 100
"""Subscriptions of one store that are described."""


class _Known(NamedTuple):
    figures: StoreFigures
    stamp: tuple[int, ...]
    """Sizes and times of the files before they were read."""
    read: float


class Figures:
    """The figures of the stores of one node, as they were read last."""

    def __init__(self) -> None:
        self._mutex = new_lock()
        self._known: dict[int, _Known] = {}
        """By incarnation."""

    def all(self, node: Node, visible: Visible = everything) -> list[StoreFigures]:
        """The figures of all visible stores that are here, by id; 0 if a store was never read."""
        node.check()
        with self._mutex:
            records = [r for r in node.catalog.records().values() if r.exists and _is_here(node, r)]
            former = {r.incarnation: k for r in records if (k := self._known.get(r.incarnation))}
            shown = [r for r in records if visible(r.store_id)]
            oldest = sorted(shown, key=lambda r: _read_at(former.get(r.incarnation)))
            end = time.monotonic() + BUDGET_S
            found = {r.incarnation: _known(node, r, former, end) for r in oldest}
            self._known = former | found
            return sorted((k.figures for k in found.values()), key=lambda f: f.store_id)


def _is_here(node: Node, record: Record) -> bool:
    """Whether this directory is to have a store, or has it. In a cluster, others may keep it."""
    kept = node.replication is None or node.replication.keeps(record.incarnation)
    return kept or node.layout.folder(record.store_id).exists()


def _read_at(known: _Known | None) -> float:
    return 0.0 if known is None else known.read


def _known(node: Node, record: Record, former: dict[int, _Known], end: float) -> _Known:
    """What is known of a store now; read again if it has changed and there is time."""
    status, _ = status_of(node, record)
    stamp = _stamp(node.layout.file(record.store_id))
    known = former.get(record.incarnation) or _Known(StoreFigures(record.store_id, status), (), 0.0)
    if known.stamp != stamp and status is not StoreStatus.STARTING and time.monotonic() < end:
        try:
            runtime = node.runtime(record.store_id, 0.0)
            found = runtime.peek(lambda reader: _read(reader, record.store_id, status))
            known = _Known(found, stamp, time.monotonic())
        except PyesdbError:  # the status says why
            pass
    same = known.figures
    if (same.store_id, same.status, same.file_bytes) != (record.store_id, status, sum(stamp[::2])):
        same = StoreFigures(
            record.store_id, status, same.events, same.streams, same.bytes, same.position,
            sum(stamp[::2]), same.subscriptions,
        )  # fmt: skip
    return known._replace(figures=same)


def _stamp(path: Path) -> tuple[int, ...]:
    """Size and time of the last change, of the file and of its log."""
    found: list[int] = []
    for name in (path, f"{path}-wal"):
        try:
            status = os.stat(name)
        except OSError:
            found += [0, 0]
        else:  # an open store has an empty log, and a closed one none: that is no change
            found += [status.st_size, status.st_mtime_ns if status.st_size else 0]
    return tuple(found)


def _read(reader: Reader, store_id: str, status: StoreStatus) -> StoreFigures:
    stats = answers.stats(reader)
    subscriptions = answers.subscriptions(reader, SUBSCRIPTIONS_MAX) if stats.subscriptions else []
    return StoreFigures(
        store_id,
        status,
        stats.events,
        stats.streams,
        stats.bytes,
        stats.position,
        0,
        tuple(
            SubscriptionFigures(s.name, s.lag, s.in_flight, s.parked, s.consumers)
            for s in subscriptions
        ),
    )

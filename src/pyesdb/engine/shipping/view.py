"""The state of a database's backups: the newest index, with all later packs applied.

Shippers, folds and restores derive all their state from a view, so a crash needs no recovery.

Invariant: a pack is applied after every pack that its writer had seen.
"""

import os
from array import array
from collections import defaultdict
from collections.abc import Container, Iterator
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import IO

from msgspec.structs import replace

from pyesdb.engine.shipping import objects
from pyesdb.engine.shipping.bucket import Bucket, DamagedObjectError, read_ahead
from pyesdb.engine.shipping.history import History, Part, Span
from pyesdb.engine.shipping.objects import AUDIT_MAX, Index, Pack
from pyesdb.model.continuous_backup import BackupWindow
from pyesdb.model.errors import Corrupt
from pyesdb.runtime.telemetry.log import backup_logger as logger

HEADER_BYTES = 64 << 10
"""The first frame of most packs fits into this size."""
LOST_LOG = "The backup's index and all its packs are missing"


class _FoldedError(Exception):
    """A fold has deleted an object while the view was reading."""


class EntrySpool:
    """The entries of all packs in a temporary file, grouped by span."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._offsets: defaultdict[tuple[int, str], array[int]] = defaultdict(lambda: array("q"))
        self.after: dict[tuple[int, str], int] = {}
        """The entry that precedes the first frame, by incarnation and span."""

    def clear(self) -> None:
        """Drop all frames."""
        self._file.truncate(0)
        self._offsets.clear()
        self.after.clear()

    def add(self, part: Part, frame: bytes) -> None:
        """Store the next frame of a span."""
        key = part.incarnation, part.span
        self.after.setdefault(key, part.after)
        self._offsets[key].extend((self._file.seek(0, os.SEEK_END), len(frame)))
        self._file.write(frame)

    def frames(self, incarnation: int, span: str) -> Iterator[bytes]:
        """Yield the frames of a span. Frames may overlap."""
        places = self._offsets[incarnation, span]
        for offset, size in zip(places[::2], places[1::2], strict=True):
            self._file.seek(offset)
            yield self._file.read(size)


class BucketView:
    """The state of a database's folder in the bucket. Without `spool`, no entries are read."""

    def __init__(self, bucket: Bucket, spool: EntrySpool | None = None) -> None:
        self.bucket = bucket
        self._spool = spool
        self.generation = 0
        """Increases whenever a span may have lost entries."""
        self.names: set[str] = set()
        """The packs and indexes at the last `refresh`."""
        self._downloads: dict[str, Iterator[Iterator[bytes]]] = {}
        """The pack downloads of the current `refresh`, by node."""
        self._reset(Index(objects.VERSION))

    def _reset(self, index: Index) -> None:
        self.index = index
        self.folded_packs = dict(index.packs)
        """The last pack of each node that the stored index includes."""
        self._applied_packs: set[str] = set()
        self.lost: list[str] = []
        """The missing and damaged packs."""
        self.intact_until = 0
        """The time of the pack before the first lost pack."""
        self.erased: set[int] = set()
        """The incarnations whose erased data stays in the bucket until the next fold."""
        self.oldest_time: int | None = None
        """The time of the first pack that is not folded yet."""
        self.size = 0
        """The bytes of entries in the packs."""
        self.generation += 1
        if self._spool is not None:
            self._spool.clear()

    @property
    def spool(self) -> EntrySpool:
        """The entries of the packs. Only a view that reads entries has them."""
        assert self._spool is not None
        return self._spool

    def refresh(self) -> BucketView:
        """Apply the bucket's new indexes and packs. Raises Corrupt if the index is lost."""
        known_packs = sum(self.index.packs.values())  # includes the folded packs
        while True:
            with suppress(_FoldedError):
                self._refresh()
                break
        if sum(self.index.packs.values()) < known_packs:
            logger.warning(
                "Backup data has disappeared from the bucket. Check its lifecycle rules. "
                "`pyesdb backup list` shows the times that can still be restored."
            )
        return self

    def read_index(self) -> BucketView:
        """Read the newest index, and none of the packs after it."""
        while True:
            with suppress(_FoldedError):
                self._reset(self._read_index(self._list_objects()))
                return self

    def _refresh(self) -> None:
        number = self._list_objects()
        if number != self.index.number or not self._applied_packs <= self.names:
            self._reset(self._read_index(number))
        matches = filter(None, map(objects.PACK_NAME.fullmatch, self.names))
        packs = sorted((int(match[2]), match[1]) for match in matches)
        size = None if self._spool else HEADER_BYTES
        for node, last in {node: last for last, node in packs}.items():
            numbers = range(self.index.packs.get(node, 0) + 1, last + 1)
            names = map(partial(objects.pack_name, node), numbers)
            self._downloads[node] = read_ahead(self.bucket, names, size)
        try:
            for last, node in packs:
                self._apply_up_to(node, last)
        finally:
            self._downloads.clear()

    def _list_objects(self) -> int:
        """List the packs and indexes. Returns the number of the newest index, or 0."""
        self.names = set(self.bucket.names(objects.LOG))
        matches = filter(None, map(objects.INDEX_NAME.fullmatch, self.names))
        return max((int(match[1]) for match in matches), default=0)

    def _read_index(self, number: int) -> Index:
        if not number:
            return Index(objects.VERSION)
        for name in (objects.index_name(number), objects.index_name(number) + objects.COPY):
            with suppress(DamagedObjectError):
                return objects.decode(name, b"".join(self.bucket.read(name)), Index)
        raise _FoldedError if self._list_objects() != number else _lost_index_error(number)

    def _apply_up_to(self, node: str, last: int) -> None:
        while (number := self.index.packs.get(node, 0) + 1) <= last:
            name = objects.pack_name(node, number)
            try:
                pack, frames = self._read_pack(node, name)
                if pack.seen.get(node, 0) != number - 1:
                    raise DamagedObjectError(name)
            except DamagedObjectError:
                self._check_not_folded()
                self._skip_lost_pack(node, number)
                continue
            if pack.index > self.index.number:
                self._check_not_folded()
                raise _lost_index_error(pack.index)
            for other, seen in pack.seen.items():
                self._apply_up_to(other, seen)
            self.apply(node, pack, frames)

    def _check_not_folded(self) -> None:
        if self._list_objects() != self.index.number:
            raise _FoldedError

    def _read_pack(self, node: str, name: str) -> tuple[Pack, bytes]:
        chunks = next(self._downloads.get(node, iter(())), None)  # None: it was not listed
        data = b"".join(chunks or self.bucket.read(name, None if self._spool else HEADER_BYTES))
        if (size := objects.frame_size(data)) > len(data):
            data = b"".join(self.bucket.read(name, size))
        return objects.decode(name, data, Pack), data[size:]

    def _skip_lost_pack(self, node: str, number: int) -> None:
        """Skip a lost pack, marking every existing store's newest span as possibly incomplete."""
        name = objects.pack_name(node, number)
        self.index.packs[node] = number
        self.index.sessions.pop(node, None)
        if not self.lost:
            self.intact_until = self.index.time
        self.lost.append(name)
        self.generation += 1
        for history in self.index.stores.values():
            if history.spans and history.descriptions and history.exists_at(None):
                self._record_idle_time(history, history.spans[-1], node)
                history.spans[-1].lost = history.spans[-1].lost or name

    def _record_idle_time(self, history: History, span: Span, node: str) -> None:
        """Extend a span to the last complete round, before a pack of `node` marks a gap or a loss.

        Later rounds prove nothing about the span, because they count as complete despite its gap.
        """
        if span is history.spans[-1] and not (span.has_gap or span.lost):
            times = self.index.complete_until
            span.idle_until = min(times.get(history.node, 0), times.get(node, 0))

    def apply(self, node: str, pack: Pack, frames: bytes = b"") -> None:
        """Apply the next pack of a node."""
        index, offset = self.index, 0
        index.packs[node], index.sessions[node] = pack.seen.get(node, 0) + 1, pack.session
        name = objects.pack_name(node, index.packs[node])
        self._applied_packs.add(name)
        index.time, self.oldest_time = max(index.time, pack.time), self.oldest_time or pack.time
        earlier = index.complete_until.get(node, 0), pack.idle_until
        # Ignore times after the pack's own time, because they come from a clock that was ahead.
        index.complete_until[node] = max([0, *(time for time in earlier if time <= pack.time)])
        if pack.catalog and (not index.catalog or pack.catalog.position >= index.catalog.position):
            index.catalog = pack.catalog
        index.moment = pack.moment
        # Parts of several nodes overlap. A part after a lost one is skipped, and shipped again.
        if (audit := pack.audit) and audit.after <= index.audit_until < audit.until:
            index.audit += audit.entries[index.audit_until - audit.until :]
            index.audit_until = audit.until
            del index.audit[:-AUDIT_MAX]
        for part in pack.parts:
            self._apply_part(node, name, part, frames[offset : offset + part.stored])
            index.stores[part.incarnation].node = node
            offset += part.stored
        self.size += offset
        for change in pack.changes:
            history = index.stores.setdefault(change.incarnation, History())
            erasure = history.erasure
            if change.has_gap and (span := history.find(change.span)):
                self._record_idle_time(history, span, node)
            history.apply(change)
            if change.new_span:
                history.node = node
            if erasure != history.erasure or (erasure and not history.spans):
                self.erased.add(change.incarnation)
        index.complete_until[node] = max(index.complete_until[node], pack.complete_until)

    def _apply_part(self, node: str, name: str, part: Part, frame: bytes) -> None:
        history = self.index.stores.setdefault(part.incarnation, History())
        span = history.find(part.span)
        if span is None and history.erasure:  # from a node that had not seen the erasure yet
            self.erased.add(part.incarnation)
        if self._spool and span and part.stored and not objects.is_intact(frame):
            self._record_idle_time(history, span, node)
            span.lost = span.lost or name
        elif history.extend(part) and self._spool:
            self._spool.add(part, frame)

    def newest_span(self, incarnation: int) -> Span | None:
        """The span that a store's next entries continue."""
        history = self.index.stores.get(incarnation)
        return history.spans[-1] if history and history.spans else None

    def complete_until(self, incarnation: int) -> int:
        """The time up to which a store is known to have no unshipped changes, except for gaps."""
        history = self.index.stores[incarnation]
        shipped = history.spans[-1].until if history.spans else 0
        return max(shipped, self.index.complete_until.get(history.node, 0))

    def get_erasure(self, incarnation: int) -> int:
        """See `History.erasure`."""
        history = self.index.stores.get(incarnation)
        return history.erasure if history else 0

    def find_stores(self, ids: Container[str]) -> dict[int, str]:
        """The incarnations that have ever had one of `ids`, each with its newest id."""
        return {
            incarnation: history.descriptions[-1].store_id
            for incarnation, history in self.index.stores.items()
            if any(record.store_id in ids for record in history.descriptions)
        }

    def windows(self, store_id: str | None = None) -> list[BackupWindow]:
        """The windows of all stores, or of the stores whose newest id is `store_id`."""
        windows = [
            history.to_window(incarnation)
            for incarnation, history in self.index.stores.items()
            if history.descriptions and store_id in (None, history.descriptions[-1].store_id)
        ]
        windows.sort(key=lambda window: (window.store_id, window.incarnation))
        return list(_add_gaps_between(windows))


def _add_gaps_between(windows: list[BackupWindow]) -> Iterator[BackupWindow]:
    """Yield the sorted windows, each with the gap after the previous window of its id."""
    removals: dict[str, datetime] = {}
    for window in windows:
        removed = removals.get(window.store_id)
        if removed and window.since and removed < window.since:
            yield replace(window, gap_before=(removed, window.since))
        else:
            yield window
        if window.since and window.removed:  # a recovered store may outlive a younger one
            removals[window.store_id] = max(window.removed, removed or window.removed)


def has_lost_log(view: BucketView) -> bool:
    """Whether a folder has bases but no packs. A shipper always writes a pack first."""
    return not view.index.packs and bool(view.bucket.names(objects.STORES))


def _lost_index_error(number: int) -> Corrupt:
    return Corrupt(
        f"The object {objects.index_name(number)} and its copy are missing or damaged, so no time "
        "can be restored. Put one of them back, or back up to a new URL."
    )

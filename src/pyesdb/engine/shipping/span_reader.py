"""Finds and downloads the objects of one span. A store that writes each hour has 168 a week."""

from collections.abc import Iterator, Sequence
from contextlib import suppress

from pyesdb.engine.shipping import objects
from pyesdb.engine.shipping.bucket import Bucket, DamagedObjectError, read_ahead
from pyesdb.engine.shipping.history import Base, Span
from pyesdb.engine.shipping.objects import StoreObject
from pyesdb.engine.shipping.view import EntrySpool
from pyesdb.engine.store.writing import journal
from pyesdb.model.errors import PyesdbError

PRELOAD_BYTES = 4 << 20
"""The objects of a larger store are requested only when its replay has begun."""


class SpanReader:
    """Reads a span from the bucket, and its newest entries from the packs in `spool`."""

    def __init__(self, bucket: Bucket, spool: EntrySpool, incarnation: int, span: Span) -> None:
        self._bucket, self._spool, self._incarnation, self.span = bucket, spool, incarnation, span
        self._folded = spool.after.get((incarnation, span.id), span.end.seq)
        """The last entry that is not in a pack."""
        self._sizes: dict[str, int] | None = None
        self._preloaded: dict[str, list[bytes]] = {}

    def _list(self) -> dict[str, int]:
        if self._sizes is None:
            self._sizes = self._bucket.sizes(f"{objects.STORES}/{self._incarnation}")
        return self._sizes

    def _objects_after(self, seq: int) -> Iterator[StoreObject]:
        """The fewest objects that continue an entry, up to the packs or to a missing object."""
        stored = [
            item
            for item in objects.parse_names(self._list() if seq < self._folded else ())
            if item.span == self.span.id and item.is_complete and not item.is_base
        ]
        stored.sort(key=lambda item: item.first, reverse=True)
        while seq < self._folded:
            begun: list[StoreObject] = []
            while stored and stored[-1].first <= seq:
                begun.append(stored.pop())
            longest = max(begun, key=lambda item: item.last, default=None)
            if longest is None or longest.last <= seq:
                return
            yield longest
            seq = longest.last

    def _list_object_names(self, base: Base) -> list[str]:
        """The objects of a base, and of the entries up to the next base."""
        later = [other.point.seq for other in self.span.bases if other.point.seq > base.point.seq]
        last, entries = min(later, default=self._folded), self._objects_after(base.point.seq)
        return [base.name, *(item.name for item in entries if item.first < last)]

    def restore_size(self, base: Base) -> int:
        """The bytes that a restore from a base reads at most. Raises DamagedObjectError."""
        if base.name not in self._list():
            raise DamagedObjectError(base.name)
        return sum(self._list()[name] for name in self._list_object_names(base))

    def check_entries(self, base: Base) -> None:
        """Raise DamagedObjectError if an object with entries after a base is missing."""
        seq = max([base.point.seq, *(item.last for item in self._objects_after(base.point.seq))])
        if seq < self._folded:
            raise DamagedObjectError(f"with entry {seq + 1}")

    def preload(self, base: Base) -> None:
        """Download a small store into memory. Its replay requests a failed object again."""
        with suppress(DamagedObjectError, PyesdbError):
            names = self._list_object_names(base)
            if (base.size if len(names) == 1 else self.restore_size(base)) <= PRELOAD_BYTES:
                for name, chunks in zip(names, read_ahead(self._bucket, names), strict=True):
                    self._preloaded[name] = list(chunks)

    def read(self, names: Sequence[str]) -> Iterator[Iterator[bytes]]:
        """Yield the chunks of each object."""
        others = read_ahead(self._bucket, [name for name in names if name not in self._preloaded])
        for name in names:
            yield iter(self._preloaded[name]) if name in self._preloaded else next(others)

    def iter_records(self, base: Base) -> Iterator[journal.Record]:
        """Yield the span's records after a base, once each. Raises DamagedObjectError."""
        seq, chain, end = base.point.seq, base.point.chain, self.span.end.seq
        while (start := seq) < end:
            name = ""
            for name, last, chunks in self._sources_after(seq):
                for content in objects.read_frames(name, chunks):
                    for record, _ in journal.parse_records(content):
                        if record.before == chain and seq < end:
                            seq, chain = record.seq, record.after
                            yield record
                if seq < last:  # another object may have the entries that this one lacks
                    break
            if seq == start:
                raise DamagedObjectError(name)

    def _sources_after(self, seq: int) -> Iterator[tuple[str, int, Iterator[bytes]]]:
        """Yield name, last entry and chunks of the objects after an entry, or else of the packs."""
        items = list(self._objects_after(seq))
        for item, chunks in zip(items, self.read([item.name for item in items]), strict=True):
            yield item.name, item.last, chunks
        if not items:
            frames = self._spool.frames(self._incarnation, self.span.id)
            yield f"with entry {seq + 1}", self.span.end.seq, frames

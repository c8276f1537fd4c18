"""Compares the events that a restore has given to both a source and its target."""

from collections.abc import Iterator
from functools import lru_cache

import pyesdb
from pyesdb.transfer.export_format import EVENTS
from pyesdb.transfer.sources import SourceEvent, read_visible

_CACHED_STREAMS_MAX = 65_536


class SharedHistory:
    """The positions up to `end`, at which both stores once had the same events.

    The target may have hidden or scavenged some of them since. That may have been an erasure, so
    they return only with a warning, under an own source name, and with `is_undo`. That is False if
    the target was restored from the source, because such a transfer only keeps it up to date.
    """

    def __init__(self, target: pyesdb.Store, end: int, *, is_undo: bool, is_named: bool) -> None:
        self._target = target
        self._end = end
        self._is_undo = is_undo
        self._restores_lost = is_undo and is_named
        self._is_tombstoned = lru_cache(_CACHED_STREAMS_MAX)(self._read_is_tombstoned)
        self._left_out = 0
        self._restored = 0
        self._first_restored_stream = ""
        self.skipped = 0
        self.position = 0
        """The last shared position that was compared."""

    def filter(self, events: Iterator[SourceEvent], after: int) -> Iterator[SourceEvent]:
        """Yield the events that the target needs. They are all past the position `after`."""
        if after >= self._end:
            yield from events
            return
        _, visible = read_visible(self._target, after=after, before=self._end + 1)
        positions = (event.position for event in visible)
        shown = 0
        for event in events:
            if event.position > self._end:
                yield event
                continue
            self.position = event.position
            while shown < event.position:
                shown = next(positions, self._end + 1)
            if shown == event.position:
                self.skipped += 1
            elif self._restores_lost and not self._is_tombstoned(event.stream or EVENTS):
                self._restored += 1
                self._first_restored_stream = self._first_restored_stream or event.stream or EVENTS
                yield event
            else:
                self._left_out += 1

    def _read_is_tombstoned(self, stream: str) -> bool:
        try:
            return self._target.stream_info(stream).state == "tombstoned"
        except pyesdb.StreamNotFound:
            return False

    def list_warnings(self) -> tuple[str, ...]:
        """Return warnings of the lost events that have returned, and of those that have not."""
        warnings: list[str] = []
        if self._restored:
            warnings.append(
                f"The transfer has brought back {_describe_lost(self._restored)}, first in "
                f"{self._first_restored_stream!r}. If they were erased, erase them again."
            )
        if self._left_out:
            if self._restores_lost:
                remedy = "Their streams are tombstoned, so they cannot return."
            elif self._is_undo:
                remedy = "To store them again, give this transfer its own `source_id` (--source)."
            else:
                remedy = "To store a deleted stream again, transfer a selection of that stream."
            warnings.append(f"The transfer has left out {_describe_lost(self._left_out)}. {remedy}")
        return tuple(warnings)


def _describe_lost(count: int) -> str:
    events = "1 event" if count == 1 else f"{count:,} events"
    return f"{events} that the target once had, but has deleted, truncated or expired since"

"""Compares the events that a restore has given to both a source and its target."""

from collections.abc import Iterator
from functools import lru_cache

from msgspec.structs import replace

import pyesdb
from pyesdb.model.error_text import named
from pyesdb.transfer.errors import SourceConflict
from pyesdb.transfer.export_format import EVENTS
from pyesdb.transfer.limits import find_stream
from pyesdb.transfer.sources import SourceEvent

_CACHED_STREAMS_MAX = 65_536


class SharedHistory:
    """The positions up to `end`, at which both stores once had the same events.

    The target may have hidden or scavenged some of them since. That may have been an erasure, so
    they return only under the caller's own `source_id`.
    """

    def __init__(self, target: pyesdb.Store, end: int, name: str, *, is_named: bool) -> None:
        self._target = target
        self._end = end
        self._name = name
        self._is_named = is_named
        self._read_state = lru_cache(_CACHED_STREAMS_MAX)(self._read_stream_state)
        self._left_out = 0
        self._restored_streams: set[str | None] = set()
        self.skipped = 0
        self.position = 0
        """The last shared position that was compared."""

    def filter(self, events: Iterator[SourceEvent], after: int) -> Iterator[SourceEvent]:
        """Yield the events that the target needs. They are all past the position `after`."""
        if after >= self._end:
            yield from events
            return
        visible = self._target.read_all(after=after, before=self._end + 1, hidden=False)
        positions = (event.position for event in visible)
        shown = 0
        for event in events:
            if event.position > self._end:
                is_renumbered = event.stream in self._restored_streams
                yield replace(event, version=None) if is_renumbered else event
                continue
            self.position = event.position
            while shown < event.position:
                shown = next(positions, self._end + 1)
            if shown == event.position:
                self.skipped += 1
            elif self._read_state(event.stream or EVENTS) == "tombstoned":
                self._left_out += 1
            elif not self._is_named:
                raise self._to_lost_error(event)
            elif self._read_state(event.stream or EVENTS) is None:
                yield event
            else:  # the target has used its version, so it returns at the end of its stream
                self._restored_streams.add(event.stream)
                yield replace(event, version=None)

    def _read_stream_state(self, stream: str) -> str | None:
        info = find_stream(self._target, stream)
        return info and info.state

    def _to_lost_error(self, event: SourceEvent) -> SourceConflict:
        remedy = (
            "To store such events, even if they were erased, add --source NAME (source_id), and "
            "--no-keep-created (keep_created=False) if the target has newer ones. "
            f"To leave them out, export or copy with --after {self._end} (after={self._end})."
        )
        return SourceConflict(
            f"Both stores have one history up to position {self._end}, but the target lacks event "
            f"{event.position} of {event.stream or EVENTS!r}, or has hidden it. Nothing was "
            "stored. " + named("has_remedy", remedy),
            source=self._name,
            position=self._end,
        )

    def list_warnings(self) -> tuple[str, ...]:
        """Return warnings of the hidden events that have returned, and of those that cannot."""
        warnings: list[str] = []
        if self._restored_streams:
            stream = min(name or EVENTS for name in self._restored_streams)
            warnings.append(
                f"The transfer has brought back events that the target had hidden, as in "
                f"{stream!r}. If they were erased, erase them again."
            )
        if self._left_out:
            warnings.append(
                f"Events left out, as their streams are tombstoned: {self._left_out:,}."
            )
        return tuple(warnings)

"""Compares the events that a restore has given to both a source and its target."""

# pyright: reportPrivateUsage=false

from collections.abc import Iterator
from functools import lru_cache

from msgspec.structs import replace

import pyesdb
from pyesdb.model.calls.queries import LoadStream, Progress, allow_stale_reads
from pyesdb.model.erasures import ANY_TYPE, digest_type
from pyesdb.model.error_text import SEE_ERRORS, argument, named
from pyesdb.transfer.errors import SourceConflict
from pyesdb.transfer.export_format import EVENTS
from pyesdb.transfer.limits import find_stream
from pyesdb.transfer.sources import SourceEvent

_CACHED_STREAMS_MAX = 65_536


class SharedHistory:
    """The positions up to `end`, at which both stores once had the same events.

    The target may have hidden or scavenged some of them since. They return only under the caller's
    own `source_id`. If that may have been an erasure, the transfer is refused.
    """

    def __init__(self, target: pyesdb.Store, end: int, name: str, *, is_named: bool) -> None:
        self._target = target
        self._end = end
        self._name = name
        self._is_named = is_named
        self._find = lru_cache(_CACHED_STREAMS_MAX)(self._find_stream)
        self._left_out = 0
        self._restored_streams: set[str | None] = set()
        erasures = target._ask(Progress(with_erasures=True)).erasures if end else None
        self.erased_types = {key for key, times in (erasures or {}).items() if times.changed}
        """The digests of the types in which the target has erased values."""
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
                continue
            state, begins_at = self._find(event.stream or EVENTS)
            erased_types = self.erased_types & {ANY_TYPE, digest_type(event.event.type)}
            may_be_erased = bool(erased_types) or (event.version or 0) < begins_at
            if state == "tombstoned":
                self._left_out += 1
            elif may_be_erased or not self._is_named:
                raise self._to_lost_error(event, may_be_erased=may_be_erased)
            elif state is None:
                yield event
            else:  # the target has used its version, so it returns at the end of its stream
                self._restored_streams.add(event.stream)
                yield replace(event, version=None)

    @allow_stale_reads()
    def _find_stream(self, stream: str) -> tuple[str | None, int]:
        """Return a stream's state, and the version below which it may have been deleted."""
        info = find_stream(self._target, stream)
        if info is None:
            return None, 0
        if info.state != "active":
            return info.state, info.version + 1
        return info.state, self._target._ask(LoadStream(stream)).begins_at

    def _to_lost_error(self, event: SourceEvent, *, may_be_erased: bool) -> SourceConflict:
        state = "which may have been erased" if may_be_erased else "or has hidden it"
        return SourceConflict(
            f"Both stores have one history up to position {self._end}, but the target lacks event "
            f"{event.position} of {event.stream or EVENTS!r}, {state}. Nothing was stored. "
            + named("has_remedy", "To leave such events out, export or copy with ")
            + argument(f"after={self._end}", f"--after {self._end}")
            + f". {SEE_ERRORS}",
            source=self._name,
            position=self._end,
        )

    def list_warnings(self) -> tuple[str, ...]:
        """Return a warning of the hidden events that cannot return."""
        if not self._left_out:
            return ()
        return (f"Events left out, as their streams are tombstoned: {self._left_out:,}.",)

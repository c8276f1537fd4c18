"""Maps aggregates to streams: their names, their versions, and the fields of their events.

An aggregate is the stream named by its id. `eventsourcing` counts versions from 1 (or 0, if an
aggregate class says so), a stream from 0. The difference is the *base* of the stream, and each
event has its own `originator_version` in its metadata. An unknown base is read from the stream. The
base changes only if a stream is deleted and its name is reused, and this module detects that.

Invariant: an event is stored only if it directly follows the aggregate's last version.
"""

from collections.abc import Sequence
from typing import Literal
from uuid import UUID

import msgspec
from eventsourcing.persistence import DataError, IntegrityError, Notification, StoredEvent, Tracking

from pyesdb import (
    Append,
    ExpectedVersion,
    NewEvent,
    RecordedEvent,
    Store,
    StreamState,
    WrongExpectedVersion,
)

OriginatorIdType = Literal["uuid", "text"]

VERSION = "originator_version"
"""The metadata key for the aggregate's version."""

FIRST = 1
"""An aggregate's first version, unless its class sets another."""

_BASES_MAX = 50_000
"""The maximum number of cached bases (8 MB). At this limit, the cache is cleared."""


def content_type(state: bytes) -> str | None:
    """Return the JSON content type, for other tools, or None for compressed or encrypted data."""
    if state[:1] in (b"{", b"["):
        try:
            msgspec.json.decode(state.decode(), type=msgspec.Raw)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            return None
        return "application/json"
    return None


def originator_version(event: RecordedEvent) -> int:
    """Return an event's aggregate version. Without that metadata, count from `FIRST`."""
    version = event.metadata.get(VERSION)
    return version if type(version) is int else event.version + FIRST


def to_tracking(tracking: Tracking | None) -> tuple[str, int] | None:
    """Convert a tracking record for `append`."""
    if tracking is None:
        return None
    return tracking.application_name, tracking.notification_id


class Streams:
    """The aggregates of one store. Safe to use from any thread."""

    def __init__(self, store: Store, id_type: OriginatorIdType) -> None:
        self.store = store
        self._has_text_ids = id_type == "text"
        self._bases: dict[str, int] = {}

    # -- names

    def stream(self, originator_id: UUID | str) -> str:
        """Return the stream name for an aggregate id. Raises DataError."""
        if isinstance(originator_id, UUID) or self._has_text_ids:
            return str(originator_id)
        raise DataError(
            f"originator_id must be a UUID, not {originator_id!r:.80}: set ORIGINATOR_ID_TYPE=text "
            "for an application whose aggregates have other ids."
        )

    def originator_id(self, stream: str) -> UUID | str:
        """Return the aggregate id for a stream name. Raises DataError."""
        if self._has_text_ids:
            return stream
        try:
            return UUID(stream)
        except ValueError:
            raise DataError(
                f"Stream {stream!r:.80} of store {self.store.id!r} is not named by a UUID: set "
                "ORIGINATOR_ID_TYPE=text, or use a separate store for this application."
            ) from None

    # -- writing

    def insert(
        self, stored_events: Sequence[StoredEvent], tracking: Tracking | None = None
    ) -> list[int]:
        """Store events of any number of aggregates, and the tracking record, all or nothing.

        Returns their positions, in the given order. The events of one aggregate are contiguous.
        """
        if not stored_events:
            if tracking is not None:
                self.store.append(None, [], tracking=to_tracking(tracking))
            return []
        parts = self._group_by_stream(stored_events)
        expected = {
            stream: self._expected_version(stream, part[0]) for stream, part in parts.items()
        }
        refreshed: set[str] = set()
        while True:
            try:
                return self._append(stored_events, parts, expected, tracking)
            except WrongExpectedVersion as error:
                stream = error.stream
                if stream in refreshed:
                    raise
                refreshed.add(stream)
                previous = expected[stream]
                self._refresh_base(stream)
                expected[stream] = self._expected_version(stream, parts[stream][0])
                if expected[stream] == previous:
                    raise

    def _group_by_stream(self, stored_events: Sequence[StoredEvent]) -> dict[str, Part]:
        """Group the events by stream. Their versions must be consecutive."""
        parts: dict[str, Part] = {}
        for index, event in enumerate(stored_events):
            stream, version = self.stream(event.originator_id), event.originator_version
            if type(version) is not int:
                raise DataError(f"originator_version must be an int, not {version!r:.40}.")
            first, indices = parts.setdefault(stream, (version, []))
            if version != first + len(indices):
                raise IntegrityError(
                    f"Version {version} of {stream!r} does not follow version "
                    f"{first + len(indices) - 1} in the same call: nothing was stored."
                )
            indices.append(index)
        return parts

    def _append(
        self,
        stored_events: Sequence[StoredEvent],
        parts: dict[str, Part],
        expected: dict[str, ExpectedVersion],
        tracking: Tracking | None,
    ) -> list[int]:
        source = to_tracking(tracking)
        if len(parts) == 1:
            [stream] = parts
            events = [new_event(event) for event in stored_events]
            result = self.store.append(stream, events, expected=expected[stream], tracking=source)
            results = [result]
        else:
            appends: list[Append] = []
            for stream, (_, indices) in parts.items():
                events = [new_event(stored_events[index]) for index in indices]
                appends.append(Append(stream, events, expected=expected[stream]))
            results = self.store.append_many(appends, tracking=source).results
        positions = [0] * len(stored_events)
        for (stream, (first, indices)), result in zip(parts.items(), results, strict=True):
            self._cache_base(stream, first - (result.first_version or 0))
            for offset, index in enumerate(indices):
                positions[index] = (result.first_position or 0) + offset
        return positions

    def _expected_version(self, stream: str, first: int) -> ExpectedVersion:
        """Return `expected=` for an append that starts at `first`. Raises IntegrityError."""
        base = self.base(stream) if first > FIRST else self._bases.get(stream)
        if base is None:
            if first in (0, FIRST):
                return StreamState.NO_STREAM
            raise IntegrityError(
                f"{stream!r} has no events in store {self.store.id!r}, so version {first} cannot "
                f"be appended: an aggregate starts with version {FIRST} or 0."
            )
        last_version = first - base - 1
        if last_version < -1:
            raise IntegrityError(
                f"Version {first} of {stream!r} is lower than the aggregate's first version."
            )
        return StreamState.NO_STREAM if last_version < 0 else last_version

    # -- versions

    def base(self, stream: str) -> int | None:
        """Return the aggregate's version minus the stream's version, or None without a stream."""
        base = self._bases.get(stream)
        return self._refresh_base(stream) if base is None else base

    def _read_base(self, stream: str) -> int | None:
        events = self.store.read(stream, limit=1, missing_ok=True)
        event = events.first()
        if event is not None:
            return originator_version(event) - event.version
        # all events are truncated or expired: assume the usual first version
        return None if events.version is StreamState.NO_STREAM else FIRST

    def _refresh_base(self, stream: str) -> int | None:
        base = self._read_base(stream)
        if base is None:
            self._bases.pop(stream, None)
        else:
            self._cache_base(stream, base)
        return base

    def _cache_base(self, stream: str, base: int) -> None:
        if len(self._bases) >= _BASES_MAX:
            self._bases.clear()
        self._bases[stream] = base

    # -- reading

    def select(
        self,
        originator_id: UUID | str,
        *,
        gt: int | None,
        lte: int | None,
        desc: bool,
        limit: int | None,
    ) -> list[StoredEvent]:
        """Return the events of an aggregate with `gt` < version <= `lte`, if it exists."""
        stream = self.stream(originator_id)
        if gt is None and lte is None:
            events = self.store.read(stream, limit=limit, backwards=desc, missing_ok=True).to_list()
            if events:
                self._cache_base(stream, originator_version(events[0]) - events[0].version)
        else:
            events = self._select_range(stream, gt, lte, desc=desc, limit=limit)
        id_ = stream if self._has_text_ids else originator_id
        return [StoredEvent(id_, originator_version(e), e.type, e.data) for e in events]

    def _select_range(
        self, stream: str, gt: int | None, lte: int | None, *, desc: bool, limit: int | None
    ) -> list[RecordedEvent]:
        cached_base = self._bases.get(stream)
        base = self._refresh_base(stream) if cached_base is None else cached_base
        if base is None:
            return []
        # In a cluster, reading the base took a barrier, and a client never sees an older state.
        consistency = "local" if cached_base is None else None
        events = self._read_range(stream, base, gt, lte, consistency, desc=desc, limit=limit)
        if events:
            current_base: int | None = originator_version(events[0]) - events[0].version
        else:  # a base never increases, so without `lte` no event can have been missed
            current_base = base if lte is None else self._read_base(stream)
        if current_base is not None and current_base != base:
            self._cache_base(stream, current_base)
            events = self._read_range(stream, current_base, gt, lte, desc=desc, limit=limit)
        return events

    def _read_range(
        self,
        stream: str,
        base: int,
        gt: int | None,
        lte: int | None,
        consistency: Literal["local"] | None = None,
        *,
        desc: bool,
        limit: int | None,
    ) -> list[RecordedEvent]:
        last = None if lte is None else lte - base
        if last is not None and last < 0:
            return []
        return self.store.read(
            stream,
            from_version=None if gt is None else max(0, gt + 1 - base),
            to_version=last,
            limit=limit,
            backwards=desc,
            missing_ok=True,
            consistency=consistency,
        ).to_list()

    def notification(self, event: RecordedEvent) -> Notification:
        """Convert an event into a Notification, whose id is the event's position."""
        return Notification(
            self.originator_id(event.stream),
            originator_version(event),
            event.type,
            event.data,
            event.position,
        )


Part = tuple[int, list[int]]
"""One stream's events in a call: the first event's version, and each event's index in the call."""


def new_event(event: StoredEvent) -> NewEvent:
    """Convert a StoredEvent: its topic becomes the type, its state the data."""
    state = event.state
    if not isinstance(state, bytes):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise DataError(f"The state of a stored event must be bytes, not {type(state).__name__}.")
    return NewEvent(
        event.topic,
        state,
        metadata={VERSION: event.originator_version},
        content_type=content_type(state),
    )

"""Queries that fill one page of the console or the HTTP API, and their answers.

Each query has a bounded cost, however large the store and its events are. An answer whose `next` is
not None is incomplete, even if it is empty: repeat the query with `next` as `after`. Times in
queries are microseconds since 1970. `store.reading.browsing` checks and answers the queries.
"""

from datetime import datetime, timedelta
from typing import Literal
from uuid import UUID

import msgspec

from pyesdb.model.calls.queries import Query
from pyesdb.model.selectors import Selector
from pyesdb.model.subscriptions import ScheduleState, SubscriptionInfo

ROWS_MAX = 1000
"""The largest `limit` of a page."""
TIMES_MAX = 100
"""The maximum number of times in one `PositionsAt`. Each needs a binary search."""
PREVIEW_BYTES, PREVIEW_BYTES_MAX = 512, 64 << 10
"""The default and the largest `data_bytes`."""
BLOCKED_MAX = 10_000
"""Counts of blocked events are capped at this value."""
DEADLINES_MAX = 10_000
"""`DeadlinesOf` examines at most this many deferred events."""
WORDS_MAX = 20
"""The maximum number of words in one `TextSearch`."""


# -- events


class Preview(msgspec.Struct, frozen=True):
    """An event with truncated data and metadata, and their full sizes."""

    position: int
    stream: str
    version: int
    type: str
    type_number: int
    """The number of the type in its store. It counts from 1, and never changes."""
    id: UUID
    created: datetime
    time: datetime
    content_type: str
    data: bytes
    data_size: int
    metadata: bytes
    """JSON, or b"" for none."""
    metadata_size: int
    tags: tuple[str, ...]


class PreviewPage(msgspec.Struct, frozen=True):
    """The events that a search has found, in the order of the search."""

    events: list[Preview]
    head: int
    """The last position of the store, or the last position at `until_time`."""
    next: int | None
    """The last position that was examined; None if the search reached its end.

    To continue, pass it as `before` if the search runs backwards, and otherwise as `after`.
    """
    timed_out: bool
    """True if the search timed out before it found `limit` events."""


class Previews(Query[PreviewPage], frozen=True):
    """Search for events between two positions (both exclusive). Stops within about 200 ms.

    With `stream`, the query finds the visible events of that stream from version `first` to version
    `last`, and raises StreamNotFound, StreamDeleted or StreamTombstoned.
    """

    select: Selector | None = None
    after: int = 0
    before: int | None = None
    until_time: int | None = None
    backwards: bool = True
    limit: int = 50
    data_bytes: int = PREVIEW_BYTES
    system: bool = False
    """Whether events of system streams are included."""
    stream: str | None = None
    first: int | None = None
    last: int | None = None
    hidden: bool = True
    """Whether deleted, truncated and expired events are included."""


class TextSearch(Query[PreviewPage], frozen=True):
    """The events of `within` that contain all words, in any letter case.

    A word may be in the stream, type, id, tags, data or metadata.
    """

    within: Previews
    words: tuple[str, ...]


class PositionOfId(Query[int], frozen=True):
    """The position of the newest event with an id; 0 if none is found within about 200 ms."""

    id: UUID


class PositionsAt(Query[list[int]], frozen=True):
    """Return, for each time, the last position that was recorded at or before it."""

    times: tuple[int, ...]


class Link(msgspec.Struct, frozen=True):
    """An event in a chain of causes."""

    event: Preview
    depth: int
    """0 for the first event of the chain. An effect is one deeper than its cause."""


class Chain(msgspec.Struct, frozen=True):
    """The causes of an event, the event itself, and its effects. Effects follow their cause."""

    links: list[Link]
    """Empty if there is no event at the position."""
    low: int
    high: int
    """The first and the last position that were searched."""
    more: bool
    """Whether a longer search may find more events."""
    full: bool = False
    """Whether the search ended because the chain has too many events to show."""


class Related(Query[Chain], frozen=True):
    """Search the positions around an event for its causes and effects, by `causation_id`.

    To search further, pass `low` and `high` of the last answer, and the positions of its links.
    """

    position: int
    low: int | None = None
    high: int | None = None
    known: tuple[int, ...] = ()


# -- types, streams and snapshots


class TypeCount(msgspec.Struct, frozen=True):
    """An event type. As in `StoreStats`, hidden events count until a scavenge removes them."""

    type: str
    number: int
    """See `Preview.type_number`."""
    events: int


class TypePage(msgspec.Struct, frozen=True):
    """Event types, by name."""

    types: list[TypeCount]
    next: str | None
    exact: bool
    """False if time ran out, so that some counts are too low. The next query continues counting."""


class EventTypes(Query[TypePage], frozen=True):
    """The event types after a name, with the number of events of each."""

    after: str = ""
    limit: int = 100


class StreamRow(msgspec.Struct, frozen=True):
    """A `StreamInfo` without the custom metadata."""

    stream: str
    version: int
    first_version: int
    state: Literal["active", "deleted", "tombstoned"]
    count: int
    created: datetime
    updated: datetime
    max_age: timedelta | None
    max_count: int | None


class StreamPage(msgspec.Struct, frozen=True, omit_defaults=True):
    """Streams, by name."""

    streams: list[StreamRow]
    next: str | None
    with_custom: frozenset[str] = frozenset()
    """The streams that have custom metadata."""


class StreamRows(Query[StreamPage], frozen=True):
    """List the streams whose names have a prefix and sort after `after`."""

    prefix: str = ""
    after: str = ""
    limit: int = 50
    deleted: bool = False
    """Whether deleted and tombstoned streams are included, until a scavenge erases their names."""
    system: bool = False


class StreamSearch(Query[StreamPage], frozen=True):
    """The streams of `within` whose names contain a text, in any letter case."""

    within: StreamRows
    text: str


SnapshotKey = tuple[str, str, int]
"""Identifies a snapshot by stream, source and version."""


class SnapshotRow(msgspec.Struct, frozen=True):
    """A snapshot without its data and metadata."""

    stream: str
    source: str
    version: int
    created: datetime
    data_size: int
    metadata_size: int


class SnapshotPage(msgspec.Struct, frozen=True):
    """Snapshots, by stream, source and version."""

    snapshots: list[SnapshotRow]
    next: SnapshotKey | None


class SnapshotRows(Query[SnapshotPage], frozen=True):
    """List the snapshots past a key. A source or stream of None matches all."""

    source: str | None = None
    stream: str | None = None
    after: SnapshotKey | None = None
    limit: int = 50


# -- subscriptions


class SubscriptionState(msgspec.Struct, frozen=True):
    """A subscription, and how long its oldest event has been waiting."""

    info: SubscriptionInfo
    waiting_since: datetime | None
    """When the oldest unacknowledged event was recorded; None if there is none.

    Parked events, and the events that they block, do not count. A deferred event counts from its
    due time, so this may be in the future.
    """
    last_reason: str
    """Why the newest parked event was parked."""
    number: int
    """A number that distinguishes this subscription from earlier ones with the same name."""
    blocked: int = 0
    """How many events wait for a parked event of their stream; at most BLOCKED_MAX."""
    checkpoint: int = 0
    """Every selected event up to this position is settled or parked."""
    schedule: ScheduleState | None = None
    """Set for the subscription of a schedule."""


class SubscriptionPage(msgspec.Struct, frozen=True):
    """Subscriptions, by name."""

    subscriptions: list[SubscriptionState]
    next: str | None


class SubscriptionStates(Query[SubscriptionPage], frozen=True):
    """List the subscriptions past `after`, or only `name`. Raises SubscriptionNotFound."""

    name: str | None = None
    after: str = ""
    limit: int = 50


class Delivery(msgspec.Struct, frozen=True):
    """An event that a subscription has queued or delivered, and that is not acknowledged yet."""

    position: int
    subscription: str
    state: Literal["due", "in_flight", "parked", "waiting", "deferred"]
    attempts: int
    reason: str
    parked: datetime | None
    blocked: int
    """How many later events of its stream wait for this parked event; at most BLOCKED_MAX."""


class DeliveriesOf(Query[list[Delivery]], frozen=True):
    """The deliveries of these events in all subscriptions. Parked events come first."""

    positions: tuple[int, ...]


class PendingDeadline(msgspec.Struct, frozen=True):
    """An event that a subscription has deferred, and has not delivered again."""

    position: int
    type: str
    subscription: str
    due: datetime | None
    """None if the event is already queued again."""


class DeadlineList(msgspec.Struct, frozen=True):
    """The deadlines that are due first."""

    deadlines: list[PendingDeadline]
    total: int
    """How many deadlines the stream has; at most DEADLINES_MAX."""


class DeadlinesOf(Query[DeadlineList], frozen=True):
    """The pending deadlines of a stream, in all subscriptions."""

    stream: str
    limit: int = 10


class ParkedGroup(msgspec.Struct, frozen=True):
    """The events that were parked for the same reason."""

    key: str
    """A short digest of the reason, which fits in a URL."""
    reason: str
    count: int
    first: int
    last: int
    """The positions of the first and the last event."""
    parked: datetime
    """When an event was last parked for this reason."""


class ParkedSummary(msgspec.Struct, frozen=True):
    """The largest groups of parked events, largest first."""

    groups: list[ParkedGroup]
    others: int
    """How many parked events belong to smaller groups."""
    exact: bool
    """False if time ran out, so that only the earlier parked events were counted."""


class ParkedGroups(Query[ParkedSummary], frozen=True):
    """The parked events of a subscription, grouped by reason. Raises SubscriptionNotFound."""

    name: str
    limit: int = 50


class PositionPage(msgspec.Struct, frozen=True):
    """Positions, in ascending order."""

    positions: list[int]
    next: int | None


class ParkedPositions(Query[PositionPage], frozen=True):
    """The positions of parked events, to replay or discard them. Raises SubscriptionNotFound."""

    name: str
    group: str | None = None
    """The key of a `ParkedGroup`; None for all groups."""
    after: int = 0
    limit: int = ROWS_MAX


class ParkedPreview(msgspec.Struct, frozen=True):
    """A `ParkedEvent` with a preview in place of the event."""

    event: Preview
    attempts: int
    reason: str
    parked: datetime


class ParkedPage(msgspec.Struct, frozen=True):
    """Parked events, by position."""

    events: list[ParkedPreview]
    next: int | None


class ParkedPreviews(Query[ParkedPage], frozen=True):
    """Like `ParkedPositions`, with a preview of each event."""

    name: str
    group: str | None = None
    after: int = 0
    limit: int = 50
    data_bytes: int = PREVIEW_BYTES

"""The format of an export: a header, some streams, one event per line, a trailer.

It is lossless: data that is JSON is written unchanged, byte by byte, and other data as base64.
Invariant: an import restores the same bytes.
"""

# pyright: reportPrivateUsage=false

from datetime import datetime
from functools import lru_cache
from hashlib import blake2b
from uuid import UUID

import msgspec

import pyesdb
from pyesdb.model.formats import encoding
from pyesdb.model.formats.encoding import Json, JsonDict
from pyesdb.model.formats.json_text import escape_separators
from pyesdb.model.names import SCHEDULE_PREFIX

VERSION = 1
WITH_STREAMS = 2
"""The version of an export that has `stream_records`. Others stay readable for older releases."""
WITH_SUBSCRIPTIONS = 3
"""The version of an export whose header names subscriptions. It may have `stream_records` too."""
LINE_BYTES_MAX = 4 << 20
"""A line fits an event of 1 MiB and its names, even as base64 or with every quote escaped."""
JSON = encoding.JSON
EVENTS = "$events"
HEADER_KEY = b'{"pyesdb_export":'
RECORD_KEYS = b'{"pyesdb_stream":', b'{"pyesdb_snapshot":'
TRAILER_KEY = b'{"pyesdb_export_end":'

Record = tuple[str, bytes, int | None, str | None, bytes, bytes, tuple[str, ...]]
"""The fields of a `NewEvent`."""
_NOTHING = msgspec.Raw(b"")


class EarlierSource(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The source name of a history that has the same events up to `position`."""

    source: str
    position: int


class Header(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The first line of an export. It identifies the source store and the selection."""

    pyesdb_export: int
    store: str
    incarnation: int
    created: datetime
    select: list[Json] | None
    after: int
    head: int
    source: str
    continues: tuple[EarlierSource, ...] = ()
    subscriptions: tuple[str, ...] = ()
    """The names of the store's subscriptions, which the export lacks."""


class Trailer(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The last line of an export: the event count, and the BLAKE2b digest of all earlier lines."""

    pyesdb_export_end: int
    blake2b: str


class Line(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """An event, as `pyesdb read --json` prints it. Only `stream` and `type` are required."""

    stream: str | None
    type: str
    version: int | None = None
    position: int | None = None
    id: UUID | None = None
    created: datetime | None = None
    time: datetime | None = None
    content_type: str | None = None
    tags: list[str] = msgspec.field(default_factory=list[str])
    metadata: JsonDict = msgspec.field(default_factory=dict[str, Json])
    data: msgspec.Raw = _NOTHING
    data_base64: bytes | None = None


def _raw_number(number: str) -> msgspec.Raw:
    """Keep a number in metadata as text. It is encoded again, and a float would lose digits."""
    _decode_json(number)  # refuses a number that readers cannot decode: 1e400
    return msgspec.Raw(number)


encode = msgspec.json.Encoder().encode
decode_line = msgspec.json.Decoder(Line, float_hook=_raw_number).decode
decode_metadata = msgspec.json.Decoder(JsonDict, float_hook=_raw_number).decode
decode_header = msgspec.json.Decoder(Header).decode
decode_trailer = msgspec.json.Decoder(Trailer).decode
decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_json = msgspec.json.Decoder().decode


def source_of(store: pyesdb.Store, select: pyesdb.Selector | None) -> Header:
    """Return the header for a full export. Target stores track it under the name in `source`.

    The name identifies one history and one selection. It covers the store's id, its incarnation,
    and its creation time, which differs between databases that use the same ids.
    """
    info = store.info()
    clauses = selector_to_plain(select)

    def to_name(store_id: str, history: pyesdb.StoreInfo | pyesdb.SharedHistory) -> str:
        identity = (store_id, history.incarnation, history.created, clauses)
        digest = blake2b(encode(identity), digest_size=12).hexdigest()
        return f"store:{store_id}@{history.incarnation}:{digest}"

    earlier = tuple(
        EarlierSource(to_name(shared.store_id or info.store_id, shared), shared.position)
        for shared in info.continues
    )
    identity = info.store_id, info.incarnation, info.created
    return Header(VERSION, *identity, clauses, 0, 0, to_name(info.store_id, info), earlier)


def list_subscriptions(store: pyesdb.Store) -> tuple[str, ...]:
    """Return the names of the subscriptions. Schedules are omitted, because they repeat no tick."""
    return tuple(
        subscription.name
        for subscription in store.subscriptions()
        if [clause.streams for clause in subscription.select.clauses]
        != [(SCHEDULE_PREFIX + subscription.name,)]
    )


def selector_to_plain(select: pyesdb.Selector | None) -> list[Json] | None:
    """Convert a selector to canonical plain values (A | B equals B | A); None selects all."""
    if select is None or select == pyesdb.select.everything:
        return None
    return sorted(msgspec.to_builtins(select)["clauses"], key=encode)


def event_to_line(event: pyesdb.RecordedEvent) -> Line:
    """Convert an event into a line."""
    line = Line(
        event.stream,
        event.type,
        event.version,
        event.position,
        event.id,
        event.created,
        event.time,
        event.content_type,
        list(event.tags),
        _get_metadata(event),
    )
    if not can_embed_as_json(event.data, event.content_type):
        line.data_base64 = event.data
        return line
    line.data = msgspec.Raw(event.data)
    if event.content_type == JSON:
        line.content_type = None
    return line


def _get_metadata(event: pyesdb.RecordedEvent) -> JsonDict:
    stored = event._metadata
    return decode_metadata(stored) if stored else {}


def get_raw_metadata(event: pyesdb.NewEvent) -> bytes:
    """Return the metadata as JSON, with all its digits, or b"" if there is none."""
    return event._record[5]


def can_embed_as_json(data: bytes, content_type: str) -> bool:
    """True if the data is JSON that fits into a line unchanged: no line breaks or outer spaces."""
    if not content_type.startswith(JSON) or b"\n" in data or b"\r" in data:
        return False
    if not data or data[0] == 0x20 or data[-1] == 0x20 or b"\t" in data:
        return False
    return escape_separators(data) == data and is_json_text(data)


def is_json_text(data: bytes) -> bool:
    """True if the bytes are valid JSON."""
    try:
        _decode_json(data)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return False
    return True


def line_to_event(line: Line, id_: UUID, *, recorded: bool = False) -> pyesdb.NewEvent:
    """Convert a line to an event with the id `id_`. Raises InvalidEvent or LimitExceeded.

    Set `recorded` for an event that was exported from a store. Its data then stays unchanged, even
    if it is declared as JSON but is invalid.
    """
    data, content_type = bytes(line.data), line.content_type
    if line.data_base64 is None:
        data, content_type = data or b"{}", content_type or JSON
        if data.startswith(b'"') and not is_json(content_type):  # text/xml: the data is the text
            data = _decode_json(data).encode()
    elif data:
        raise pyesdb.InvalidEvent("An event has data or data_base64, not both.")
    else:
        data = line.data_base64
    metadata, tags, time = line.metadata or None, line.tags or (), line.time
    try:
        return pyesdb.NewEvent(
            line.type,
            data,
            metadata=metadata,
            tags=tags,
            id=id_,
            time=time,
            content_type=content_type,
        )
    except pyesdb.InvalidEvent:
        if not recorded:
            raise
    return pyesdb.NewEvent._as_stored(
        line.type, data, content_type, metadata=metadata, tags=tags, id=id_, time=time
    )


@lru_cache(maxsize=64)
def is_json(content_type: str) -> bool:
    """True if data of this type is written as JSON, not as text.

    Exports also write types such as application/json-seq that way; see `can_embed_as_json`.
    """
    return content_type.startswith(JSON) or encoding.is_json(content_type)


def copy_of(event: pyesdb.RecordedEvent) -> pyesdb.NewEvent:
    """Copy an event for appending, with its id, data, metadata, tags and time."""
    return pyesdb.NewEvent._as_stored(
        event.type,
        event.data,
        metadata=_get_metadata(event) or None,
        tags=event.tags,
        id=event.id,
        time=event.time,
        content_type=event.content_type,
    )


def with_defaults(event: pyesdb.NewEvent, id_: UUID, time: datetime) -> pyesdb.NewEvent:
    """Copy an event. It gets this id and this time, unless it was given its own."""
    has_id, record = isinstance(event._reuse, UUID), event._record
    start = pyesdb.NewEvent(event.type, id=event.id if has_id else id_, time=event.time or time)
    return start._with_record((*start._record[:3], *record[3:]))


def to_event(record: Record, id_: UUID | None = None) -> pyesdb.NewEvent:
    """Return the event of a checked record, perhaps with another id."""
    return pyesdb.NewEvent._of(record if id_ is None else (record[0], id_.bytes, *record[2:]))


def size_of(event: pyesdb.NewEvent) -> int:
    """Return the most bytes that an event adds to an append."""
    return len(msgspec.msgpack.encode(event._record)) + 1


@lru_cache(maxsize=65536)
def to_target_stream(name: str | None) -> str | None:
    """Return the stream to append to, or None for `$events`. Raises InvalidStreamName."""
    stream = None if name == EVENTS else name
    pyesdb.Append(stream, ())
    return stream

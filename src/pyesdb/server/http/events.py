"""Converts events to and from JSON. Data and metadata are passed through verbatim."""

from datetime import datetime
from typing import Annotated, Any, Literal
from uuid import UUID

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from pyesdb.model import limits
from pyesdb.model.errors import InvalidEvent
from pyesdb.model.events import NewEvent, RecordedEvent, raw_metadata, to_exact_cloudevent
from pyesdb.model.formats import encoding
from pyesdb.model.formats.encoding import Json
from pyesdb.model.formats.json_text import escape_separators
from pyesdb.model.views import View
from pyesdb.server.http.fields import (
    JsonObject,
    JsonObjectOrNull,
    JsonValue,
    Strict,
    Tag,
    TypeName,
    absent,
    doc,
    null_to_none,
)

Format = Annotated[Literal["json", "cloudevents"], doc("The form of each event.")]
Time = Annotated[datetime, Meta(tz=True)]
_OptionalTime = Time | None
_EMPTY = Raw(b"{}")
_SPACES = bytes.maketrans(b"\r\n", b"  ")
_encode = msgspec.json.Encoder().encode


class Answer(View):
    """An answer that is built from a result. Its times have the format `date-time`."""

    TYPES = View.TYPES | {datetime: Time, datetime | None: _OptionalTime}


class Event(msgspec.Struct):
    """A stored event. It has `data` if its data is JSON, and `data_base64` otherwise."""

    position: Annotated[int, doc("Counts the events of the store, from 1.")]
    stream: Annotated[str, doc("`$events` for an event without a stream.")]
    version: Annotated[int, doc("Counts the events of the stream, from 0.")]
    type: str
    id: UUID
    created: Annotated[Time, doc("When it was stored.")]
    time: Annotated[Time, doc("When it happened: as given, or else `created`.")]
    tags: tuple[str, ...]
    metadata: JsonObject
    content_type: str
    data: Json = UNSET
    data_base64: bytes | UnsetType = UNSET
    metadata_base64: Annotated[
        bytes | UnsetType, doc("Only if the stored metadata is not JSON.")
    ] = UNSET


class CloudEvent(msgspec.Struct):
    """A CloudEvent 1.0. Further attributes are extensions."""

    specversion: Literal["1.0"]
    id: Annotated[str, Meta(min_length=1)]
    source: Annotated[str, Meta(min_length=1)]
    type: TypeName
    subject: Annotated[str | None, doc("The stream.")] = None
    time: Time | None = None
    datacontenttype: str | None = None
    data: Json = None
    data_base64: bytes | None = None


def data_fields(data: bytes, content_type: str = encoding.JSON) -> dict[str, Any]:
    """Return `data` for valid JSON, else `data_base64`. Old data may be mislabelled as JSON."""
    if encoding.is_json(content_type) and encoding.json_problem(data) is None:
        return {"data": Raw(data)}
    return {"data_base64": data}


def metadata_json(stored: bytes) -> Raw:
    """Return stored metadata as a JSON object: as written, or empty if it is not JSON."""
    return Raw(stored) if stored and encoding.json_problem(stored) is None else _EMPTY


def to_api_event(event: RecordedEvent) -> Event:
    """Convert a stored event to its API representation."""
    metadata, content_type = raw_metadata(event), event.content_type
    document = Event(
        event.position,
        event.stream,
        event.version,
        event.type,
        event.id,
        event.created,
        event.time,
        event.tags,
        metadata_json(metadata),
        content_type,
        **data_fields(event.data, content_type),
    )
    if metadata and document.metadata is _EMPTY:
        document.metadata_base64 = metadata
    return document


def encode_event(event: RecordedEvent, form: Format = "json") -> bytes:
    """Return the JSON of a stored event."""
    return _encode(to_api_event(event) if form == "json" else to_exact_cloudevent(event))


def to_one_line(text: bytes) -> bytes:
    """Replace CR and LF with spaces. This is safe: JSON allows them only between tokens."""
    return escape_separators(text.translate(_SPACES))


def encode_sse(name: str, data: object, cursor: str = "") -> bytes:
    """Return a named server-sent event. `cursor` becomes its id."""
    head = f"event: {name}\nid: {cursor}\n" if cursor else f"event: {name}\n"
    return b"%bdata: %b\n\n" % (head.encode(), to_one_line(_encode(data)))


class EventToAppend(Strict, kw_only=True):
    """An event to append. Without `data` and `data_base64`, its data is `{}`."""

    type: TypeName
    data: Annotated[JsonValue, doc("Any JSON. It is stored as written.")] = absent()
    data_base64: Annotated[bytes | None, doc("Data that is not JSON.")] = None
    content_type: Annotated[
        Annotated[str, Meta(min_length=1, max_length=limits.CONTENT_TYPE_BYTES_MAX)] | None,
        doc("By default `application/json`, or `application/octet-stream` for `data_base64`."),
    ] = None
    metadata: Annotated[JsonObjectOrNull, doc("It is stored as written.")] = absent()
    tags: Annotated[tuple[Tag, ...], Meta(max_length=limits.TAGS_MAX)] = ()
    id: Annotated[UUID | None, doc("By default, it is derived from the request.")] = None
    time: Annotated[Time | None, doc("When it happened.")] = None

    def to_new_event(self, default_id: UUID) -> NewEvent:
        """Convert this event to a `NewEvent`. Raises InvalidEvent or LimitExceeded."""
        data, content_type = self.data_base64, self.content_type
        if data is None:
            data, content_type = bytes(self.data) or b"{}", content_type or encoding.JSON
            if not encoding.is_json(content_type):
                raise InvalidEvent(
                    f"`data` is JSON, but the content type is {content_type!r}. Send other data "
                    "as `data_base64`."
                )
        elif null_to_none(self.data):
            raise InvalidEvent("An event has `data` or `data_base64`, not both.")
        return NewEvent(
            self.type,
            data,
            metadata=null_to_none(self.metadata),
            tags=self.tags,
            id=self.id or default_id,
            time=self.time,
            content_type=content_type,
        )

"""Converts events to and from CloudEvents 1.0 (JSON format). A round trip loses nothing.

Our own events have the `source` "pyesdb:<store>". Attributes that CloudEvents does not have become
the extensions `pyesdbtags` and `pyesdbmetadata` (JSON texts). For events that another program
created or extended, the metadata key "cloudevent" holds the remaining attributes:

    id, source, subject, dataschema, extensions    unchanged
    time                the text, if we would format it differently
    datacontenttype     null, if there was none
    data                which member had the data, if it differs from `_choose_form`
    pyesdbmetadata      the event's own metadata under the key "cloudevent"
"""

from base64 import b64decode, b64encode
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Literal, cast
from uuid import NAMESPACE_URL, UUID, uuid5

import msgspec

from pyesdb.model.error_text import named
from pyesdb.model.errors import InvalidEvent
from pyesdb.model.formats import encoding
from pyesdb.model.formats.encoding import Json, JsonDict, is_object
from pyesdb.model.formats.timestamps import parse_timestamp

METADATA_KEY = "cloudevent"
_TAGS = "pyesdbtags"
_METADATA = "pyesdbmetadata"
_MAPPED_ATTRIBUTES = frozenset(
    ("specversion", "type", "time", "datacontenttype", "data", "data_base64", _TAGS, _METADATA)
)
_OWN_ATTRIBUTES = {"id", "source", "subject"}

Form = Literal["none", "json", "text", "base64"]
"""The form of data in a CloudEvent: none, a JSON value, text, or base64."""


def parse(source: Mapping[str, Json] | bytes) -> JsonDict:
    """Convert a CloudEvent to constructor arguments for NewEvent; raises InvalidEvent."""
    document: Json = source
    raw_data = b""
    if isinstance(source, bytes):
        document = encoding.decode_exactly(source, "The CloudEvent")
        if isinstance(document, dict):
            raw_data = bytes(encoding.decode_as(source, _RawData, "The CloudEvent").data)
    if not isinstance(document, Mapping):
        raise InvalidEvent(
            "A CloudEvent must be " + named("object", "a mapping, or its JSON as bytes") + "."
        )
    event = dict(cast("Mapping[str, Json]", document))
    if event.get("specversion") != "1.0":
        raise InvalidEvent(f"CloudEvents 1.0 expected, found {event.get('specversion')!r:.40}")
    for name in ("id", "source", "type"):
        if not isinstance(event.get(name), str) or not event[name]:
            raise InvalidEvent(f"The CloudEvent lacks the required attribute {name!r}.")
    data, content_type, form = _extract_data(event, raw_data)
    metadata = _parse_json_extension(event, _METADATA, {})
    own_id = _parse_uuid(event["id"])
    time = _parse_time(event.get("time"))
    extra = {k: v for k, v in event.items() if k not in _MAPPED_ATTRIBUTES and v is not None}
    if not (own_id and event["source"].startswith("pyesdb:") and extra.keys() <= _OWN_ATTRIBUTES):
        if isinstance(event.get("time"), str) and event["time"] != _format_time(time):
            extra["time"] = event["time"]
        if event.get("datacontenttype") is None:
            extra["datacontenttype"] = None
        if form != _choose_form(data, content_type):
            extra["data"] = form
        if METADATA_KEY in metadata:
            extra[_METADATA] = metadata[METADATA_KEY]
        metadata[METADATA_KEY] = extra
    return {
        "type": event["type"],
        "data": data,
        "content_type": content_type,
        "metadata": metadata,
        "tags": _parse_json_extension(event, _TAGS, []),
        "id": own_id or _derive_id(event["source"], event["id"]),
        "time": time,
    }


def render(
    *,
    id: UUID,  # noqa: A002  (the attribute's name)
    source: str,
    stream: str,
    type: str,  # noqa: A002
    time: datetime | None,
    created: datetime,
    content_type: str,
    data: bytes,
    metadata: JsonDict,
    tags: tuple[str, ...],
    exact: bool,
) -> JsonDict:
    """Convert a recorded event to a CloudEvent that any JSON encoder accepts.

    `metadata` comes from `decode_exactly`. If `exact` is true, the data and the numbers in
    extensions are `msgspec.Raw`. They then keep their digits, but only msgspec can encode them.
    """
    event: JsonDict = {"specversion": "1.0", "type": type}
    extra = _pop_attributes(metadata, id)
    if extra is None:
        event |= {"id": str(id), "source": f"pyesdb:{source}", "subject": stream}
        moment = time or created
    else:
        event |= (
            extra
            if exact
            else encoding.decode_json(encoding.encode(extra, METADATA_KEY), METADATA_KEY)
        )
        moment = time
    if moment is not None:
        event.setdefault("time", _format_time(moment))
    event.setdefault("datacontenttype", content_type)  # None: there was none
    if event["datacontenttype"] is None:
        del event["datacontenttype"]
    form = event.pop("data", None)
    if not _fits_form(form, data):  # `form` comes from untrusted metadata
        form = _choose_form(data, content_type)
    if form == "json" and not exact:
        event["data"] = encoding.decode_json(data, "data")
    elif form != "none":
        event |= _to_data_member(data, form)
    if tags:
        event[_TAGS] = encoding.encode(tags, "tags").decode()
    if metadata:
        event[_METADATA] = encoding.encode(metadata, "metadata").decode()
    return event


def to_data_member(data: bytes, content_type: str | None) -> JsonDict:
    """Return a CloudEvent's `data` or `data_base64` member. JSON data becomes `msgspec.Raw`."""
    return _to_data_member(data, _choose_form(data, content_type or encoding.JSON))


def normalize_data(data: bytes, content_type: str) -> bytes:
    """Normalize JSON data, because a broker may change its spaces, escapes and key order."""
    if encoding.is_json(content_type):
        with suppress(InvalidEvent, RecursionError):
            return msgspec.json.encode(encoding.decode_exactly(data, "data"), order="sorted")
    return data


def _to_data_member(data: bytes, form: Form) -> JsonDict:
    if form == "base64":
        return {"data_base64": b64encode(data).decode()}
    return {"data": data.decode() if form == "text" else msgspec.Raw(data)}


def _pop_attributes(metadata: JsonDict, id_: UUID) -> JsonDict | None:
    """Remove the CloudEvent attributes of another program's event from the metadata.

    A user may use the same metadata key. That value is kept, as its id does not match the event.
    """
    value = metadata.get(METADATA_KEY)
    if not is_object(value):
        return None
    extra = dict(value)
    source, name = extra.get("source"), extra.get("id")
    if not isinstance(source, str) or not isinstance(name, str):
        return None
    if id_ != (_parse_uuid(name) or _derive_id(source, name)):
        return None
    del metadata[METADATA_KEY]
    if _METADATA in extra:
        metadata[METADATA_KEY] = extra.pop(_METADATA)
    return extra


def _derive_id(source: str, name: str) -> UUID:
    """Derive a UUID for an event with a non-UUID id. Source and id together are unique."""
    return uuid5(NAMESPACE_URL, f"{source}\n{name}")


class _RawData(msgspec.Struct):
    data: msgspec.Raw = msgspec.Raw(b"")


def _extract_data(event: JsonDict, raw_data: bytes) -> tuple[bytes, str, Form]:
    """Return the data, its content type and its form. `raw_data` is the JSON text, if known."""
    declared_type = event.get("datacontenttype")
    if declared_type is not None and not isinstance(declared_type, str):
        raise InvalidEvent("datacontenttype must be a string.")
    content_type = declared_type or encoding.JSON  # the CloudEvents default
    if event.get("data_base64") is not None:
        if event.get("data") is not None:
            raise InvalidEvent("A CloudEvent has data or data_base64, not both.")
        try:
            data = b64decode(event["data_base64"], validate=True)
        except (TypeError, ValueError) as error:
            raise InvalidEvent(f"data_base64 is not base64: {error}") from error
        if declared_type is None and not _is_json(data):
            content_type = encoding.OCTETS
        return data, content_type, "base64"
    if "data" not in event:
        return b"{}" if encoding.is_json(content_type) else b"", content_type, "none"
    data = event["data"]
    if isinstance(data, str) and not encoding.is_json(content_type):
        return _to_utf8(data, "data"), content_type, "text"
    return raw_data or encoding.encode(data, "data"), content_type, "json"


def _to_utf8(text: str, name: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise InvalidEvent(f"{name} contains a lone surrogate, which is not valid text.") from None


def _choose_form(data: bytes, content_type: str) -> Form:
    if encoding.is_json(content_type):
        return "json" if _is_json(data) else "base64"  # declared as JSON, but it is not
    if content_type.startswith("text/") or content_type.endswith(("/xml", "+xml")):
        try:
            data.decode()
        except UnicodeDecodeError:
            return "base64"
        return "text"
    return "base64"


def _fits_form(form: object, data: bytes) -> bool:
    if form == "json":
        return _is_json(data)
    return form in ("none", "base64") or (
        form == "text" and _choose_form(data, "text/plain") == "text"
    )


def _is_json(data: bytes) -> bool:
    try:
        encoding.decode_json(data, "data")
    except InvalidEvent:
        return False
    return True


def _parse_json_extension(event: JsonDict, name: str, default: Json) -> Json:
    text = event.get(name)
    if text is None:
        return default
    if not isinstance(text, str):
        raise InvalidEvent(f"The extension {name} must be a JSON text.")
    value = encoding.decode_exactly(_to_utf8(text, name), name)
    if type(value) is not type(default):
        raise InvalidEvent(f"The extension {name} must hold a JSON {type(default).__name__}.")
    return value


def _parse_uuid(text: str) -> UUID | None:
    try:
        uuid = UUID(text)
    except ValueError:
        return None
    return uuid if str(uuid) == text else None


def _parse_time(text: object) -> datetime | None:
    """Parse an RFC 3339 time. A leap second becomes the second after it."""
    if text is None or isinstance(text, datetime):
        return text
    try:
        return parse_timestamp(str(text))
    except ValueError as error:
        raise InvalidEvent(
            f"time must be an RFC 3339 timestamp, not {text!r:.60}. {error}"
        ) from None


def _format_time(moment: datetime | None) -> str:
    if moment is None or moment.tzinfo is None:
        return ""
    return moment.astimezone(UTC).isoformat().replace("+00:00", "Z")

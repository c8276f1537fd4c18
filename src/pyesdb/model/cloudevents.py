"""CloudEvents 1.0 (the CNCF specification, JSON format), both ways and equal after a round trip.

Our own events have the `source` "pyesdb:<store>". Attributes that CloudEvents does not have become
the extensions `pyesdbtags` and `pyesdbmetadata` (JSON texts). For events that another program
created or extended, the metadata key "cloudevent" keeps what our events have no field for:

    id, source, subject, dataschema, extensions    unchanged
    time                the text, if we would format it differently
    datacontenttype     null, if there was none
    data                which member had the data, if we would choose another: see `_form`
    pyesdbmetadata      the event's own metadata under the key "cloudevent"
"""

from base64 import b64decode, b64encode
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, cast
from uuid import NAMESPACE_URL, UUID, uuid5

import msgspec

from pyesdb.model import encoding
from pyesdb.model.error_text import named
from pyesdb.model.errors import InvalidEvent

KEPT = "cloudevent"
_TAGS = "pyesdbtags"
_METADATA = "pyesdbmetadata"
_PLACED = frozenset(
    ("specversion", "type", "time", "datacontenttype", "data", "data_base64", _TAGS, _METADATA)
)
_OURS = {"id", "source", "subject"}

Form = Literal["none", "json", "text", "base64"]
"""The form of data in a CloudEvent: none, a JSON value, text, or base64."""


def parse(source: Mapping[str, Any] | bytes) -> dict[str, Any]:
    """The constructor arguments of NewEvent; raises InvalidEvent."""
    found: Any = source
    exact = b""
    if isinstance(source, bytes):
        found = encoding.decode_exactly(source, "the CloudEvent")
        if isinstance(found, dict):
            exact = bytes(encoding.decode_as(source, _Exact, "the CloudEvent").data)
    if not isinstance(found, Mapping):
        raise InvalidEvent(
            "a CloudEvent must be " + named("object", "a mapping, or its JSON as bytes")
        )
    event: dict[str, Any] = dict(cast("Mapping[str, Any]", found))
    if event.get("specversion") != "1.0":
        raise InvalidEvent(f"CloudEvents 1.0 expected, found {event.get('specversion')!r:.40}")
    for name in ("id", "source", "type"):
        if not isinstance(event.get(name), str) or not event[name]:
            raise InvalidEvent(f"the CloudEvent lacks the required attribute {name!r}")
    data, content_type, form = _data_in(event, exact)
    metadata = _json_extension(event, _METADATA, {})
    own_id = _uuid(event["id"])
    time = _time(event.get("time"))
    kept = {k: v for k, v in event.items() if k not in _PLACED and v is not None}
    if not (own_id and event["source"].startswith("pyesdb:") and kept.keys() <= _OURS):
        if isinstance(event.get("time"), str) and event["time"] != _spelled(time):
            kept["time"] = event["time"]
        if event.get("datacontenttype") is None:
            kept["datacontenttype"] = None
        if form != _form(data, content_type):
            kept["data"] = form
        if KEPT in metadata:
            kept[_METADATA] = metadata[KEPT]
        metadata[KEPT] = kept
    return {
        "type": event["type"],
        "data": data,
        "content_type": content_type,
        "metadata": metadata,
        "tags": _json_extension(event, _TAGS, []),
        "id": own_id or _id(event["source"], event["id"]),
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
    metadata: dict[str, Any],
    tags: tuple[str, ...],
    exact: bool,
) -> dict[str, Any]:
    """The CloudEvent of a recorded event, ready for any JSON encoder.

    `metadata` comes from `decode_exactly`. If `exact` is true, the data and the numbers in
    extensions are `msgspec.Raw`. They then keep their digits, but only msgspec can encode them.
    """
    event: dict[str, Any] = {"specversion": "1.0", "type": type}
    kept = _kept(metadata, id)
    if kept is None:
        event |= {"id": str(id), "source": f"pyesdb:{source}", "subject": stream}
        moment = time or created
    else:
        event |= kept if exact else encoding.decode_json(encoding.encode(kept, KEPT), KEPT)
        moment = time
    if moment is not None:
        event.setdefault("time", _spelled(moment))
    event.setdefault("datacontenttype", content_type)  # None: there was none
    if event["datacontenttype"] is None:
        del event["datacontenttype"]
    form = event.pop("data", None)
    if not _can_be(form, data):  # a user's metadata may claim anything
        form = _form(data, content_type)
    if form == "json" and not exact:
        event["data"] = encoding.decode_json(data, "data")
    elif form != "none":
        event |= _member(data, form)
    if tags:
        event[_TAGS] = encoding.encode(tags, "tags").decode()
    if metadata:
        event[_METADATA] = encoding.encode(metadata, "metadata").decode()
    return event


def data_member(data: bytes, content_type: str | None) -> dict[str, Any]:
    """The member `data` or `data_base64` of a CloudEvent with this data. JSON is `msgspec.Raw`."""
    return _member(data, _form(data, content_type or encoding.JSON))


def comparable(data: bytes, content_type: str) -> bytes:
    """The data without what a broker may change in JSON: spaces, escapes and the order of keys."""
    if encoding.is_json(content_type):
        with suppress(InvalidEvent, RecursionError):
            return msgspec.json.encode(encoding.decode_exactly(data, "data"), order="sorted")
    return data


def _member(data: bytes, form: Form) -> dict[str, Any]:
    if form == "base64":
        return {"data_base64": b64encode(data).decode()}
    return {"data": data.decode() if form == "text" else msgspec.Raw(data)}


def _kept(metadata: dict[str, Any], id_: UUID) -> dict[str, Any] | None:
    """Take the attributes of another program's event out of the metadata.

    Metadata of that name may also be the user's own; then its id does not match this event.
    """
    found: Any = metadata.get(KEPT)
    if not isinstance(found, dict):
        return None
    kept = dict(cast("dict[str, Any]", found))
    source, name = kept.get("source"), kept.get("id")
    if not isinstance(source, str) or not isinstance(name, str):
        return None
    if id_ != (_uuid(name) or _id(source, name)):
        return None
    del metadata[KEPT]
    if _METADATA in kept:
        metadata[KEPT] = kept.pop(_METADATA)
    return kept


def _id(source: str, name: str) -> UUID:
    """An id for an event whose own is not a UUID: source and id together are unique."""
    return uuid5(NAMESPACE_URL, f"{source}\n{name}")


class _Exact(msgspec.Struct):
    data: msgspec.Raw = msgspec.Raw(b"")


def _data_in(event: dict[str, Any], exact: bytes) -> tuple[bytes, str, Form]:
    """The data, its content type, and its form in the event. `exact`: its JSON text, if known."""
    declared = event.get("datacontenttype")
    if declared is not None and not isinstance(declared, str):
        raise InvalidEvent("datacontenttype must be a string")
    content_type = declared or encoding.JSON  # what the specification implies
    if event.get("data_base64") is not None:
        if event.get("data") is not None:
            raise InvalidEvent("a CloudEvent has data or data_base64, not both")
        try:
            data = b64decode(event["data_base64"], validate=True)
        except (TypeError, ValueError) as error:
            raise InvalidEvent(f"data_base64 is not base64: {error}") from error
        if declared is None and not _is_json(data):
            content_type = encoding.OCTETS
        return data, content_type, "base64"
    if "data" not in event:
        return b"{}" if encoding.is_json(content_type) else b"", content_type, "none"
    data = event["data"]
    if isinstance(data, str) and not encoding.is_json(content_type):
        return data.encode(), content_type, "text"
    return exact or encoding.encode(data, "data"), content_type, "json"


def _form(data: bytes, content_type: str) -> Form:
    """The form of data in an event by default."""
    if encoding.is_json(content_type):
        return "json" if _is_json(data) else "base64"  # declared as JSON, but it is not
    if content_type.startswith("text/") or content_type.endswith(("/xml", "+xml")):
        try:
            data.decode()
        except UnicodeDecodeError:
            return "base64"
        return "text"
    return "base64"


def _can_be(form: object, data: bytes) -> bool:
    """Whether data can have this form."""
    if form == "json":
        return _is_json(data)
    return form in ("none", "base64") or (form == "text" and _form(data, "text/plain") == "text")


def _is_json(data: bytes) -> bool:
    try:
        encoding.decode_json(data, "data")
    except InvalidEvent:
        return False
    return True


def _json_extension(event: dict[str, Any], name: str, default: Any) -> Any:
    text = event.get(name)
    if text is None:
        return default
    if not isinstance(text, str):
        raise InvalidEvent(f"the extension {name} must be a JSON text")
    value = encoding.decode_exactly(text.encode(), name)
    if type(value) is not type(default):
        raise InvalidEvent(f"the extension {name} must hold a JSON {type(default).__name__}")
    return value


def _uuid(text: str) -> UUID | None:
    try:
        found = UUID(text)
    except ValueError:
        return None
    return found if str(found) == text else None


def _time(text: object) -> datetime | None:
    """Parse an RFC 3339 time. A leap second becomes the second after it."""
    if text is None or isinstance(text, datetime):
        return text
    word = str(text).upper()
    leap = word[16:19] == ":60"
    try:
        found = datetime.fromisoformat(word[:16] + ":59" + word[19:] if leap else word)
        return found + timedelta(seconds=1) if leap else found
    except (ValueError, OverflowError):
        raise InvalidEvent(f"time must be an RFC 3339 timestamp, not {text!r:.60}") from None


def _spelled(moment: datetime | None) -> str:
    if moment is None or moment.tzinfo is None:
        return ""
    return moment.astimezone(UTC).isoformat().replace("+00:00", "Z")

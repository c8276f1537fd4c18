"""Reads the events that KurrentDB's clients and its HTTP API return, after they were saved as JSON.

Each language writes bytes in its own way: Go, Python, .NET and Jackson as base64, Gson as numbers,
and JavaScript as an object. The Node client has already parsed JSON data. A file that was written
by hand may also have the data as JSON or as text.

Invariant: an event gets the bytes that it had in KurrentDB, or is refused.
"""

import re

import pyesdb
from pyesdb.model.formats.encoding import JSON, OCTETS, Json, JsonDict, is_array, is_object
from pyesdb.model.kurrent_events import DECLARED_JSON, stored_metadata
from pyesdb.transfer.cells import Cells, Numbers, Row, build_row, decode_base64
from pyesdb.transfer.export_format import decode_metadata, is_json_text

_DATA = "data", "event_data"
_METADATA = "metadata", "meta_data", "custom_metadata", "user_metadata"
_BASE64 = re.compile(r"[A-Za-z0-9+/]*={0,2}")
_DIRECTLY = "import from the running KurrentDB instead (pyesdb import kurrentdb://...)"
_NOT_JSON = f"data is not JSON, and is not marked as binary: correct it, or {_DIRECTLY}"
DOTNET_ADVICE = (
    "System.Text.Json does not write the id and the number of an event of the .NET client: "
    "serialize an object with the event's fields, and with EventId.ToString() and "
    "EventNumber.ToUInt64()"
)
DERIVED_FIELDS = (
    "position commit commit_position prepare_position link retry_count system_metadata "
    "original_event original_position original_stream_id original_event_number is_resolved "
    "id is_meta_data is_link_meta_data link_meta_data position_event_number position_stream_id "
    "title author summary links created_epoch"
)
"""The fields of an event or its wrapper that repeat other fields, or describe how it was read."""


def read_kurrent(cells: Cells) -> Row:
    """Convert an event of any client."""
    stream = cells.require_text("stream_id", "event_stream_id", "stream_name")
    type_ = cells.require_text("event_type", "type")
    if stream.startswith("$") or type_.startswith("$"):
        raise pyesdb.InvalidEvent(
            f"{type_!r} of {stream!r} is a system event of KurrentDB: omit the events whose stream "
            "or type begins with $."
        )
    if {} in (cells.value("event_id"), cells.value("event_number")):
        raise pyesdb.InvalidEvent(DOTNET_ADVICE)
    payload, commit = _Payload(cells), cells.number("commit_position")
    version = cells.number("event_number", "revision", "stream_position")
    return build_row(
        cells,
        stream,
        type_,
        payload.read_data(),
        payload.read_metadata(),
        Numbers(version, commit, ("stream", "event_number", "commit_position"), are_unique=True),
        event_id=cells.uuid("event_id", "id"),
        time=cells.moment("created", "created_date", "recorded_at", "updated", "timestamp"),
    )


class _Payload:
    """The data and the metadata of one event, and what its other fields say about their form."""

    def __init__(self, cells: Cells) -> None:
        self._cells = cells
        self._data, self._metadata = cells.value(*_DATA), cells.value(*_METADATA)
        is_json, content_type = cells.value("is_json"), cells.text("content_type")
        flag = str(is_json).lower()
        self._is_binary = flag in ("false", "f", "0") or content_type == OCTETS
        self._is_declared = self._is_binary or flag in ("true", "t", "1") or content_type == JSON
        self._is_from_node = isinstance(is_json, bool) and cells.names >= {"revision", "data"}
        self._is_from_java = "event_data" in cells.names
        self._is_base64 = (
            content_type in (JSON, OCTETS)
            and all(value is None or _is_base64(value) for value in (self._data, self._metadata))
            and (self._is_binary or not is_json_text((self._data or "").encode()))
        )
        """Whether both fields are as the clients with a content type write them."""

    def read_data(self) -> tuple[bytes, str | None]:
        """Return the data and its content type."""
        value = self._data
        if self._is_binary and "is_meta_data" in self._cells.names:
            raise pyesdb.InvalidEvent(f"The HTTP API omits or changes binary data: {_DIRECTLY}")
        if self._is_from_node and not self._is_binary and value != "":
            return self._read_parsed(value, "data") or b"null", JSON
        data = b"" if self._is_declared and value in (None, "") else self._find_bytes(value, "data")
        if data is None and self._is_binary:
            data = _to_bytes(value)
        if data is None:
            return self._read_written_by_hand()
        if self._is_binary:
            return data, OCTETS
        if data and not is_json_text(data):
            raise pyesdb.InvalidEvent(_NOT_JSON)
        return data, JSON if data else DECLARED_JSON

    def read_metadata(self) -> JsonDict:
        """Return the metadata. Other bytes than a JSON object are wrapped in one."""
        value = self._metadata
        if value in (None, ""):
            return {}
        metadata = _to_bytes(value) if _is_buffer(value) else self._find_bytes(value, "metadata")
        if metadata is None and self._is_from_node:
            if is_object(value) and _to_bytes(value):
                raise pyesdb.InvalidEvent(
                    "The metadata may be JSON or a Uint8Array. If it is bytes, write them with "
                    f"Buffer.from(). If it is JSON, {_DIRECTLY}"
                )
            metadata = self._read_parsed(value, *_METADATA)
        elif metadata is None:
            _refuse_if_bytes(value, "metadata")
            metadata, content_type = self._cells.content(*_METADATA)
            if content_type != JSON:
                raise pyesdb.InvalidEvent("metadata must be a JSON object.")
        is_kept = _is_json_object(metadata)
        return decode_metadata(metadata if is_kept else stored_metadata(metadata or b"{}"))

    def _find_bytes(self, value: Json, name: str) -> bytes | None:
        """Return a field's bytes if its client always writes bytes in this form."""
        if self._is_base64:
            return decode_base64(value, name)
        return _to_bytes(value) if self._is_from_java and is_array(value) else None

    def _read_parsed(self, value: Json, *names: str) -> bytes:
        """Return JSON that the Node client has parsed. It also returns invalid JSON as a string."""
        if not isinstance(value, str):
            _refuse_if_bytes(value, names[0])
            return self._cells.raw(*names)
        if _is_base64(value) and _is_json_object(data := decode_base64(value, names[0])):
            return data
        raise pyesdb.InvalidEvent(
            f"{names[0]} is a string ({value!r:.60}), which may be a JSON value or its text: write "
            f"JSON as an object, or {_DIRECTLY}"
        )

    def _read_written_by_hand(self) -> tuple[bytes, str | None]:
        """Read data that may be JSON, text or base64. Only one of these readings may fit."""
        value = self._data
        if self._is_binary and not isinstance(value, str):
            raise pyesdb.InvalidEvent(
                f"data is marked as binary, but is {value!r:.60}: write its bytes as base64, or "
                "mark the event as JSON."
            )
        if self._is_binary and _is_base64(value) and is_json_text(value.encode()):
            raise pyesdb.InvalidEvent(
                f"data may be text or base64: {value!r:.60}; write it as an array of bytes."
            )
        if not self._is_declared and is_object(value) and _to_bytes(value):
            raise pyesdb.InvalidEvent("data may be JSON or JavaScript's bytes: add isJson.")
        _refuse_if_bytes(value, "data")
        data, content_type = self._cells.content(*_DATA)
        if content_type is None and not self._is_binary:
            raise pyesdb.InvalidEvent(_NOT_JSON)
        return data, content_type


def _is_base64(value: Json) -> bool:
    return isinstance(value, str) and len(value) % 4 == 0 and bool(_BASE64.fullmatch(value))


def _is_json_object(data: bytes) -> bool:
    return data.lstrip().startswith(b"{") and is_json_text(data)


def _is_buffer(value: Json) -> bool:
    return is_object(value) and value.keys() == {"type", "data"} and value["type"] == "Buffer"


def _to_bytes(value: Json) -> bytes | None:
    """Convert an array of bytes, a Buffer or a Uint8Array. Return None for any other value."""
    if _is_buffer(value):
        value = value["data"]
    elif is_object(value) and all(key == str(index) for index, key in enumerate(value)):
        value = list(value.values())
    if is_array(value) and all(type(byte) is int and -128 <= byte < 256 for byte in value):
        return bytes(byte % 256 for byte in value)  # Java's bytes are signed
    return None


def _refuse_if_bytes(value: Json, name: str) -> None:
    """Refuse JSON that more likely stands for the bytes of an object than for itself."""
    is_memory = is_object(value) and value.keys() == {"Length", "IsEmpty"}  # .NET's ReadOnlyMemory
    if is_memory or _is_json_object(_to_bytes(value) or b""):
        raise pyesdb.InvalidEvent(
            f"{name} looks like bytes ({value!r:.60}): write its JSON, or its bytes as base64."
        )

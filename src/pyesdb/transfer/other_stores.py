"""Reads events from the table dumps, clients and APIs of other event stores.

Each store is recognised by the names of its fields. Fields that pyesdb does not have are kept in
the metadata, or left out if they only hold the position of the event.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple
from uuid import UUID

import pyesdb
from pyesdb.model.formats.encoding import JsonDict
from pyesdb.model.kurrent_events import stored_metadata
from pyesdb.transfer.cells import Cells, NewId, Row, normalise_name
from pyesdb.transfer.export_format import decode_metadata

_OldPosition = tuple[str, int | None, str | None]
"""A position in the old store: the field's name, its value, and its stream unless it is global."""


def _build_row(
    cells: Cells,
    stream: str,
    type_: str,
    content: tuple[bytes, str | None],
    metadata: JsonDict,
    position: _OldPosition,
    event_id: UUID | None = None,
    time: datetime | None = None,
) -> Row:
    data, content_type = content
    event = pyesdb.NewEvent(
        type_,
        data,
        content_type=content_type,
        metadata=metadata or None,
        id=event_id or cells.new_id(),
        time=time,
    )
    name, number, scope = position
    old_position = None if number is None else (name, number, scope)
    return Row(stream, event, event_id is not None, old_position)


def _read_old_position(
    cells: Cells, position_field: str, version_field: str, stream: str
) -> _OldPosition:
    """Return the event's global position in the old store, or else its stream version."""
    number = cells.number(position_field)
    if number is not None:
        return position_field, number, None
    return version_field, cells.number(version_field), stream


def _read_message_db(cells: Cells) -> Row:
    stream = cells.require_text("stream_name")
    return _build_row(
        cells,
        stream,
        cells.require_text("type"),
        (cells.json("data") or b"{}", "application/json"),
        cells.mapping("metadata"),
        _read_old_position(cells, "global_position", "position", stream),
        event_id=cells.uuid("id"),
        time=cells.moment("time", utc=True),  # the column has no zone, and is UTC by definition
    )


def _read_marten(cells: Cells) -> Row:
    stream = cells.require_text("stream_id")
    metadata = cells.mapping("headers")
    for name in ("correlation_id", "causation_id", "user_name", "tenant_id"):
        value = cells.text(name)
        if value and value != "*DEFAULT*":
            metadata[name] = value
    return _build_row(
        cells,
        stream,
        cells.require_text("type"),
        (cells.json("data") or b"{}", "application/json"),
        metadata,
        _read_old_position(cells, "seq_id", "version", stream),
        event_id=cells.uuid("id"),
        time=cells.moment("timestamp"),
    )


def _read_axon(cells: Cells) -> Row:
    stream = cells.require_text("aggregate_identifier")
    payload = cells.value("payload")
    if isinstance(payload, int) or (isinstance(payload, str) and payload.isdecimal()):
        raise pyesdb.InvalidEvent(
            f"payload is the number of a large object of PostgreSQL ({payload}): select "
            "convert_from(lo_get(payload), 'UTF8') AS payload, and meta_data likewise."
        )
    data, content_type = cells.content("meta_data")
    metadata: JsonDict
    if content_type == "application/json" and data.lstrip().startswith(b"{"):
        metadata = decode_metadata(data)
    else:
        metadata = {"meta_data": data.decode()}
    for name, key in (("payload_revision", "payload_revision"), ("type", "aggregate_type")):
        if value := cells.text(name):
            metadata[key] = value
    return _build_row(
        cells,
        stream,
        cells.require_text("payload_type"),
        cells.content("payload"),
        metadata,
        _read_old_position(cells, "global_index", "sequence_number", stream),
        event_id=cells.uuid("event_identifier"),
        time=cells.moment("time_stamp"),
    )


def _read_eventsourcing(cells: Cells) -> Row:
    """Convert a row to the format of `pyesdb.eventsourcing`, so its application can continue."""
    stream = cells.require_text("originator_id")
    with suppress(ValueError):
        stream = str(UUID(stream))  # its SQLite module writes UUIDs without hyphens
    version = cells.number("originator_version")
    if version is None:
        raise pyesdb.InvalidEvent("originator_version is missing.")
    return _build_row(
        cells,
        stream,
        cells.require_text("topic"),
        cells.content("state"),
        {"originator_version": version},
        _read_old_position(cells, "notification_id", "originator_version", stream),
    )


def _read_kurrent(cells: Cells) -> Row:
    stream = cells.require_text("stream_id", "event_stream_id", "stream_name")
    type_ = cells.require_text("event_type", "type")
    if stream.startswith("$") or type_.startswith("$"):
        raise pyesdb.InvalidEvent(
            f"{type_!r} of {stream!r} is a system event of KurrentDB: omit the events whose stream "
            "or type begins with $."
        )
    metadata, content_type = cells.content("metadata", "meta_data", "custom_metadata")
    if content_type != "application/json":
        raise pyesdb.InvalidEvent("metadata must be a JSON object.")
    data, data_type = cells.content("data")
    is_binary = (
        cells.value("is_json") in (False, "false", "f")
        or cells.text("content_type") == "application/octet-stream"
    )
    if is_binary and cells.value("data") == "":
        data, data_type = b"", None
    if data_type is None and not is_binary:
        raise pyesdb.InvalidEvent("data is not JSON, and no field marks it as binary (isJson).")
    commit = cells.value("commit_position")
    position: _OldPosition = ("commit_position", cells.number("commit_position"), None)
    if commit is None:
        version_fields = ("event_number", "revision", "stream_position")
        position = ("event_number", cells.number(*version_fields), stream)
    return _build_row(
        cells,
        stream,
        type_,
        (data, data_type),
        decode_metadata(metadata if metadata.lstrip()[:1] == b"{" else stored_metadata(metadata)),
        position,
        event_id=cells.uuid("event_id", "id"),
        time=cells.moment("created", "recorded_at", "updated", "timestamp"),
    )


class ForeignFormat(NamedTuple):
    """Another event store's format: the field names that identify it, and its reader."""

    name: str
    fields: str
    """Separated by spaces."""
    read: Callable[[Cells], Row]

    def row(self, raw: bytes, new_id: NewId) -> Row:
        """Convert a JSON object in this format to an event."""
        return self.read(Cells(raw, new_id))


FOREIGN_FORMATS = (
    ForeignFormat(
        "eventsourcing", "originator_id originator_version topic state", _read_eventsourcing
    ),
    ForeignFormat("Axon", "aggregate_identifier sequence_number payload_type payload", _read_axon),
    ForeignFormat("Marten", "seq_id stream_id type data", _read_marten),
    ForeignFormat("KurrentDB", "stream_id event_type event_number data", _read_kurrent),
    ForeignFormat("KurrentDB", "event_stream_id event_type event_number data", _read_kurrent),
    ForeignFormat("KurrentDB", "stream_id type revision data", _read_kurrent),
    ForeignFormat("KurrentDB", "stream_name type stream_position data", _read_kurrent),
    ForeignFormat("message-db", "stream_name type position data", _read_message_db),
    ForeignFormat("message-db", "stream_name type global_position data", _read_message_db),
)


def find_format(names: Iterable[str]) -> ForeignFormat | None:
    """Identify an event store's format by its field names."""
    fields = set(map(normalise_name, names))
    return next((other for other in FOREIGN_FORMATS if fields >= {*other.fields.split()}), None)

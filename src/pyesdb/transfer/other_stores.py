"""Reads events from the table dumps, clients and APIs of other event stores.

Each store is recognised by the names of its fields. Fields that pyesdb does not have are kept in
the metadata, or left out if they only describe the old store. Any other field needs an option.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import NamedTuple
from uuid import UUID

from msgspec.structs import replace

import pyesdb
from pyesdb.model.formats.encoding import JsonDict
from pyesdb.transfer.cells import (
    TENANT_FIELDS,
    Cells,
    NewId,
    Numbers,
    Row,
    build_row,
    normalise_name,
)
from pyesdb.transfer.export_format import decode_metadata
from pyesdb.transfer.kurrent_dumps import DERIVED_FIELDS, read_kurrent


def _read_numbers(
    cells: Cells, stream_field: str, version_field: str, position_field: str
) -> Numbers:
    position = cells.number(position_field)
    version = (cells.number if position is None else cells.number_or_none)(version_field)
    return Numbers(
        version, position, (stream_field, version_field, position_field), are_unique=True
    )


def _read_message_db(cells: Cells) -> Row:
    stream = cells.require_text("stream_name")
    return build_row(
        cells,
        stream,
        cells.require_text("type"),
        (cells.json("data") or b"{}", "application/json"),
        cells.mapping("metadata"),
        _read_numbers(cells, "stream_name", "position", "global_position"),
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
    return build_row(
        cells,
        stream,
        cells.require_text("type"),
        (cells.json("data") or b"{}", "application/json"),
        metadata,
        _read_numbers(cells, "stream_id", "version", "seq_id"),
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
    if cells.value("meta_data") == "NULL":  # which would pass for base64
        data, content_type = b"{}", "application/json"
    else:
        data, content_type = cells.content("meta_data")
    metadata: JsonDict
    if content_type == "application/json" and data.lstrip().startswith(b"{"):
        metadata = decode_metadata(data)
    else:
        metadata = {"meta_data": data.decode()}
    for name, key in (("payload_revision", "payload_revision"), ("type", "aggregate_type")):
        if value := cells.text(name):
            metadata[key] = value
    return build_row(
        cells,
        stream,
        cells.require_text("payload_type"),
        cells.content("payload"),
        metadata,
        _read_numbers(cells, "aggregate_identifier", "sequence_number", "global_index"),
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
    return build_row(
        cells,
        stream,
        cells.require_text("topic"),
        cells.content("state"),
        {"originator_version": version},
        _read_numbers(cells, "originator_id", "originator_version", "notification_id"),
    )


class ForeignFormat(NamedTuple):
    """Another event store's format: the field names that identify it, and its reader."""

    name: str
    fields: str
    """Separated by spaces."""
    read: Callable[[Cells], Row]
    derived: str = ""
    """Other fields that may be left out without an option."""
    time_field: str = "time"

    def row(self, raw: bytes, new_id: NewId) -> Row:
        """Convert a JSON object in this format to an event."""
        cells = Cells(raw, new_id)
        row = self.read(cells)
        omitted = cells.list_unread(f"{self.fields} {self.derived}")
        tenant = cells.value(*TENANT_FIELDS)
        return replace(
            row,
            omitted=omitted,
            tenant=None if tenant is None else str(tenant),
            time_field=self.time_field,
        )


FOREIGN_FORMATS = (
    ForeignFormat(
        "eventsourcing", "originator_id originator_version topic state", _read_eventsourcing
    ),
    ForeignFormat(
        "Axon",
        "aggregate_identifier sequence_number payload_type payload",
        _read_axon,
        time_field="time_stamp",
    ),
    ForeignFormat(
        "Marten", "seq_id stream_id type data", _read_marten, "mt_dotnet_type", "timestamp"
    ),
    *(
        ForeignFormat("KurrentDB", fields, read_kurrent, DERIVED_FIELDS, "created")
        for fields in (
            "stream_id event_type event_number data",  # Go, HTTP
            "event_stream_id event_type event_number data",  # .NET
            "stream_id event_type revision event_data",  # Java
            "stream_id type revision data",  # Node
            "stream_name type stream_position data",  # Python
        )
    ),
    ForeignFormat("message-db", "stream_name type position data", _read_message_db),
    ForeignFormat("message-db", "stream_name type global_position data", _read_message_db),
)


def find_format(names: Iterable[str]) -> ForeignFormat | None:
    """Identify an event store's format by its field names."""
    fields = set(map(normalise_name, names))
    return next((other for other in FOREIGN_FORMATS if fields >= {*other.fields.split()}), None)

"""Compares a row of a file with a stored event."""

from collections.abc import Mapping

import msgspec

import pyesdb
from pyesdb.model.formats.encoding import is_object
from pyesdb.transfer.cells import Row
from pyesdb.transfer.created import ADJUSTMENT_MAX
from pyesdb.transfer.csv_and_json import normalise_json
from pyesdb.transfer.export_format import JSON


def has_other_created(row: Row, event: pyesdb.RecordedEvent) -> bool:
    """True if the event was stored without keeping the row's `created`."""
    return row.recorded is not None and abs(event.created - row.recorded) > ADJUSTMENT_MAX


def is_same(row: Row, event: pyesdb.RecordedEvent) -> bool:
    """True if the stored event equals the event in the file."""
    expected = row.event
    # Releases up to 0.4.0 did not take the time from the file's `created`.
    was_undated = row.lacks_time and event.time == event.created
    if expected.type != event.type or not (expected.time in (None, event.time) or was_undated):
        return False
    if (expected.content_type, expected.tags) != (event.content_type, event.tags):
        return False
    if event.redacted:  # the file still has the values that were replaced
        return True
    metadata = _strip_metadata(expected.metadata)
    if _strip_metadata(event.metadata) not in (metadata, _drop_blanks(metadata)):
        return False
    return expected.data == event.data or _has_same_data(row, normalise_json(event.data))


def _has_same_data(row: Row, stored: bytes) -> bool:
    data = row.event.data
    if normalise_json(data) == stored:
        return True
    if row.event.content_type != JSON or not data.startswith(b"{"):
        return False
    return normalise_json(msgspec.json.encode(_drop_blanks(msgspec.json.decode(data)))) == stored


def _drop_blanks(values: Mapping[str, object]) -> Mapping[str, object]:
    """Return the columns as 0.6.0 has stored them, so that its imports can be continued."""
    return {name: v for name, v in values.items() if not isinstance(v, str) or v.strip()}


def _strip_metadata(metadata: Mapping[str, object]) -> Mapping[str, object]:
    """Return the metadata without the CloudEvent attributes that version 0.1.0 did not record."""
    cloudevent = metadata.get("cloudevent")
    if not is_object(cloudevent):
        return metadata
    attributes = dict(cloudevent)
    for name in ("time", "datacontenttype", "data"):
        attributes.pop(name, None)
    return {**metadata, "cloudevent": attributes}

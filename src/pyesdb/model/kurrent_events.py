"""Converts KurrentDB's events for storage, so that its clients read back the same bytes.

The server's protocol and the import both use this module. KurrentDB checks neither an event's data
nor its metadata, but a store requires declared JSON to be valid, and metadata to be a JSON object.
"""

from binascii import a2b_base64, b2a_base64
from datetime import datetime
from uuid import UUID

from pyesdb.model import limits
from pyesdb.model.errors import InvalidEvent
from pyesdb.model.events import NewEvent, replace_metadata
from pyesdb.model.formats import encoding
from pyesdb.model.formats.encoding import JSON, OCTETS
from pyesdb.model.redaction import MARK
from pyesdb.model.refusals import over_limit

LINK = "$>"
"""The type of an event whose data, REVISION@STREAM, points to another event."""
DELETED = 2**63 - 1
"""The value of `$tb` (truncate before) that marks a stream as deleted."""
DECLARED_JSON = f"{OCTETS}; declared=json"
"""The stored content type of data that was declared as JSON, but is not JSON."""
_WRAP_START, _WRAP_END = b'{"$bytes":"', b'"}'
_NESTED_MAX = 200
"""Deeper metadata is wrapped, because a reader with a deep call stack could not decode it."""


def new_event(
    id_: UUID,
    type_: str,
    data: bytes,
    metadata: bytes,
    *,
    is_json: bool,
    time: datetime | None = None,
    tags: tuple[str, ...] = (),
) -> NewEvent:
    """Convert an event of KurrentDB. Raises InvalidEvent or LimitExceeded."""
    if (size := len(data) + len(metadata)) > limits.EVENT_BYTES_MAX:
        raise over_limit("max_event_bytes", limits.EVENT_BYTES_MAX, size)
    content_type = OCTETS if not is_json else DECLARED_JSON if encoding.json_problem(data) else JSON
    event = NewEvent(type_, data, id=id_, tags=tags, time=time, content_type=content_type)
    return replace_metadata(event, stored_metadata(metadata)) if metadata else event


def stored_metadata(metadata: bytes) -> bytes:
    """Return metadata as a JSON object. Any other bytes are wrapped in one."""
    if metadata.startswith(_WRAP_START) or not _is_json_object(metadata):
        metadata = _WRAP_START + b2a_base64(metadata, newline=False) + _WRAP_END
    return metadata


def _is_json_object(metadata: bytes) -> bool:
    brackets = metadata.count(b"{") + metadata.count(b"[")
    if brackets > _NESTED_MAX and encoding.is_deeper_than(metadata, _NESTED_MAX):
        return False
    try:  # `json_problem` would accept {"a": 1e999}, which readers cannot decode
        return isinstance(encoding.decode_json(metadata, "metadata"), dict)
    except InvalidEvent:
        return False


def to_original_metadata(stored: bytes) -> bytes:
    """Unwrap stored metadata into the bytes that a KurrentDB client wrote."""
    if not stored.startswith(_WRAP_START):
        return stored
    encoded, _, rest = stored[len(_WRAP_START) :].partition(b'"')
    if rest == b"}" or rest.startswith(b',"%b":' % MARK.encode()):  # bytes cannot carry the mark
        try:
            return a2b_base64(encoded, strict_mode=True)
        except ValueError:  # another client has used the key for something else
            pass
    return stored


def to_original_content_type(stored: str) -> str:
    """Return the content type for a KurrentDB client, which supports only two types."""
    return JSON if stored == DECLARED_JSON or encoding.is_json(stored) else OCTETS

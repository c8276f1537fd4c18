"""The metadata of a stream, which clients read and write as the last event of `$$STREAM`."""

from pyesdb.model import errors as e
from pyesdb.model.durations import SECONDS_MAX, to_us
from pyesdb.model.events import NewEvent, RecordedEvent
from pyesdb.model.formats import encoding
from pyesdb.model.formats.encoding import JsonDict, is_object
from pyesdb.model.kurrent_events import DELETED
from pyesdb.model.results import StreamInfo
from pyesdb.model.states import ExpectedVersion, StreamState
from pyesdb.server.kurrent.encoding import synthetic_event
from pyesdb.server.kurrent.request import END, GrpcRequest
from pyesdb.server.kurrent.status import Code, Failure
from pyesdb.server.kurrent.writing import check_writable, to_code

METADATA_PREFIX = "$$"
_AGE_MAX_S = (2**63 - 1) // 10**7
"""The longest $maxAge that KurrentDB can represent. The client for Rust writes milliseconds."""
_RETENTION_MAX_S = SECONDS_MAX - 1
"""The longest `max_age` of a store, 316 years. A longer $maxAge is also kept in `custom`."""


async def read_metadata(request: GrpcRequest, name: str) -> RecordedEvent | None:
    """Return the only event of a metadata stream, or None. Raises StreamTombstoned."""
    info = await request.stream_info(name.removeprefix(METADATA_PREFIX))
    if info is not None and info.state == "tombstoned":
        raise e.StreamTombstoned
    if info is None or not (info.revision or _to_document(info)):
        return None
    data = encoding.encode(_to_document(info), "metadata")
    # Before format 3, changes of metadata were not counted.
    return synthetic_event(name, max(0, info.revision - 1), "$metadata", data, to_us(info.updated))


def _to_document(info: StreamInfo) -> JsonDict:
    raw_custom = info._custom  # pyright: ignore[reportPrivateUsage]
    document = encoding.decode_exactly(raw_custom, "custom") if raw_custom else dict(info.custom)
    if info.max_count is not None:
        document["$maxCount"] = info.max_count
    if info.max_age is not None:
        age_s = max(1, round(info.max_age.total_seconds()))
        document["$maxAge"] = document.get("$maxAge", age_s) if age_s == _RETENTION_MAX_S else age_s
    if info.state == "deleted" and info.version >= 0:
        document["$tb"] = DELETED
    elif info.first_version and info.max_count is None and info.max_age is None:
        stored = document.get("$tb")
        document["$tb"] = max(info.first_version, stored if isinstance(stored, int) else 0)
    return document


async def write_metadata(
    request: GrpcRequest, name: str, expected: ExpectedVersion, events: list[NewEvent]
) -> int:
    """Replace the metadata of a stream, and return its revision. Raises WrongExpectedVersion."""
    stream, store = name.removeprefix(METADATA_PREFIX), request.store
    check_writable(stream)
    custom = _parse_metadata(events)
    if "$acl" in custom and request.handle.identity.digest:
        raise Failure(
            Code.UNIMPLEMENTED,
            "$acl would not be enforced, because tokens have rights on whole stores. Nothing was "
            "changed. Remove $acl from the metadata.",
        )
    max_count, max_age = _pop_number(custom, "$maxCount", 1), _pop_max_age(custom)
    before = _pop_number(custom, "$tb", 0)
    if before not in (None, DELETED):
        custom["$tb"] = before  # retention also hides events, so $tb cannot be derived later
    if expected is StreamState.EXISTS and await read_metadata(request, name) is None:
        raise e.WrongExpectedVersion(stream=name, expected=expected, actual=StreamState.NO_STREAM)
    revision = to_code(expected) + 1
    if expected == 0 and (info := await request.stream_info(stream)) and not info.revision:
        revision = 0 if _to_document(info) else 1  # see `read_metadata`
    try:
        info = await store.set_stream_metadata(
            stream,
            max_age=max_age,
            max_count=max_count,
            custom=custom,
            before_version=None if before is None else min(before, END),
            expected_revision=revision if revision >= 0 else None,
            missing_ok=True,
        )
    except e.StreamTombstoned:  # KurrentDB accepts this metadata, although it can never be read
        return max(0, (await store.stream_info(stream)).revision - 1)
    except e.WrongExpectedRevision as error:
        actual = error.actual_revision - 1 if error.actual_revision else StreamState.NO_STREAM
        raise e.WrongExpectedVersion(stream=name, expected=expected, actual=actual) from None
    if before == DELETED and info.state == "active":
        info = await store.delete_stream(stream)
    return info.revision - 1


def _parse_metadata(events: list[NewEvent]) -> JsonDict:
    try:
        document = encoding.decode_exactly(events[0].data, "metadata") if len(events) == 1 else None
    except e.InvalidEvent:
        document = None
    if not is_object(document):
        text = "The metadata of a stream is one event, whose data is a JSON object."
        raise Failure(Code.INVALID_ARGUMENT, text)
    return document


def _pop_max_age(document: JsonDict) -> int | None:
    age_s = _pop_number(document, "$maxAge", 1, _AGE_MAX_S)
    if age_s is None or age_s <= _RETENTION_MAX_S:
        return age_s
    document["$maxAge"] = age_s
    return _RETENTION_MAX_S


def _pop_number(document: JsonDict, key: str, minimum: int, maximum: int = DELETED) -> int | None:
    value = document.pop(key, None)
    if value is not None and (type(value) is not int or not minimum <= value <= maximum):
        text = f"{key} must be a whole number of at least {minimum} and at most {maximum:,}."
        raise Failure(Code.INVALID_ARGUMENT, text)
    return value

"""The routes that describe, configure, truncate, delete and recover one stream."""

from typing import Annotated, Any

import msgspec
from msgspec import UNSET, Meta, UnsetType

from pyesdb.api import requests
from pyesdb.model import errors as e
from pyesdb.model.calls.browsing import StreamRow
from pyesdb.model.calls.outcomes import Outcome
from pyesdb.model.results import RecoveryResult, StreamInfo, stored_metadata
from pyesdb.model.views import view_of
from pyesdb.server.http.events import Answer, metadata_json
from pyesdb.server.http.fields import (
    Expected,
    JsonObject,
    JsonObjectOrNull,
    Number,
    OfStream,
    Reading,
    Seconds,
    StreamName,
    Strict,
    Warnings,
    absent,
    doc,
)
from pyesdb.server.http.request import Request
from pyesdb.server.http.routing import STORE, Failure, Routes
from pyesdb.server.http.versions import ETAG, PRECONDITION_ERRORS, Conditional, set_etag

routes = Routes("Streams")
_PATH = f"{STORE}/stream"
_ERRORS: list[Failure] = [e.InvalidStreamName, e.StreamNotFound]
_WRITE_ERRORS: list[Failure] = [*_ERRORS, e.StreamDeleted, e.StreamTombstoned, e.CommandMismatch]


@view_of(StreamRow, first=["stream", "state"])
class StreamSummary(Answer):
    """A stream, without its custom metadata."""

    state = doc("A stream that has metadata, but has never had events, is `deleted` at version -1.")
    first_version = doc("The version of the first visible event.")
    count = doc("The number of visible events.")
    max_age = doc("How many seconds its events are kept.")
    max_count = doc("How many events it keeps.")


@view_of(StreamInfo, first=["stream", "state"])
class Stream(StreamSummary):
    """Everything about a stream except its events."""

    custom: JsonObject
    revision = doc("How often it was configured, truncated, deleted or recovered.")


def to_api_stream(info: StreamInfo) -> Stream:
    """Convert a stream's description to its full API representation."""
    return Stream.of(info, custom=metadata_json(stored_metadata(info)))


async def _describe_stream(request: Request, stream: str, outcome: Outcome | None = None) -> Stream:
    info = await request.store.stream_info(stream)
    if outcome is not None:
        info = requests.apply_revision(info, outcome)
    await set_etag(request, info.version if info.state == "active" else None)
    return to_api_stream(info)


class StreamQuery(Reading):
    """The query for the description of a stream."""

    stream: Annotated[StreamName, doc("The name of the stream.")]


@routes.add("GET", _PATH, right="read", errors=_ERRORS, answer_headers=ETAG)
async def get_stream(request: Request, query: StreamQuery) -> Stream:
    """Return the versions, state and retention of a stream."""
    return await _describe_stream(request, query.stream)


class StreamChanges(Strict):
    """An omitted field stays unchanged, and null clears it."""

    max_age: Seconds | UnsetType | None = UNSET
    max_count: Annotated[int, Meta(ge=1, le=2**53)] | UnsetType | None = UNSET
    custom: JsonObjectOrNull = absent()
    before_version: Annotated[Number | None, doc("Also hide the events below this version.")] = None


class UpdateQuery(OfStream):
    """The query of a change to a stream's metadata."""

    expected_revision: Annotated[
        Number | None, doc("The `revision` that the stream must have.")
    ] = None
    missing_ok: Annotated[bool, doc("The stream may be deleted, or may never have existed.")] = (
        False
    )


@routes.add(
    "PATCH",
    _PATH,
    right="manage",
    errors=[*_WRITE_ERRORS, e.InvalidEvent, e.WrongExpectedRevision],
    answer_headers=ETAG,
)
async def update_stream(request: Request, query: UpdateQuery, body: StreamChanges) -> Stream:
    """Change the retention or the custom metadata of a stream."""
    custom: Any = None if bytes(body.custom) == b"null" else body.custom or UNSET
    values = (body.max_age, body.max_count, custom)
    changes = [requests.UNCHANGED if value is UNSET else value for value in values]
    command = requests.build_metadata_command(
        query.stream,
        *changes,
        before_version=body.before_version,
        expected_revision=query.expected_revision,
        missing_ok=query.missing_ok,
    )
    return await _describe_stream(request, query.stream, await request.submit(command))


class DeleteQuery(OfStream):
    """The query of a deletion."""

    expected: Annotated[Expected | None, doc("The version that the stream must have.")] = None
    tombstone: Annotated[
        bool, doc("Block the stream's name permanently. This needs the right `manage`.")
    ] = False
    missing_ok: Annotated[bool, doc("With `tombstone`: the stream may never have existed.")] = False


@routes.add(
    "DELETE",
    _PATH,
    right="read and write",
    errors=[*_WRITE_ERRORS, e.WrongExpectedVersion, *PRECONDITION_ERRORS],
)
async def delete_stream(request: Request, query: DeleteQuery, headers: Conditional) -> Stream:
    """Hide all events of a stream. A later append continues its versions."""
    expected = await headers.expected(request, query.expected)
    if query.missing_ok and not query.tombstone:
        raise e.RequestError(
            "The parameter 'missing_ok' needs tombstone=true. Nothing was changed."
        )
    command = requests.delete_stream(
        query.stream, expected, tombstone=query.tombstone, missing_ok=query.missing_ok
    )
    with headers.map_conflict_to_412():
        await request.submit(command)
    return to_api_stream(await request.store.stream_info(query.stream))


class Truncation(Strict):
    """Which events a truncation hides."""

    before_version: Annotated[Number, doc("The first version that stays visible.")]


@routes.add("POST", f"{_PATH}/truncate", right="manage", errors=_WRITE_ERRORS, answer_headers=ETAG)
async def truncate_stream(request: Request, query: OfStream, body: Truncation) -> Stream:
    """Hide the oldest events of a stream."""
    await request.submit(requests.truncate_stream(query.stream, body.before_version))
    return await _describe_stream(request, query.stream)


@view_of(RecoveryResult)
class RecoveredStream(Answer):
    """What a recovery has made visible again, and what has not come back."""

    events = doc("The number of events that are visible again.")
    first_version = doc("The version of the first visible event.")
    reclaimed = doc("Events that a scavenge removed, or that precede such an event.")
    expired = doc("Events that `max_age` or `max_count` hides.")
    snapshots_dropped = doc("Snapshots that were deleted, or no longer fit.")
    deadlines_cancelled = doc("True if the deletion dropped deferred events.")
    warnings: Warnings = UNSET


@routes.add(
    "POST",
    f"{_PATH}/recover",
    right="manage",
    errors=[*_ERRORS, e.StreamTombstoned, e.StreamNotRecoverable, e.CommandMismatch],
)
async def recover_stream(request: Request, query: OfStream) -> RecoveredStream:
    """Undo the last deletion, truncation or expiry of a stream.

    The events keep their ids and positions. This works until a scavenge removes them, or until an
    append revives the deleted stream. To undo an expiry, raise the limit first.
    """

    async def run() -> RecoveredStream:
        job = requests.recover_stream(query.stream)
        job = msgspec.structs.replace(job, command_id=request.command_id().bytes)
        result = await (await request.handle.backend(request.store_id)).run(job, None)
        return RecoveredStream.of(result, warnings=result.warnings or UNSET)

    return await request.run_once(("recover", query.stream), run)

"""The routes of snapshots."""

from typing import Annotated

import msgspec
from msgspec import UNSET, UnsetType

from pyesdb.api import requests
from pyesdb.model import errors as e
from pyesdb.model import results
from pyesdb.model.calls import browsing as b
from pyesdb.model.formats.encoding import Json
from pyesdb.model.names import check_label, check_stream
from pyesdb.model.views import view_of
from pyesdb.server.http import paging
from pyesdb.server.http.events import Answer, Time, data_fields, metadata_json
from pyesdb.server.http.fields import (
    JsonObject,
    JsonObjectOrNull,
    JsonValue,
    Label,
    Number,
    OfStream,
    Reading,
    StreamName,
    Strict,
    absent,
    doc,
    null_to_none,
)
from pyesdb.server.http.request import Request
from pyesdb.server.http.routing import STORE, Failure, Routes

routes = Routes("Snapshots")
_PATH = f"{STORE}/snapshot"
_MISSING: list[Failure] = [e.InvalidStreamName, e.SnapshotNotFound]
_Source = Annotated[Label, doc("What computed the state, for example the type of an aggregate.")]


class SnapshotsQuery(paging.StoreListing):
    """The query for a list of snapshots."""

    source: Annotated[Label | None, doc("Only the snapshots of this source.")] = None
    stream: Annotated[StreamName | None, doc("Only the snapshots of this stream.")] = None


@view_of(b.SnapshotRow)
class SnapshotSummary(Answer):
    """A snapshot without its data and metadata."""


class SnapshotList(msgspec.Struct):
    """A page of snapshots, by stream, source and version."""

    snapshots: list[SnapshotSummary]
    next: paging.Next


@routes.add("GET", f"{STORE}/snapshots", right="read", errors=[e.InvalidStreamName])
async def list_snapshots(request: Request, query: SnapshotsQuery) -> SnapshotList:
    """List the snapshots of a store, without their data."""
    if query.source is not None:
        check_label(query.source, "source")
    if query.stream is not None:
        check_stream(query.stream)
    pages = paging.CursorCodec("snapshots", request.store_id, query.source, query.stream)
    after = pages.after(query.page, b.SnapshotKey)
    page = await request.ask(b.SnapshotRows(query.source, query.stream, after, query.limit))
    return SnapshotList([*map(SnapshotSummary.of, page.snapshots)], pages.next(page.next))


class Snapshot(msgspec.Struct):
    """The state of a stream at a version. It has `data` if that is JSON, else `data_base64`."""

    source: str
    stream: str
    version: int
    created: Time
    metadata: JsonObject
    data: Json = UNSET
    data_base64: bytes | UnsetType = UNSET


def _to_api_snapshot(snapshot: results.Snapshot) -> Snapshot:
    metadata = metadata_json(results.stored_metadata(snapshot))
    key = snapshot.source, snapshot.stream, snapshot.version
    return Snapshot(*key, snapshot.created, metadata, **data_fields(snapshot.data))


class SnapshotQuery(Reading, kw_only=True):
    """The query for one snapshot."""

    source: _Source
    stream: Annotated[StreamName, doc("The name of the stream.")]
    version: Annotated[Number | None, doc("By default, the newest snapshot.")] = None


@routes.add("GET", _PATH, right="read", errors=_MISSING)
async def get_snapshot(request: Request, query: SnapshotQuery) -> Snapshot:
    """Return a snapshot with its data."""
    return _to_api_snapshot(
        await request.store.read_snapshot(query.source, query.stream, query.version)
    )


class RecordingQuery(OfStream, kw_only=True):
    """The query that records a snapshot."""

    source: _Source
    version: Annotated[Number, doc("The version of the last event that the state includes.")]


class NewSnapshot(Strict):
    """The state: either `data`, or `data_base64`."""

    data: Annotated[JsonValue, doc("Any JSON. It is stored as written.")] = absent()
    data_base64: Annotated[bytes | None, doc("Data that is not JSON.")] = None
    metadata: Annotated[JsonObjectOrNull, doc("It is stored as written.")] = absent()


@routes.add(
    "PUT",
    _PATH,
    right="read and write",
    errors=[
        e.InvalidStreamName,
        e.InvalidEvent,
        e.StreamNotFound,
        e.StreamDeleted,
        e.StreamTombstoned,
        e.SnapshotConflict,
    ],
)
async def record_snapshot(request: Request, query: RecordingQuery, body: NewSnapshot) -> Snapshot:
    """Record the state of a stream at a version. An identical repetition changes nothing."""
    data = body.data if body.data_base64 is None else null_to_none(body.data)
    if bool(data) == (body.data_base64 is not None):
        raise e.InvalidEvent("A snapshot has either `data` or `data_base64`.")
    key = query.source, query.stream, query.version
    command = requests.record_snapshot(*key, data or body.data_base64, null_to_none(body.metadata))
    return _to_api_snapshot(requests.to_snapshot(command, await request.submit(command)))


class SnapshotDeletion(OfStream, kw_only=True):
    """The query that deletes snapshots."""

    source: _Source
    version: Annotated[Number | None, doc("By default, all versions.")] = None


@routes.add("DELETE", _PATH, right="read and write", errors=_MISSING)
async def delete_snapshot(request: Request, query: SnapshotDeletion) -> None:
    """Delete one snapshot of a source and a stream, or all of them."""
    await request.submit(requests.delete_snapshot(query.source, query.stream, query.version))

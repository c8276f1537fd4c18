"""The routes that summarize what a store holds: its statistics, event types and streams."""

from typing import Annotated

import msgspec

from pyesdb.model.calls import browsing as b
from pyesdb.model.errors import InvalidStreamName
from pyesdb.model.names import check_stream
from pyesdb.server.http import paging
from pyesdb.server.http.fields import Reading, StreamName, doc
from pyesdb.server.http.request import Request
from pyesdb.server.http.routes.streams import StreamSummary, to_api_summary
from pyesdb.server.http.routing import STORE, Routes

routes = Routes("Stores")


class Stats(msgspec.Struct):
    """The figures of a store."""

    events: Annotated[int, doc("Hidden events count until a scavenge removes them.")]
    streams: Annotated[int, doc("All streams that ever existed.")]
    bytes: Annotated[int, doc("The size of the events, which `max_bytes` limits.")]
    position: Annotated[int, doc("The position of the last event.")]
    snapshots: int
    subscriptions: int


@routes.add("GET", f"{STORE}/stats", right="read")
async def get_stats(request: Request, query: Reading) -> Stats:
    """Return the figures of a store."""
    return msgspec.convert(await request.store.stats(), Stats, from_attributes=True)


class TypeCount(msgspec.Struct):
    """An event type."""

    type: str
    events: Annotated[int, doc("Hidden events count until a scavenge removes them.")]


class TypeList(msgspec.Struct):
    """A page of event types, by name."""

    types: list[TypeCount]
    exact: Annotated[bool, doc("False if some counts are still too low. Ask again to get them.")]
    next: paging.Next


@routes.add("GET", f"{STORE}/types", right="read")
async def list_types(request: Request, query: paging.StoreListing) -> TypeList:
    """List the event types of a store, with the number of events of each."""
    pages = paging.CursorCodec("types", request.store_id)
    page = await request.ask(b.EventTypes(pages.after(query.page, str) or "", query.limit))
    types = [TypeCount(row.type, row.events) for row in page.types]
    return TypeList(types, page.exact, pages.next(page.next))


class StreamsQuery(paging.StoreListing):
    """The query for a list of streams."""

    prefix: Annotated[StreamName | None, doc("Only streams whose names begin with this.")] = None
    deleted: Annotated[bool, doc("Also list deleted and tombstoned streams.")] = False


class StreamList(msgspec.Struct):
    """A page of streams, by name."""

    streams: list[StreamSummary]
    next: paging.Next


@routes.add("GET", f"{STORE}/streams", right="read", errors=[InvalidStreamName])
async def list_streams(request: Request, query: StreamsQuery) -> StreamList:
    """List the streams of a store."""
    if query.prefix is not None:
        check_stream(query.prefix)
    pages = paging.CursorCodec("streams", request.store_id, query.prefix, query.deleted)
    after = pages.after(query.page, str) or ""
    page = await request.ask(b.StreamRows(query.prefix or "", after, query.limit, query.deleted))
    return StreamList([to_api_summary(row) for row in page.streams], pages.next(page.next))

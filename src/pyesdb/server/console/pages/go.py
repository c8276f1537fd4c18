"""'Go to': finds a store, a stream, a position or an event's id."""

from typing import NamedTuple
from uuid import UUID

from pyesdb.model.calls import browsing as b
from pyesdb.model.calls import monitoring as m
from pyesdb.model.calls import queries as q
from pyesdb.model.errors import PyesdbError
from pyesdb.server.console.routes import View, page
from pyesdb.server.console.visit import Visit, attempt, parse_whole_number

SHOWN_MAX = 6
"""The maximum number of results of each kind."""


class SearchResult(NamedTuple):
    """A search result."""

    icon: str
    name: str
    note: str
    url: str


async def search_store(
    visit: Visit, store_id: str, text: str, limit: int = SHOWN_MAX
) -> list[SearchResult]:
    """Find the event with this position or id, and up to `limit` matching streams."""
    if not store_id or not visit.may("read", store_id):
        return []
    page = await attempt(visit.handle.ask(store_id, b.StreamRows(text, limit=limit)))
    if isinstance(page, PyesdbError):  # the user may still be typing the store's id
        return []
    if not page.streams:
        search = b.StreamSearch(b.StreamRows(limit=limit), text)
        page = await attempt(visit.handle.ask(store_id, search))
    results = [
        SearchResult(
            "stream",
            row.stream,
            f"Stream in {store_id}",
            visit.url("/stores/{store}/stream", store=store_id, name=row.stream),
        )
        for row in ([] if isinstance(page, PyesdbError) else page.streams)
    ]
    position = await attempt(_find_position(visit, store_id, text))
    if isinstance(position, int) and position:
        url = visit.url("/stores/{store}", store=store_id, as_of=position, event=position)
        event = SearchResult("event", f"Position {position:,}", f"Event in {store_id}", url)
        results.insert(0, event)
    return results


async def _find_position(visit: Visit, store_id: str, text: str) -> int:
    """Resolve a position or an event id to the position of an existing event, or to 0."""
    if position := parse_whole_number(text.removeprefix("#")):
        return position if position <= await visit.handle.ask(store_id, q.Head()) else 0
    try:
        id_ = UUID(text)
    except ValueError:
        return 0
    return await visit.handle.ask(store_id, b.PositionOfId(id_))


@page("/go")
async def search_stores(visit: Visit) -> View:
    """Search the stores, and the store that the user comes from. STORE/TEXT searches another."""
    text = visit.trimmed("q")
    query = m.ListStoreRows(search=text, limit=SHOWN_MAX)
    stores = [
        SearchResult(
            "stores",
            row.store_id,
            row.description,
            visit.url("/stores/{store}", store=row.store_id),
        )
        for row in (await visit.handle.administer(query)).stores
    ]
    store_id, slash, rest = text.partition("/")
    results = await search_store(visit, visit.text("store"), text) if text else []
    if slash:
        results += await search_store(visit, store_id, rest)
    results += stores
    results.sort(key=lambda result: result.name != text)
    return View("go.html", places=results)

"""'Go to': finds a store, a stream, a position or an event's id."""

from __future__ import annotations

from pyesdb.model.calls import monitoring as m
from pyesdb.server.console.lookup import SHOWN_MAX, SearchResult, search_store
from pyesdb.server.console.routes import View, page
from pyesdb.server.console.visit import Visit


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
    places = await search_store(visit, visit.text("store"), text) if text else []
    if slash:
        places += await search_store(visit, store_id, rest)
    places += stores
    places.sort(key=lambda place: place.name != text)
    return View("go.html", places=places)

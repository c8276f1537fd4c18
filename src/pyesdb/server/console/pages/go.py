"""'Go to': finds a store, a stream or a position."""

from __future__ import annotations

from typing import NamedTuple

from pyesdb.model import browsing as b
from pyesdb.model import monitoring as m
from pyesdb.model import queries as q
from pyesdb.model.errors import PyesdbError
from pyesdb.server.console.routes import View, page
from pyesdb.server.console.visit import Visit, attempt, whole_number

SHOWN_MAX = 6
"""Stores, and streams."""


class Place(NamedTuple):
    """One result."""

    icon: str
    name: str
    note: str
    url: str


@page("/go")
async def go(visit: Visit) -> View:
    """Search the stores, and the store that the user comes from. STORE/TEXT searches another."""
    text = visit.text("q").strip()
    wanted = m.ListStoreRows(search=text, limit=SHOWN_MAX)
    stores = [
        Place(
            "stores",
            row.store_id,
            row.description,
            visit.url("/stores/{store}", store=row.store_id),
        )
        for row in (await visit.handle.administer(wanted)).stores
    ]
    other, slash, rest = text.partition("/")
    places = await _inside(visit, visit.text("store"), text) if text else []
    if slash:
        places += await _inside(visit, other, rest)
    places += stores
    places.sort(key=lambda place: place.name != text)
    return View("go.html", places=places)


async def _inside(visit: Visit, store_id: str, text: str) -> list[Place]:
    if not store_id or not visit.may("read", store_id):
        return []
    found = await attempt(visit.handle.ask(store_id, b.StreamRows(text, limit=SHOWN_MAX)))
    if isinstance(found, PyesdbError):  # the user may still be typing the store's id
        return []
    places = [
        Place(
            "stream",
            row.stream,
            f"Stream in {store_id}",
            visit.url("/stores/{store}/stream", store=store_id, name=row.stream),
        )
        for row in found.streams
    ]
    position = whole_number(text.removeprefix("#"))
    if position and position <= await visit.handle.ask(store_id, q.Head()):
        url = visit.url("/stores/{store}", store=store_id, as_of=position, event=position)
        places.insert(0, Place("event", f"Position {position:,}", f"Event in {store_id}", url))
    return places

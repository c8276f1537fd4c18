"""Distinguishes a table that was dropped and created again from one that handlers have emptied.

A migration may also replace a table and keep its rows, so only an empty table counts. In
PostgreSQL, it must also have another oid. A table in SQLite has no identity, so a batch that may
have deleted rows checks for empty tables. The marker records both in `Listing.filled`.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from pyesdb.projections.read_models.interface import SQLITE, ReadModel
from pyesdb.projections.read_models.marker import Listing, Marker, Table

EMPTIED = "emptied"
"""The handlers sometimes empty this table. That is final, because each change of the marker makes
workers read all checkpoints again."""


def _to_oid(table: Table) -> str:
    return (table.identity or "").partition(" ")[0]


async def record_filled(
    model: ReadModel, name: str, tables: Iterable[str], *, is_batch: bool
) -> list[str]:
    """Record the state of a projection's tables. Returns the spelling of the filled ones."""
    marker = Marker(model)
    recorded = dict((await marker.read()).get(name, Listing()).filled)
    filled = dict(recorded)
    spellings: list[str] = []
    for listed, table in (await marker.find_existing(tables)).items():
        if recorded.get(listed) == EMPTIED:
            continue
        if model.dialect is not SQLITE or await marker.has_rows(table):
            filled[listed] = _to_oid(table)
            spellings.append(table.spelling or listed)
        elif is_batch:
            filled[listed] = EMPTIED
        else:
            filled.pop(listed, None)
    if filled != recorded and await marker.lock():
        listings = await marker.read()
        listing = replace(listings.get(name, Listing()), filled=frozenset(filled.items()))
        await marker.write(listings | {name: listing})
    return spellings


async def find_recreated(marker: Marker, listing: Listing) -> set[str]:
    """Return the owned tables that exist, but have lost all their rows without a handler."""
    recreated: set[str] = set()
    states = dict(listing.filled)
    for listed, table in (await marker.find_existing(listing.owned & states.keys())).items():
        state = states[listed]
        is_same = table.identity is not None and state == _to_oid(table)
        if state != EMPTIED and not is_same and not await marker.has_rows(table):
            recreated.add(listed)
    return recreated

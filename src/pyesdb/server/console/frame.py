"""Builds the frame of a page: the navigation, a flash message, and the heading of a store."""

import asyncio
from typing import NamedTuple

from pyesdb.model.calls import administration as a
from pyesdb.model.calls import monitoring as m
from pyesdb.model.calls.browsing import ROWS_MAX
from pyesdb.model.errors import PyesdbError, StoreNotFound, StoreRemoved
from pyesdb.server.console.cookies import SESSION_S
from pyesdb.server.console.routes import ActionResult, View
from pyesdb.server.console.visit import Visit, attempt

RECENT_MAX = 5
_RECENT_S = 60 * SESSION_S
_MESSAGE_S, _MESSAGE_CHARACTERS_MAX = 60, 400


class Frame(NamedTuple):
    """The values of `layout.html`. A count is 0 if it is unknown."""

    recent: list[str]
    message: list[str]
    stores: int = 0
    troubled: int = 0
    """The number of subscriptions that need attention."""
    trashed: int = 0
    troubled_work: int = 0
    """The number of projections, losses and workers that need attention."""


def set_flash_message(visit: Visit, result: ActionResult) -> None:
    """Store an action's message in a cookie, for display on the next page."""
    message = [result.message[:_MESSAGE_CHARACTERS_MAX], *(result.offer or ())]
    visit.cookies.set("message", message, _MESSAGE_S)


async def build_frame(visit: Visit, view: View) -> Frame:
    """Return a page's frame, or an empty one for a live update, which keeps the old frame."""
    if visit.is_poll:
        return Frame([], [])
    message = visit.cookies.get("message")
    if message:
        visit.cookies.delete("message")
    previous = visit.cookies.get("recent")
    recent = [id_ for id_ in previous if visit.may("read", id_) and await store_exists(visit, id_)]
    if recent != previous:
        visit.cookies.set("recent", recent, _RECENT_S)
    totals = view.values.get("totals")
    if not isinstance(totals, m.Totals):  # adding up thousands of stores is slow, so do it once
        totals = await attempt(visit.handle.administer(m.SumUpStores()))
    if isinstance(totals, PyesdbError):
        return Frame(recent, message)
    counts = totals.stores, totals.subscriptions_in_trouble, totals.trashed
    return Frame(recent, message, *counts, await _count_troubled_work(visit, view))


async def _count_troubled_work(visit: Visit, view: View) -> int:
    work = view.values.get("work")
    if not isinstance(work, m.WorkerOverview):
        work = await attempt(visit.handle.administer(m.DescribeWorkers(show="attention", limit=1)))
    if isinstance(work, PyesdbError):
        return 0
    names = {worker.name for worker in work.workers if worker.unserved or worker.failing_consumers}
    return work.troubled + len(work.losses) + len(names)


async def load_store_work(visit: Visit, store_id: str = "") -> m.WorkerOverview | PyesdbError:
    """Return the workers and the projections of a store, by default the current one."""
    query = m.DescribeWorkers((store_id or visit.store_id,), limit=ROWS_MAX, knows_incomplete=True)
    return await attempt(visit.handle.administer(query))


async def store_exists(visit: Visit, store_id: str) -> bool:
    """False only if the server confirms that a store does not exist."""
    try:
        info = await attempt(visit.handle.administer(a.DescribeStore(store_id)))
    except StoreRemoved:
        return False
    return not isinstance(info, StoreNotFound)


def remember_store(visit: Visit) -> None:
    """Add the current store to the recent stores. Known stores keep their order."""
    previous = visit.cookies.get("recent")
    if visit.store_id not in previous:
        visit.cookies.set("recent", [visit.store_id, *previous][:RECENT_MAX], _RECENT_S)


async def store_view(visit: Visit, template: str, /, **values: object) -> View:
    """Return the view of a template that extends `store.html`, with the store's heading."""
    info, stats, listing = await asyncio.gather(
        visit.handle.administer(a.DescribeStore(visit.store_id)),
        attempt(visit.store.stats()),
        attempt(visit.handle.administer(m.ListStoreRows(store_id=visit.store_id))),
    )
    rows = [] if isinstance(listing, PyesdbError) else listing.stores
    remember_store(visit)
    return View(template, info=info, stats=stats, on_disk=rows and rows[0].file_bytes, **values)

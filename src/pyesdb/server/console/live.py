"""Delays the update of a live page until there is something new to show."""

from __future__ import annotations

import asyncio

from pyesdb.model.calls import queries as q
from pyesdb.runtime.concurrency.signals import AsyncWaiter
from pyesdb.server.console.visit import Visit, parse_whole_number

REFRESH_S = 5.0
"""The longest wait. Values such as lag and age change without a new event."""


async def wait_for_event(visit: Visit) -> None:
    """Wait until the store has an event after the position in the header `Console-Seen`.

    Waits for `REFRESH_S` if the header is empty. Returns at once if it is not a position.
    """
    seen = visit.request.headers["console-seen"]
    position = parse_whole_number(seen)
    if not seen:
        await asyncio.wait([visit.handle.ended], timeout=REFRESH_S)
    elif position is not None and visit.store_id:
        head = (await visit.handle.backend(visit.store_id)).changes.head
        waiter = AsyncWaiter(asyncio.get_running_loop())
        head.on_read(await visit.ask(q.Head()))
        head.add(waiter)
        try:
            if head.position <= position:
                await waiter.wait(REFRESH_S)
        finally:
            head.discard(waiter)

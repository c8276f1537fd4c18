"""Runs a catalog barrier before a cluster node refuses an unknown token.

Invariants:
- A request never relies on a barrier that was sent before the request arrived.
- A node sends one barrier at a time, with a pause in between, however many requests wait.
"""

from __future__ import annotations

import asyncio

from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model.errors import PyesdbError
from pyesdb.runtime.telemetry.log import logger

WAIT_S = 3.0
"""How long a request waits. The wait is short, because its connection is not authenticated."""
PAUSE_S = 0.2
"""The pause between two barriers. Each is an entry that a majority of the nodes must sync."""


class SharedBarriers:
    """Lets all waiting requests share the next barrier. It runs on the event loop."""

    def __init__(self, catalog: StoreRuntime) -> None:
        self._catalog = catalog
        self._send_lock = asyncio.Lock()
        self._next_barrier: asyncio.Task[bool] | None = None
        self._not_before = 0.0

    async def catch_up(self) -> bool:
        """Wait until this node has every earlier change of the catalog. False if that fails."""
        if self._next_barrier is None:
            self._next_barrier = asyncio.create_task(self._send())
        barrier = self._next_barrier
        await asyncio.wait([barrier], timeout=WAIT_S)
        return barrier.done() and barrier.result()

    async def _send(self) -> bool:
        loop = asyncio.get_running_loop()
        async with self._send_lock:
            await asyncio.sleep(self._not_before - loop.time())
            self._next_barrier = None  # a later request needs a new barrier
            try:
                await self._catalog.catch_up_async(WAIT_S, loop)
            except PyesdbError as error:
                logger.debug("An unknown token cannot be checked: %s", error)
                return False
            finally:
                self._not_before = loop.time() + PAUSE_S
            return True

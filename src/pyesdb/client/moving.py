"""Moves a client from a node that is cut off from others to one that hears more of them.

Until there is such a node the connection stays, so reads go on while the cluster has no majority.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import contextmanager

from pyesdb.wire.messages import Welcome

Place = tuple[str, int]
PAUSE_S, PAUSE_MAX_S = 1.5, 30.0
"""The pause before other nodes are asked; it doubles. If a node has ended, all others have noticed
that after the first pause."""


class Moving:
    """Runs on the loop of a link. `ask(place)` greets a node; `go(place)` moves there if it can."""

    def __init__(
        self, ask: Callable[[Place], Awaitable[Welcome | None]], go: Callable[[Place], bool]
    ) -> None:
        self._ask = ask
        self._go = go
        self._tasks: set[asyncio.Task[None]] = set()
        self._transfers: list[None] = []
        """One item for each backup that is on its way."""

    def consider(self, unheard: int, others: Sequence[Place]) -> None:
        """The present node does not hear so many nodes."""
        self.stop()
        if unheard and others:
            task = asyncio.create_task(self._look(unheard, others))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _look(self, unheard: int, others: Sequence[Place]) -> None:
        pause = PAUSE_S
        while True:
            await asyncio.sleep(pause)
            pause = min(PAUSE_MAX_S, 2 * pause)
            for place in others:
                other = await self._ask(place)
                if other and other.unheard < unheard and not self._transfers and self._go(place):
                    return

    @contextmanager
    def postponed(self) -> Generator[None]:
        """Stay during a block, because the present node has a file. Any thread may call this."""
        self._transfers.append(None)
        try:
            yield
        finally:
            self._transfers.pop()

    def stop(self) -> None:
        """Look for no other node."""
        for task in self._tasks:
            task.cancel()

    async def stopped(self) -> None:
        """After `stop`: wait until no connection to another node is left."""
        if self._tasks:
            await asyncio.wait(self._tasks)

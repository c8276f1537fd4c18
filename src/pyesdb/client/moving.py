"""Moves a client from a node that is cut off from others to one that hears more of them.

Until there is such a node the connection stays, so reads go on while the cluster has no majority.
A link whose first host is the home of stores goes back there when that node runs again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from contextlib import contextmanager

from pyesdb.wire.messages import Welcome

Place = tuple[str, int]
PAUSE_S, PAUSE_MAX_S = 1.5, 30.0
"""The pause before other nodes are asked; it doubles. If a node has ended, all others have noticed
that after the first pause."""
HOME_S = 10.0
"""How often the home is asked. It must be well twice, so that it has had time to catch up."""


class Moving:
    """Runs on the loop of a link. `ask(place)` greets a node; `go(place)` moves there if it can.

    `go_home()` does that for the link's first host.
    """

    def __init__(
        self,
        ask: Callable[[Place], Awaitable[Welcome | None]],
        go: Callable[[Place], bool],
        go_home: Callable[[], bool],
    ) -> None:
        self._go_home = go_home
        self._ask = ask
        self._go = go
        self._tasks: set[asyncio.Task[None]] = set()
        self._transfers: list[None] = []
        """One item for each backup that is on its way."""

    def consider(self, unheard: int, others: Sequence[Place], home: Place | None) -> None:
        """The present node does not hear so many nodes. `home`: where the link belongs."""
        self.stop()
        if unheard and others:
            self._begin(self._look(unheard, others))
        if home is not None:
            self._begin(self._return(unheard, home))

    def _begin(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _return(self, unheard: int, home: Place) -> None:
        was_well = False
        while True:
            await asyncio.sleep(HOME_S)
            found = await self._ask(home)
            is_well = found is not None and found.unheard <= unheard
            if was_well and is_well and not self._transfers and self._go_home():
                return
            was_well = is_well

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

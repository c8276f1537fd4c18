"""Limits the HTTP work of one token that happens outside its calls."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from pyesdb.model import limits

if TYPE_CHECKING:
    from pyesdb.server.access.rights import Identity
    from pyesdb.server.calls.shares import Shares

_CHECK_S = 0.02


class Traffic:
    """The connections, turns of the event loop and unsent responses of one token."""

    def __init__(self, shares: Shares, identity: Identity) -> None:
        self._shares, self.identity = shares, identity
        self.share = shares.join(identity)
        self.leave()
        self.unsent = 0
        """The size in bytes of the responses that are being sent."""
        self._starts, self._steps = asyncio.Lock(), asyncio.Lock()

    def join(self) -> None:
        """Count a connection. Raises Unavailable if there are too many."""
        self._shares.join(self.identity)

    def leave(self) -> None:
        """Stop counting a connection."""
        self._shares.leave(self.share)

    async def start(self) -> None:
        """Wait before a request. One starts in each turn of the loop, so that turns stay short."""
        await self._starts.acquire()
        asyncio.get_running_loop().call_soon(self._starts.release)

    async def step(self) -> None:
        """Wait before a step of large work. The token's steps take turns, and yield to others."""
        async with self._steps:
            await self.share.give_way_on_loop()

    @property
    def is_full(self) -> bool:
        """True if the token's clients must read their responses before they get larger ones."""
        return self.unsent > limits.TOKEN_UNREAD_BYTES_MAX

    async def make_room(self) -> None:
        """Wait until a request of the token may get a large answer from the database."""
        await self.step()
        while self.is_full:
            await asyncio.sleep(_CHECK_S)
            await self.step()

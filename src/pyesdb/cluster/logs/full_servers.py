"""Tracks the nodes whose nats-server has reached its size limit for logs.

A full server accepts no entries and does not stand for election. A log on full servers therefore
looks as if its nodes were down. So that other nodes can tell these cases apart, a node announces
when its server is full.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

from nats.aio.msg import Msg

from pyesdb.cluster.nats.connection import API_S, NatsConnection
from pyesdb.model.errors import Unavailable

_SUBJECT = "pyesdb.full"
EVERY_S = 1.0
VALID_S = 5.0
"""How long an announcement remains valid."""


class FullServerTracker:
    """Announces that this node's server is full, and receives the announcements of all nodes."""

    def __init__(self, connection: NatsConnection) -> None:
        self._connection = connection
        self._announced_at: dict[str, float] = {}
        """When each node last announced that it is full (monotonic seconds)."""

    def start(self, node: str, is_full: Callable[[], bool]) -> None:
        """Start sending and receiving until the connection is closed. `is_full` must not block."""
        self._connection.call(self._connection.subscribe(_SUBJECT, self._receive), API_S)
        self._connection.start(self._announce(node, is_full))

    def nodes(self) -> frozenset[str]:
        """The nodes whose servers are full now."""
        since = time.monotonic() - VALID_S
        return frozenset([node for node, at in self._announced_at.copy().items() if at > since])

    async def _receive(self, message: Msg) -> None:
        self._announced_at[message.data.decode(errors="replace")] = time.monotonic()

    async def _announce(self, node: str, is_full: Callable[[], bool]) -> None:
        while True:
            if is_full():
                with suppress(Unavailable):
                    await self._connection.publish(_SUBJECT, node.encode(), EVERY_S)
            await asyncio.sleep(EVERY_S)

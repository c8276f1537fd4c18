"""Creates the streams in which periods begin.

Invariants:
- A key is requested once. A late request would otherwise bring a deleted stream back, empty.
- A key contains the time until which the catalog may record the stream. After that time, any
  node may delete a stream that is not recorded (`upkeep.unused_streams`).
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress

from pyesdb.engine.log.sharing import shared_key
from pyesdb.engine.node.replication import NewStream
from pyesdb.model.errors import Unavailable

LIFE_US = 120_000_000
"""How long the catalog may take to record a new stream."""
CREATING_MAX = 8
"""How many requests a node has in flight. More would only time out on busy servers."""
STUCK_S = 1.0
"""A request that takes longer no longer counts as in flight. For some time after a crash,
JetStream still chooses the dead server to lead new streams, and these wait for an election."""
_KEY = re.compile(r"[sm]([0-9a-f]+)x[0-9a-f]{16}(r\d+)?")


def recordable_until(key: str) -> int | None:
    """The last time (us) at which a stream can be recorded; None if its key has no such time."""
    match = _KEY.fullmatch(key)
    return match and int(match[1], 16) * 1_000_000


def name_stream(now: int, replicas: int, *, is_shared: bool) -> NewStream:
    """Choose the key of a stream, given the catalog's time (us)."""
    seconds = (now + LIFE_US) // 1_000_000
    unique = f"{seconds:x}x{secrets.token_hex(8)}"
    key = shared_key(unique, replicas) if is_shared else f"s{unique}"
    return NewStream(key, seconds * 1_000_000)


class NewStreams:
    """Runs on the connection's thread. `create(key, replicas)` and `delete(key)` ask JetStream."""

    def __init__(
        self,
        create: Callable[[str, int], Awaitable[object]],
        delete: Callable[[str], Awaitable[object]],
    ) -> None:
        self._create = create
        self._delete = delete
        self._turns = asyncio.Semaphore(CREATING_MAX)
        self._deleting: set[asyncio.Task[None]] = set()

    async def create(self, now: Callable[[], int], replicas: int, *, is_shared: bool) -> NewStream:
        """Create an empty stream. `now()` is the catalog's time (us). Raises Unavailable."""
        async with self._turns:
            stream = name_stream(now(), replicas, is_shared=is_shared)
            request = asyncio.ensure_future(self._create(stream.key, replicas))
            await asyncio.wait([request], timeout=STUCK_S)
        try:
            await request
        except Unavailable:
            self.discard(stream.key)  # only the answer may have been lost
            raise
        return stream

    def discard(self, key: str) -> None:
        """Try once to delete a stream that the catalog will never record."""

        async def delete() -> None:
            with suppress(Unavailable):
                await self._delete(key)

        task = asyncio.create_task(delete())
        self._deleting.add(task)
        task.add_done_callback(self._deleting.discard)

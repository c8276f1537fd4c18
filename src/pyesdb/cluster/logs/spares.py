"""Creates streams in advance, so that a sleeping store wakes without waiting for a new stream.

Everything runs on the connection's thread. Invariants:
- A name is requested once. A late request would otherwise bring a deleted stream back, empty.
- A name contains the time until which the catalog may record the stream. After that time, any
  node may delete a stream that is not recorded (`upkeep.sleeping`).
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, NamedTuple

from pyesdb.model.errors import PyesdbError, Unavailable
from pyesdb.model.limits import EXPIRES_US
from pyesdb.node.replication import OnSpare, Spare
from pyesdb.telemetry.log import logger

KEPT = 4
"""How many spare streams a node keeps, once it has woken a store."""
LIFE_US = 3_600_000_000
_MAKING_MAX = 8
_NAME = re.compile(r"s([0-9a-f]+)x[0-9a-f]{16}")


def recordable_until(stream: str) -> int | None:
    """The last time (us) at which a stream can be recorded; None if it was never a spare."""
    found = _NAME.fullmatch(stream)
    return found and int(found[1], 16) * 1_000_000


class Streams(NamedTuple):
    """The operations on streams with one number of replicas. They raise Unavailable."""

    make: Callable[[str], Awaitable[object]]
    is_usable: Callable[[str], Awaitable[bool]]
    delete: Callable[[str], Awaitable[object]]


class Spares:
    """The spare streams with one number of replicas. `now()` is the catalog's time (us)."""

    def __init__(self, streams: Streams, now: Callable[[], int]) -> None:
        self._streams = streams
        self._now = now
        self._ready: deque[Spare] = deque()
        self._waiting: deque[OnSpare] = deque()
        self._making = self._checking = 0
        self._tasks: set[asyncio.Task[None]] = set()

    def take(self, on_taken: OnSpare) -> None:
        """Pass a stream to `on_taken` as soon as there is one, or the error that prevents it."""
        self._waiting.append(on_taken)
        self._supply()

    def put_back(self, spare: Spare) -> None:
        """Keep a stream that the catalog has refused to record."""
        self._ready.append(spare)
        self._supply()

    async def close(self) -> None:
        """Delete the streams that were not taken."""
        for task in self._tasks:
            task.cancel()
        unused, self._ready = self._ready, deque()
        await asyncio.gather(*map(self._delete, unused))

    def _supply(self) -> None:
        while self._ready and self._checking < len(self._waiting):
            self._checking += 1
            self._start(self._check(self._ready.popleft()))
        missing = KEPT + len(self._waiting) - len(self._ready) - self._checking
        while self._making < min(missing, _MAKING_MAX):
            self._making += 1
            self._start(self._make())

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _offer(self, spare: Spare) -> None:
        if self._waiting:
            self._waiting.popleft()(spare)
        else:
            self._ready.append(spare)
        self._supply()

    async def _check(self, spare: Spare) -> None:
        """Offer a stream unless it has expired, or has lost its leader or its servers."""
        is_usable = False
        with suppress(Unavailable):
            is_young = self._now() + EXPIRES_US < spare.until
            is_usable = is_young and await self._streams.is_usable(spare.stream)
        self._checking -= 1
        if is_usable:
            self._offer(spare)
        else:
            self._supply()
            await self._delete(spare)

    async def _make(self) -> None:
        seconds = (self._now() + LIFE_US) // 1_000_000
        spare = Spare(f"s{seconds:x}x{secrets.token_hex(8)}", seconds * 1_000_000)
        try:
            await self._streams.make(spare.stream)
        except PyesdbError as error:
            self._making -= 1
            logger.debug("a spare stream cannot be created: %s", error)
            while len(self._waiting) > self._making + self._checking:  # they will ask again
                self._waiting.pop()(error)
            await self._delete(spare)  # only the answer may have been lost
        else:
            self._making -= 1
            self._offer(spare)

    async def _delete(self, spare: Spare) -> None:
        with suppress(Unavailable):
            await self._streams.delete(spare.stream)

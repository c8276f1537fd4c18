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
import time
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
_STUCK_S = 0.5
"""A request is stuck if one that was sent this much later has succeeded. It went to a server that
has died, or its stream waits for an election. Busy servers are slow too, but keep the order."""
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
        self._making: dict[str, float] = {}
        """When each stream was requested (monotonic seconds). Stuck requests are left out."""
        self._checking = 0
        self._probe: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    def take(self, on_taken: OnSpare) -> None:
        """Pass a stream to `on_taken` as soon as there is one, or the error that prevents it."""
        self._waiting.append(on_taken)
        self._supply()

    def is_short(self) -> bool:
        """Whether more stores wait than the spares were meant for. Any thread may call this."""
        return len(self._waiting) > KEPT

    def put_back(self, spare: Spare) -> None:
        """Keep a stream that the catalog has refused to record."""
        self._ready.append(spare)
        self._supply()

    async def close(self) -> None:
        """Delete the streams that were not taken."""
        self._waiting.clear()
        for task in self._tasks:
            task.cancel()
        unused, self._ready = self._ready, deque()
        await asyncio.gather(*map(self._delete, unused))

    def _supply(self) -> None:
        while self._ready and self._checking < len(self._waiting):
            self._checking += 1
            self._start(self._check(self._ready.popleft()))
        missing = KEPT + len(self._waiting) - len(self._ready) - self._checking
        while len(self._making) < min(missing, _MAKING_MAX):
            self._request()

    def _request(self) -> None:
        seconds = (self._now() + LIFE_US) // 1_000_000
        spare = Spare(f"s{seconds:x}x{secrets.token_hex(8)}", seconds * 1_000_000)
        self._making[spare.stream] = time.monotonic()
        self._start(self._make(spare))
        if self._probe is not None:
            self._probe.cancel()
        self._probe = asyncio.get_running_loop().call_later(_STUCK_S, self._request_if_waiting)

    def _request_if_waiting(self) -> None:
        """Send one more request, because all requests in flight may be stuck."""
        if self._waiting:
            self._request()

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

    async def _make(self, spare: Spare) -> None:
        overtaken = time.monotonic() - _STUCK_S
        try:
            await self._streams.make(spare.stream)
        except PyesdbError as error:
            is_awaited = self._making.pop(spare.stream, None) is not None
            logger.debug("a spare stream cannot be created: %s", error)
            while is_awaited and len(self._waiting) > len(self._making) + self._checking:
                self._waiting.pop()(error)  # they will ask again
            await self._delete(spare)  # only the answer may have been lost
        else:
            self._making.pop(spare.stream, None)
            self._making = {name: at for name, at in self._making.items() if at > overtaken}
            self._offer(spare)

    async def _delete(self, spare: Spare) -> None:
        with suppress(Unavailable):
            await self._streams.delete(spare.stream)

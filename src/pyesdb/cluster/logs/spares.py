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
from pyesdb.node.replication import OnSpare, Spare
from pyesdb.telemetry.log import logger

KEPT = 4
"""How many spare streams a node keeps, once it has woken a store."""
KEPT_MAX = 16
"""A node that wakes more stores keeps as many spares as it has used within `_RECENT_S`, up to this
number. They last through an election, during which no stream can be created."""
_RECENT_S = 10.0
LIFE_US = 3_600_000_000
BUSY_LIFE_US = 120_000_000
"""Replaces LIFE_US while a node keeps more than KEPT spares, so that they are soon deleted if the
node becomes idle or crashes."""
_RECORDING_US = 30_000_000
"""The least time that a spare must have left for the catalog to record it."""
_ELECTION_S, _AGAIN_S = 15.0, 0.2
"""How long a spare may be without a leader, and the pause between two checks of it."""
_REFILL_S = 0.1
"""The delay before a spare is replaced, while most are left. Creating a stream makes all servers
sync many files, which would delay the store that has just taken the spare."""
_MAKING_MAX = 8
_OVERTAKEN = 4
"""A request is stuck if one that was sent this many requests later has succeeded. It went to a
server that has died, or its stream waits for an election. Busy servers are slow too, but keep the
order."""
_PROBES, _PROBE_S = 3, 0.5
"""While stores wait, this many requests are added whenever none was sent or has succeeded for this
long. One would not be enough, because every third request may go to a server that has died."""
_NAME = re.compile(r"s([0-9a-f]+)x[0-9a-f]{16}")


def recordable_until(stream: str) -> int | None:
    """The last time (us) at which a stream can be recorded; None if it was never a spare."""
    found = _NAME.fullmatch(stream)
    return found and int(found[1], 16) * 1_000_000


class Streams(NamedTuple):
    """The operations on streams with one number of replicas. They raise Unavailable."""

    make: Callable[[str], Awaitable[object]]
    is_usable: Callable[[str], Awaitable[bool]]
    """It raises Unavailable while a stream has no leader."""
    delete: Callable[[str], Awaitable[object]]


class Spares:
    """The spare streams with one number of replicas. `now()` is the catalog's time (us)."""

    def __init__(self, streams: Streams, now: Callable[[], int]) -> None:
        self._streams = streams
        self._now = now
        self._ready: deque[Spare] = deque()
        self._waiting: deque[OnSpare] = deque()
        self._requests = 0
        self._making: dict[str, int] = {}
        """The number of each request in flight, by stream. Stuck requests are left out."""
        self._checking = 0
        self._leaderless: set[Spare] = set()
        self._used: deque[float] = deque(maxlen=KEPT_MAX)
        """When the last spares were handed out (monotonic seconds)."""
        self._probe: asyncio.TimerHandle | None = None
        self._refilling: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    def take(self, on_taken: OnSpare) -> None:
        """Pass a stream to `on_taken` as soon as there is one, or the error that prevents it."""
        self._waiting.append(on_taken)
        self._supply()
        if self._probe is None:
            self._probe_later()

    def is_short(self) -> bool:
        """Whether more stores wait than the spares were meant for. Any thread may call this."""
        return len(self._waiting) > KEPT

    def is_low(self) -> bool:
        """Whether a busy node lacks most of its spares. Any thread may call this."""
        kept = self._kept()
        return kept > KEPT and 2 * len(self._ready) < kept

    def _kept(self) -> int:
        since = time.monotonic() - _RECENT_S
        return max(KEPT, sum(at > since for at in self._used.copy()))

    def put_back(self, spare: Spare) -> None:
        """Keep a stream that the catalog has refused to record."""
        self._ready.append(spare)
        self._supply()

    async def close(self) -> None:
        """Delete the streams that were not taken."""
        self._waiting.clear()
        self._cancel_refill()
        for task in self._tasks:
            task.cancel()
        unused, self._ready = [*self._ready, *self._leaderless], deque()
        await asyncio.gather(*map(self._delete, unused))

    def _supply(self) -> None:
        while self._ready and self._checking < len(self._waiting):
            self._checking += 1
            self._start(self._check(self._ready.popleft()))
        if 2 * len(self._ready) <= self._kept():
            self._refill()
        elif self._refilling is None:
            self._refilling = asyncio.get_running_loop().call_later(_REFILL_S, self._refill)

    def _cancel_refill(self) -> None:
        if self._refilling is not None:
            self._refilling.cancel()
            self._refilling = None

    def _refill(self) -> None:
        self._cancel_refill()
        missing = self._kept() + len(self._waiting) - len(self._ready) - self._checking
        while len(self._making) < min(missing, _MAKING_MAX):
            self._request()

    def _request(self) -> None:
        life = LIFE_US if self._kept() == KEPT else BUSY_LIFE_US
        seconds = (self._now() + life) // 1_000_000
        spare = Spare(f"s{seconds:x}x{secrets.token_hex(8)}", seconds * 1_000_000)
        self._requests += 1
        self._making[spare.stream] = self._requests
        self._start(self._make(spare, self._requests))
        self._probe_later()

    def _probe_later(self) -> None:
        if self._probe is not None:
            self._probe.cancel()
        self._probe = asyncio.get_running_loop().call_later(_PROBE_S, self._request_if_waiting)

    def _request_if_waiting(self) -> None:
        """Send more requests, because all requests in flight may be stuck."""
        self._probe = None
        for _ in range(_PROBES if self._waiting else 0):
            self._request()

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _offer(self, spare: Spare) -> None:
        if self._waiting:
            self._used.append(time.monotonic())
            self._waiting.popleft()(spare)
        else:
            self._ready.append(spare)
        self._supply()

    async def _check(self, spare: Spare) -> None:
        """Offer a stream once it has a leader, unless it has expired or lost its servers."""
        is_usable = await self._is_usable(spare)
        self._checking -= 1
        if is_usable is None:
            self._supply()  # the store does not wait for this spare
            is_usable = await self._after_election(spare)
        if is_usable:
            self._offer(spare)
        else:
            self._used.clear()  # while a node is missing, each further spare would be wasted
            self._supply()
            await self._delete(spare)

    async def _is_usable(self, spare: Spare) -> bool | None:
        """Returns None while the stream has no leader."""
        with suppress(Unavailable):
            is_young = self._now() + _RECORDING_US < spare.until
            return is_young and await self._streams.is_usable(spare.stream)
        return None

    async def _after_election(self, spare: Spare) -> bool:
        """Wait until a stream has a leader; returns whether it is usable then."""
        self._leaderless.add(spare)
        is_usable, end = None, time.monotonic() + _ELECTION_S
        while is_usable is None and time.monotonic() < end:
            await asyncio.sleep(_AGAIN_S)
            is_usable = await self._is_usable(spare)
        self._leaderless.discard(spare)
        return bool(is_usable)

    async def _make(self, spare: Spare, number: int) -> None:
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
            self._making = {name: n for name, n in self._making.items() if n > number - _OVERTAKEN}
            self._probe_later()
            self._offer(spare)

    async def _delete(self, spare: Spare) -> None:
        with suppress(Unavailable):
            await self._streams.delete(spare.stream)

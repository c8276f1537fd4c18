"""Throttles the HTTP work that a token causes outside its database calls."""

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar

from pyesdb.model import limits
from pyesdb.server.access.rights import Identity
from pyesdb.server.calls.quotas import PAUSE_S, Share, TokenShares
from pyesdb.server.gateway.admission import Admission

_CHECK_S = 0.02
REQUEST_S, BYTE_S = 5e-4, 1e-7
"""The cost of a request in seconds, in addition to its calls: a fixed cost, and a cost per byte of
JSON or protobuf that is converted."""
WRITES_PER_TURN = 8
"""In an overload, this many writes start in one turn, so that they share a commit. The refusals
lengthen each turn, and a write that starts alone would often be committed alone."""
STEP_ITEMS = 20
"""Decoding this many events takes about as long as one step of a native client's call."""
_SHARE: ContextVar[Share | None] = ContextVar("pyesdb.share", default=None)


class Traffic:
    """Tracks one token's connections and unsent responses, and schedules its event loop work."""

    def __init__(self, shares: TokenShares, identity: Identity) -> None:
        self._shares, self.identity = shares, identity
        self.share = shares.join(identity)
        self.leave()
        self.unsent_bytes = 0
        """The size in bytes of the responses that are being sent."""
        self._start_lock, self._step_lock = asyncio.Lock(), asyncio.Lock()
        # Reads and appends have their own lock, so that an ack does not wait for a flood of them.
        self._admission_lock = asyncio.Lock()
        self._write_places = asyncio.Semaphore(WRITES_PER_TURN)
        self.admission = Admission(
            self.share.overload, shares.processes, self._start_admitted, self._measure_crowding
        )

    @property
    def may_join(self) -> bool:
        """True if `join` would succeed."""
        return not self._shares.find_connection_limit(self.share, self.identity)

    def join(self) -> None:
        """Count a connection. Raises Unavailable if there are too many."""
        if self._measure_crowding() > 0.5 and not self.may_join:
            self.share.overload.prolong()  # only its refusals keep the queue below the limit
        self._shares.join(self.identity)

    def leave(self) -> None:
        """Stop counting a connection."""
        self._shares.leave(self.share)

    def _measure_crowding(self) -> float:
        # Calls of gRPC share their connections.
        occupied = min(self.admission.queued, self.share.connections)
        return occupied / self._shares.token_connections_max

    async def start(self) -> None:
        """Wait to start a request. One request starts per turn of the loop, so turns stay short."""
        await self._start_in_turn(self._start_lock)

    async def _start_admitted(self, *, writes: bool) -> None:
        is_grouped = writes and self.share.overload.is_active
        await self._start_in_turn(self._write_places if is_grouped else self._admission_lock)

    async def _start_in_turn(self, lock: asyncio.Lock | asyncio.Semaphore) -> None:
        await lock.acquire()
        asyncio.get_running_loop().call_soon(lock.release)
        self.share.add_cost(time.monotonic(), REQUEST_S)
        await self.yield_if_expensive()

    def charge_conversion(self, size: int) -> None:
        """Charge the token for encoding or decoding `size` bytes."""
        self.share.add_cost(time.monotonic(), size * BYTE_S)

    async def yield_if_expensive(self) -> None:
        """Yield to other tokens if this token counts as expensive."""
        if self.share.is_expensive():
            await self.step()

    async def step(self, *, is_long: bool = False) -> None:
        """Wait before a step of large work. The token's steps take turns, and yield to others.

        An expensive token leaves the loop idle before a long step. Otherwise the loop would read
        new calls only after that step, and committing threads would not get the interpreter lock.
        """
        async with self._step_lock:
            if is_long and self.share.is_expensive():
                await asyncio.sleep(PAUSE_S)
            await self.share.yield_on_loop()

    @property
    def is_full(self) -> bool:
        """True if the token's unsent responses exceed the limit, so large results must wait."""
        return self.unsent_bytes > limits.TOKEN_UNREAD_BYTES_MAX

    async def wait_for_room(self) -> None:
        """Wait until the token has enough free memory for a large answer from the database."""
        await self.step(is_long=True)
        while self.is_full:
            await asyncio.sleep(_CHECK_S)
            await self.step()


def run_in_steps[T](share: Share, work: Callable[[], T]) -> T:
    """Run `work` so that its `in_steps` loops yield to other tokens. Call on a worker thread."""
    share.yield_to_others()
    context_token = _SHARE.set(share)
    try:
        return work()
    finally:
        _SHARE.reset(context_token)


def in_steps[T](items: Iterable[T]) -> Iterable[T]:
    """Return the items. Within `run_in_steps`, iterating over them yields to other tokens."""
    share = _SHARE.get()
    return items if share is None else _iterate_in_steps(share, items)


def _iterate_in_steps[T](share: Share, items: Iterable[T]) -> Iterator[T]:
    started_at = time.monotonic()
    for count, item in enumerate(items, 1):
        yield item
        if count % STEP_ITEMS == 0:
            share.yield_to_others(time.monotonic() - started_at)
            started_at = time.monotonic()

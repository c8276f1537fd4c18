"""What one token may use of a server, so that its clients delay no others.

All clients of a token have one share: half of the connections, a few threads for each kind of
work, and its calls per second. What exceeds that waits, or is refused.

Python runs one thread at a time, and a small call changes threads several times. So a token that
needs much more of the server than others does its work in steps, and before each it waits while a
small call of another is in flight: for a limited time, so that it goes on in any case.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

from pyesdb.model import limits
from pyesdb.model.errors import RateLimited, Unavailable

if TYPE_CHECKING:
    from pyesdb.server.access.rights import Identity

THREADS = 8
"""Queries at once, of all tokens."""
QUERIES_OF_ONE, QUERIES_ALONE = 1, 4
"""Queries of one token at once, while others make calls, too, and while none does. Queries compute:
more of them at once are hardly faster, and delay the threads of others."""
ALONE_S = 1.0
"""How long after the last call of others a token is alone."""
WAITING_OF_ONE = THREADS // 2
"""Calls that may wait: for a store that is being created, or for another process."""
LONG_OF_ONE = 4
"""How much long work of one token runs at once."""

SMALL_BYTES = 16 << 10
"""The size of a small call at most."""
CALL_S, BYTE_S, ANSWER_BYTE_S = 5e-4, 1.3e-7, 1e-8
"""What a call costs the server, roughly: by itself, and for each byte of it and of its answer."""
WINDOW_S = 0.5
"""The cost of the present and the last window counts."""
MUCH_S, MUCH_MORE = 0.05, 2
"""A token gives way if its cost is more than this, and so many times that of the other one."""
STEP_EVENTS, STEP_S = 100, 0.002
"""A step of large work: events in a commit, unless one call has more, and how long it takes."""
PATIENCE = 8
"""A token gives way so many times as long as its last step took. A busy machine needs longer."""
RECENT_S = 0.5
"""How long a small call of another counts. One that waits for something else must delay nobody."""
PAUSE_S = 0.0003
"""How often it is checked whether that call has ended. To notify would cost every small call."""

Work = Callable[[], None]


class Pool(Protocol):
    """Threads that do work."""

    def submit(self, work: Work, /) -> object:
        """Do this on a thread. Raises RuntimeError if none can be had."""
        ...


class _Line:
    """Work of which a limited number runs at once; the rest waits in order."""

    def __init__(self, most: Callable[[], int], start: Callable[[Work], object]) -> None:
        self._most = most
        self._start = start
        self._mutex = threading.Lock()
        self._running = 0
        self._waiting: deque[Work] = deque()

    def put(self, work: Work) -> None:
        """Do this now, or when it is its turn. Any thread may call it."""
        with self._mutex:
            if self._running >= self._most():
                self._waiting.append(work)
                return
            self._running += 1
        try:
            self._start(lambda: self._run(work))
        except RuntimeError:  # no thread can be had
            with self._mutex:
                self._running -= 1
            raise

    def _run(self, work: Work) -> None:
        following: Work | None = work
        while following is not None:
            try:
                following()
            finally:
                following = self._next()

    def _next(self) -> Work | None:
        """Start the work that has waited longest. Returns it if no thread can be had."""
        with self._mutex:
            goes_on = self._waiting and self._running <= self._most()
            following = self._waiting.popleft() if goes_on else None
            if following is None:
                self._running -= 1
                return None
        try:
            self._start(lambda: self._run(following))  # behind the work of others
        except RuntimeError:
            return following
        return None


class Recent:
    """The two tokens that made the last calls."""

    def __init__(self) -> None:
        self._last: Share | None = None
        self._before: Share | None = None
        self._last_at = self._before_at = -ALONE_S
        self.leader = threading.Lock()
        """Held by the leader of a write queue that gives way. There are few threads for leaders, so
        a second one does not wait."""

    def called(self, share: Share, now: float) -> None:
        """A client of a token makes a call."""
        if self._last is not share:
            self._before, self._before_at = self._last, self._last_at
            self._last = share
        self._last_at = now

    def other(self, share: Share) -> tuple[Share | None, float]:
        """The token other than `share` that made the last call, and when."""
        if self._last is share:
            return self._before, self._before_at
        return self._last, self._last_at

    def is_alone(self, share: Share) -> bool:
        """Whether no other token has made a call lately."""
        return time.monotonic() > self.other(share)[1] + ALONE_S


class Share:
    """The part of one token."""

    def __init__(self, pool: Pool, recent: Recent) -> None:
        self._recent = recent
        self.queries = _Line(self._queries_at_once, pool.submit)
        self.waiting = _Line(lambda: WAITING_OF_ONE, pool.submit)
        self.long = _Line(lambda: LONG_OF_ONE, _on_thread)
        self.connections = 0
        self.owed = 0
        """Bytes of answers that its clients have not read."""
        self.taken = 0
        """Bytes of their calls that are not answered."""
        self.small = 0
        """Their small calls that are not answered."""
        self._cost = self._cost_before = self._window = 0.0
        """What they have cost the server in this window and the last one, and when it began."""
        self._step_s = STEP_S
        """How long the last step of large work took."""
        self.calls_per_second: int | None = None
        self._left = 0.0
        self._counted = 0.0

    def _queries_at_once(self) -> int:
        return QUERIES_ALONE if self._recent.is_alone(self) else QUERIES_OF_ONE

    # -- giving way

    def begun(self, size: int) -> None:
        """A call of this size was received."""
        self._add_cost(time.monotonic(), CALL_S + size * BYTE_S)
        self.taken += size
        if size <= SMALL_BYTES:
            self.small += 1

    def ended(self, size: int, answer: int = 0) -> None:
        """A call of this size has ended, with an answer of that size."""
        self._cost += answer * ANSWER_BYTE_S
        self.taken -= size
        if size <= SMALL_BYTES:
            self.small -= 1

    def _add_cost(self, now: float, cost: float) -> None:
        if now >= self._window + WINDOW_S:
            self._cost_before = self._cost if now < self._window + 2 * WINDOW_S else 0.0
            self._cost, self._window = 0.0, now
        self._cost += cost

    def _cost_at(self, now: float) -> float:
        if now < self._window + WINDOW_S:
            return self._cost + self._cost_before
        return self._cost if now < self._window + 2 * WINDOW_S else 0.0

    def gives_way(self) -> bool:
        """Whether its next step waits for a small call of another token."""
        other, called = self._recent.other(self)
        if other is None or not other.small:
            return False
        now = time.monotonic()
        if now > called + RECENT_S:
            return False
        return self._cost_at(now) > MUCH_S + MUCH_MORE * other._cost_at(now)

    def step(self, work: Work) -> None:
        """On a thread: do a step of large work when no small call of others is in flight."""
        self.give_way()
        began = time.monotonic()
        work()
        self._step_s = max(STEP_S, time.monotonic() - began)

    def give_way(self) -> None:
        """On a thread: wait before a step."""
        end = time.monotonic() + PATIENCE * self._step_s
        while self.gives_way() and time.monotonic() < end:
            time.sleep(PAUSE_S)

    async def give_way_on_loop(self) -> None:
        """Do the same on the event loop, after a turn for other clients."""
        await asyncio.sleep(0)
        end = time.monotonic() + PATIENCE * self._step_s
        while self.gives_way() and time.monotonic() < end:  # noqa: ASYNC110  (see PAUSE_S)
            await asyncio.sleep(PAUSE_S)

    def pace(self) -> int:
        """For the leader of a write queue (`WriteQueue.pace`)."""
        if self._recent.is_alone(self):
            return limits.BATCH_EVENTS_MAX
        if self._recent.leader.acquire(blocking=False):
            try:
                self.give_way()
            finally:
                self._recent.leader.release()
        return STEP_EVENTS

    # -- limits

    def count_call(self) -> float:
        """How many seconds a call waits, so that the token keeps to its calls per second.

        So a client that makes one call after the other is only slower. Raises RateLimited for calls
        that would wait longer than a second, which only many at once do.
        """
        now = time.monotonic()
        self._recent.called(self, now)
        rate = self.calls_per_second
        if rate is None:
            return 0.0
        left = min(rate, self._left + (now - self._counted) * rate)
        self._left, self._counted = left, now
        if left < 1 - rate:
            raise RateLimited(
                f"this token may make {rate:,} calls per second: call again after retry_after "
                "seconds, or ask an administrator for a higher limit",
                retry_after=(1 - left) / rate,
            )
        self._left -= 1
        return max(0.0, (1 - left) / rate)


def _on_thread(work: Work) -> None:
    threading.Thread(target=work, name="pyesdb-job", daemon=True).start()


class Shares:
    """The shares of all tokens."""

    def __init__(self, pool: Pool, connections_max: int) -> None:
        self._pool = pool
        self._recent = Recent()
        self._by_name: dict[str, Share] = {}
        self._connections = 0
        self.connections_max = connections_max

    def join(self, identity: Identity) -> Share:
        """Count a new connection; raises Unavailable if there are too many."""
        share = self._by_name.setdefault(identity.name, Share(self._pool, self._recent))
        if self._connections >= self.connections_max:
            raise Unavailable("the server has as many connections as it takes: try again later")
        if share.connections >= max(1, self.connections_max // 2):
            raise Unavailable(
                f"the clients of {identity.name!r} have {share.connections:,} connections, half of "
                "what the server takes: use one database object for all threads of a process"
            )
        share.calls_per_second = identity.calls_per_second
        share.connections += 1
        self._connections += 1
        return share

    def leave(self, share: Share) -> None:
        """A connection has ended."""
        share.connections -= 1
        self._connections -= 1

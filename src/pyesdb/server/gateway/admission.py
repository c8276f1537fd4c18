"""Queues the HTTP requests and gRPC calls of an overloaded token, and refuses the surplus.

A request makes several calls. If all requests ran at once, each would expire half done. So only a
few run, and the others wait before their first call.

Invariants:
- A refused request has made no call, so it has stored nothing.
- Without an overload, no request is queued.
- A ticket measures only the server's delay. It begins once the whole request has arrived.
"""

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import Awaitable, Callable
from math import inf
from time import monotonic
from typing import Self

from pyesdb.model.errors import OutcomeUnknown, Unavailable
from pyesdb.server.calls.overload import (
    MODEST_CALLS,
    WAIT_SHARE,
    OverloadDetector,
    is_missed,
    was_dropped,
)
from pyesdb.wire.processes import find_owner

RUN_SHARE = 0.2
"""The share of its timeout that a request should spend running."""
WAIT_MAX_S = 15.0
"""How long a request without a timeout can be queued. It is the default of the setting."""
RUNNING_MIN, RUNNING_MAX = 4, 256
"""The range of a queue's limit on running requests. Appends need many, to share their commits."""
LATE_STORES_MAX = 10_000


def overload_error() -> Unavailable:
    """Return the error of a refused request."""
    return Unavailable(
        "The server is overloaded: this token sends more requests than it can answer in time. "
        "This attempt has stored nothing. Try again later, and send fewer at once.",
        retry_after=1.0,
    )


class Admission:
    """The requests of one token.

    `start(writes=)` waits until the event loop has time for a request. `measure_crowding()` returns
    the share of the token's limit on connections that the queued requests occupy.
    """

    def __init__(
        self,
        overload: OverloadDetector,
        processes: int,
        start: Callable[..., Awaitable[None]],
        measure_crowding: Callable[[], float],
    ) -> None:
        self.overload = overload
        self._processes = processes
        self.start = start
        self._measure_crowding = measure_crowding
        self.in_flight = self.queued = 0
        """How many requests that may be refused have not ended, and how many of them are queued."""
        self.late_stores: set[tuple[str, bool]] = set()
        """The stores whose last read (False) or write (True) has started, but ended too late."""
        self._queues: dict[object, _RequestQueue] = defaultdict(lambda: _RequestQueue(self))

    @property
    def wait_share(self) -> float:
        """The share of its timeout that a request may spend in a queue during an overload.

        It falls to zero while the queued requests take the second half of the token's connections.
        Past that limit, each refusal would cost a new connection, and little time would remain.
        """
        free = 1 - self._measure_crowding()
        return WAIT_SHARE * min(1.0, 2 * free)

    def choose_queue(self, store_id: str, *, writes: bool) -> _RequestQueue:
        """Return a request's queue. A stalled disk, process or store must not block the others."""
        is_late = (store_id, writes) in self.late_stores
        return self._queues[writes, find_owner(store_id, self._processes), is_late]


class Ticket:
    """Measures one request, from its arrival until `end` or the end of a `with` block."""

    def __init__(self, admission: Admission, timeout_s: float | None, age_s: float = 0) -> None:
        self._admission, self._timeout_s = admission, timeout_s
        self.arrived_at = monotonic() - age_s
        self.queued_s = 0.0
        self.may_leave = False
        """True if the caller may leave early for its own reasons, as during a long read."""
        self._target: tuple[str, bool] | None = None
        self._queue: _RequestQueue | None = None
        self._has_started = self._has_ended = self._is_refused = False

    @property
    def patience_s(self) -> float:
        """How long the caller probably waits for the answer."""
        return self._timeout_s or self._admission.overload.patience_s

    @property
    def waited_s(self) -> float:
        """The time since the request has arrived."""
        return monotonic() - self.arrived_at

    async def wait(self, store_id: str, *, writes: bool) -> None:
        """Wait until the request may start. Raises Unavailable if it belongs to the surplus."""
        if self._target is not None:  # the request has waited before it was parsed
            return
        admission, self._target = self._admission, (store_id, writes)
        admission.in_flight += 1
        if admission.queued or admission.overload.is_active:
            self._queue = admission.choose_queue(store_id, writes=writes)
            self._is_refused = not await self._queue.wait(self, self._timeout_s or WAIT_MAX_S)
            # An early refusal saves connections, but does not show that the request would be late.
            is_early = self._is_refused and self.waited_s < WAIT_SHARE * self.patience_s
            if self._timeout_s and not is_early:
                admission.overload.record_decision(is_refused=self._is_refused)
            if self._is_refused:
                raise overload_error()
            self.queued_s = self.waited_s
        await admission.start(writes=writes)
        self._has_started = True

    def exclude(self, seconds: float) -> None:
        """Do not count this time, in which the server has waited for the client to read."""
        self.arrived_at += seconds

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        self.end(error)

    def end(self, error: BaseException | None) -> None:
        """Record the request's outcome, and let the next request start. Idempotent."""
        if self._has_ended:
            return
        self._has_ended = True
        admission, waited_s = self._admission, self.waited_s
        is_satisfied = self.may_leave and waited_s < WAIT_SHARE * (self._timeout_s or inf)
        has_left = isinstance(error, asyncio.CancelledError) and not is_satisfied
        is_late = isinstance(error, (TimeoutError, OutcomeUnknown)) or is_missed(
            waited_s, self._timeout_s, has_left=has_left
        )
        if was_dropped(error):  # it is a TimeoutError, but must not prolong the overload
            is_late, self._is_refused = False, True
        if is_late or self._is_refused:
            admission.overload.count("overload" if self._is_refused else "timeout")
        if self._target is None:
            return
        if is_late:
            admission.overload.record_miss(waited_s, admission.in_flight)
        elif not self._is_refused:
            admission.overload.record_answer()
        if error is None:
            admission.late_stores.discard(self._target)
        elif is_late and self._has_started and len(admission.late_stores) < LATE_STORES_MAX:
            admission.late_stores.add(self._target)
        self._free_place()

    def withdraw(self) -> None:
        """End without an outcome, and let the next request start. Idempotent."""
        if not self._has_ended:
            self._has_ended = True
            self._free_place()

    def _free_place(self) -> None:
        if self._target is not None:
            self._admission.in_flight -= 1
        if self._queue is not None:
            self._queue.release(self)


def _refuse(decision: asyncio.Future[bool]) -> None:
    if not decision.done():
        decision.set_result(False)


class _RequestQueue:
    """Starts requests in their order, as many at once as can finish quickly."""

    def __init__(self, admission: Admission) -> None:
        self._admission = admission
        self._waiting: OrderedDict[Ticket, asyncio.Future[bool]] = OrderedDict()
        self._running: dict[Ticket, tuple[float, asyncio.TimerHandle]] = {}
        self._running_max: float = RUNNING_MIN

    async def wait(self, ticket: Ticket, timeout_s: float) -> bool:
        """Return True once the request may start, or False if it is refused."""
        if self._is_surplus(ticket):  # it has waited in the listener's backlog
            return False
        loop = asyncio.get_running_loop()
        self._waiting[ticket] = decision = loop.create_future()
        timer = loop.call_later(timeout_s, _refuse, decision)  # cheaper than `asyncio.timeout`
        self._admission.queued += 1
        try:
            self._advance()
            return await decision
        finally:
            timer.cancel()
            self._admission.queued -= 1
            self._waiting.pop(ticket, None)

    def release(self, ticket: Ticket) -> None:
        """Stop counting a request as running, and adapt the limit to the time that it took."""
        if entry := self._running.pop(ticket, None):
            started_at, timer = entry
            timer.cancel()
            if monotonic() - started_at > RUN_SHARE * ticket.patience_s:
                self._running_max = max(RUNNING_MIN, self._running_max - 0.5)
            elif self._waiting:
                self._running_max = min(RUNNING_MAX, self._running_max + 0.25)
        self._advance()

    def _is_surplus(self, ticket: Ticket) -> bool:
        admission = self._admission
        if admission.in_flight <= MODEST_CALLS or not admission.overload.is_active:
            return False
        return ticket.waited_s > admission.wait_share * ticket.patience_s

    def _advance(self) -> None:
        """Refuse the requests that have waited too long, and start the next ones."""
        is_modest = self._admission.in_flight <= MODEST_CALLS
        while self._waiting:
            ticket, decision = next(iter(self._waiting.items()))
            if decision.done():
                pass
            elif self._is_surplus(ticket):
                decision.set_result(False)
            elif is_modest or len(self._running) < self._running_max:
                # A request that waits for a slow reader must not keep its place.
                place_s = min(ticket.patience_s, self._admission.overload.patience_s)
                timer = decision.get_loop().call_later(place_s, self.release, ticket)
                self._running[ticket] = monotonic(), timer
                decision.set_result(True)
            else:
                return
            del self._waiting[ticket]

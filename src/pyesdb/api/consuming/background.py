"""Sends a consumer's acks and nacks promptly, even while the consumer is busy in a handler.

The process-wide timer queues the command without blocking, so a store with a blocked write queue
does not delay other stores. The answer arrives on another thread.

Invariants:
- Every ack and nack is stored, in flight, or queued in `InFlight`.
- A background error is never raised by a call that has otherwise succeeded.
"""

import threading
import time
from collections import deque
from collections.abc import Callable
from math import inf

from pyesdb.api.backend import RunningStore
from pyesdb.api.consuming.in_flight import InFlight, Settlements
from pyesdb.model.calls.outcomes import Done, Outcome, Refused, error_of
from pyesdb.model.commands import Command, Gone, Settle, with_digest
from pyesdb.model.errors import PyesdbError, SubscriptionRemoved
from pyesdb.model.ids import uuid7_bytes
from pyesdb.runtime.concurrency.backoff import Backoff
from pyesdb.runtime.concurrency.timer import timer
from pyesdb.runtime.telemetry.log import worker_logger as logger

RETRY_S, RETRY_MAX_S = 1.0, 10.0
"""The first and the maximum pause after an error. The pause doubles with each error."""

_POLL_S = 0.01

TIMER_MAX_S = 5.0
"""Caps the timer's delay, so that the timer thread exits soon after it becomes idle."""


class BackgroundSender:
    """Sends a consumer's acks and nacks from a timer. Calls `on_answer` after each attempt."""

    def __init__(
        self,
        store: RunningStore,
        number: int,
        in_flight: InFlight,
        on_answer: Callable[[PyesdbError | None], None],
    ) -> None:
        self._store = store
        self._subscription_number = number
        self._in_flight = in_flight
        self._on_answer = on_answer
        # reentrant, because garbage collection of a task can call `leave` at any point
        self._mutex = threading.RLock()
        self._fires_at = inf
        """When the timer fires next (monotonic seconds)."""
        self._posted: tuple[Command, Settlements | None] | None = None
        """The command in flight and its batch. The `Gone` command has no batch."""
        self._retry_at = 0.0
        self._backoff = Backoff(RETRY_S, RETRY_MAX_S)
        self._last_error_type: type[BaseException] | None = None
        """The type of the last attempt's error, so that a repeated error is logged only once."""
        self._abandoned_batches: deque[Settlements] = deque()
        """Batches in flight whose senders have stopped waiting for the answer."""
        self.stopped = False
        self._left_at: float | None = None
        """When `leave` was called (monotonic seconds)."""
        self._must_resend_all = False
        self.leave_attempted = threading.Event()
        """Set when everything is stored, or when an attempt after `leave` has failed."""

    @property
    def _next_time(self) -> float:
        if self._left_at is None:
            return 0.0 if self._abandoned_batches else self._in_flight.next_time
        return inf if self._posted else self._retry_at

    def arm(self) -> None:
        """Schedule the timer for the next send or lease check, unless it already fires earlier."""
        fire_at = self._next_time
        if fire_at >= self._fires_at or self.stopped:
            return
        fire_at = min(fire_at, time.monotonic() + TIMER_MAX_S)
        if fire_at >= self._fires_at:
            return
        with self._mutex:
            if fire_at >= self._fires_at:
                return
            self._fires_at = fire_at
        is_armed = False
        try:
            is_armed = timer().at(fire_at, self._on_timer)
        finally:
            if not is_armed:  # the next ack or nack tries again
                self._fires_at = inf

    def requeue(self, batch: Settlements) -> None:
        """Schedule a batch to be resent, because no caller waits for its answer any more.

        Like `leave`, this neither blocks nor takes the lock of `InFlight`.
        """
        self._abandoned_batches.append(batch)
        self.arm()

    def leave(self) -> None:
        """Send the remaining acks and nacks in the background, then record that the consumer left.

        This neither blocks nor takes the lock of `InFlight`, because the garbage collector may call
        it, by finalizing a task, while the same thread holds that lock. Batches in flight are
        resent. Retries continue until the leases have expired.
        """
        if self.stopped:
            return
        self.leave_attempted.clear()
        self._retry_at = 0.0
        self._left_at, self._must_resend_all = time.monotonic(), True
        self.arm()

    def wait_until_left(self, end: float) -> None:
        """Wait until the commands of `leave` are stored or have failed, or until `end`.

        If the timer has no thread, send the commands from the calling thread.
        """
        while not self.leave_attempted.is_set() and (left_s := end - time.monotonic()) > 0:
            if timer().is_running:
                self.leave_attempted.wait(left_s)
            else:
                self._on_timer()
                self._fires_at = inf
                self.leave_attempted.wait(min(left_s, _POLL_S))

    def stop(self) -> None:
        """Stop sending."""
        self.stopped = True
        timer().drop(self._on_timer)
        self.leave_attempted.set()

    def _on_timer(self) -> float | None:
        """Send the batch that is due. Return when the timer must fire next, or None."""
        with self._mutex:
            self._fires_at = inf
        if self.stopped or self._store.end_error is not None:
            self.leave_attempted.set()
            return None
        in_flight = self._in_flight
        now = time.monotonic()
        if self._must_resend_all:
            self._must_resend_all = False
            in_flight.close()
            in_flight.requeue_all()
        while self._abandoned_batches:
            in_flight.requeue(self._abandoned_batches.popleft())
        in_flight.check_leases()
        has_left = self._left_at is not None
        is_due = has_left or now >= in_flight.unsent_since + in_flight.send_after_s
        if in_flight.unsent_count and is_due and now >= self._retry_at:
            self._post(lambda: in_flight.send(self._prepare_settle))
        elif has_left and now >= self._retry_at:
            self._post(self._prepare_gone)
        fire_at = max(self._next_time, self._retry_at)
        if fire_at == inf:
            return None
        fire_at = max(min(fire_at, now + TIMER_MAX_S), now + in_flight.send_after_s / 4)
        with self._mutex:
            if fire_at >= self._fires_at:
                return None
            self._fires_at = fire_at
        return fire_at

    def _prepare_settle(self, batch: Settlements) -> bool:
        if not batch:
            return False
        consumer = self._in_flight.lease.consumer
        fields = self._subscription_number, batch.epoch, consumer, batch.acks, batch.nacks
        self._posted = with_digest(Settle, uuid7_bytes(), *fields), batch
        return True

    def _prepare_gone(self) -> None:
        consumer = self._in_flight.lease.consumer
        self._posted = (
            with_digest(Gone, uuid7_bytes(), self._subscription_number, consumer, well=True),
            None,
        )

    def _post(self, prepare: Callable[[], None]) -> None:
        with self._mutex:
            if self._posted is not None:
                return
            prepare()
            posted = self._posted
        if posted is None:
            return
        command = posted[0]

        def on_answer(outcome: Outcome | None, error: BaseException | None) -> None:
            self._on_outcome(command, outcome, error)

        try:
            self._store.post(command, on_answer)
        except Exception as error:  # noqa: BLE001  (the batch is kept after any error)
            on_answer(None, error)

    def _on_outcome(
        self, command: Command, outcome: Outcome | None, error: BaseException | None
    ) -> None:
        """Record the outcome, or requeue the batch after a failure. A second call is harmless."""
        posted = self._posted
        if posted is None or posted[0] is not command:
            return
        batch = posted[1]
        if isinstance(outcome, Refused):
            error = error_of(outcome)
        if error is not None or not isinstance(outcome, Done):
            self._retry_at = time.monotonic() + self._backoff.take()
            if batch is not None:
                self._in_flight.requeue(batch)
        elif batch is not None:
            self._backoff.reset()
            self._last_error_type = None
            self._in_flight.mark_stored(batch, outcome.value)
        else:
            self.stop()
        if not isinstance(error, SubscriptionRemoved):  # then nothing is left to store or deliver
            self._report_failure(error)
        self._on_answer(error if isinstance(error, PyesdbError) else None)
        self._posted = None  # cleared last, so that a second call recovers from an exception
        self.arm()

    def _report_failure(self, error: BaseException | None) -> None:
        """Log a new kind of error. After `leave`, give up once the leases have expired."""
        if error is not None:
            if self._left_at is not None:
                self.leave_attempted.set()
            if type(error) is not self._last_error_type:
                self._last_error_type = type(error)
                logger.warning("Acknowledgements are not stored yet: %s", error)
        if self._left_at is not None and self._retry_at > self._left_at + self._in_flight.lease_s:
            logger.warning(
                "The last acknowledgements of a consumer could not be stored: the events that it "
                "held are delivered again."
            )
            self.stop()

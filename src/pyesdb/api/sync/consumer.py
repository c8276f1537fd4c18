"""`Consumer`: delivers the events of a persistent subscription, and runs handlers on them.

Invariant: an event does not count as handled if its handler returned only a coroutine or a
generator.
"""

import inspect
import threading
import time
import warnings
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timedelta
from functools import partial
from threading import current_thread
from types import TracebackType
from typing import Literal, Protocol, Self

from pyesdb.api.consuming.claims import Steps, run_steps
from pyesdb.api.consuming.consumer import ConsumerSteps
from pyesdb.api.consuming.in_flight import Owner
from pyesdb.api.handler_outage import KnownOutage, is_outage, measure_deploy_s
from pyesdb.model.access import mask_secrets
from pyesdb.model.durations import Duration, wait_s
from pyesdb.model.errors import RequestError
from pyesdb.model.subscriptions import DeliveredEvent, Kept, check_share
from pyesdb.platform.signals import wait_interruptibly
from pyesdb.runtime.concurrency.backoff import Backoff
from pyesdb.runtime.concurrency.blocking import finish
from pyesdb.runtime.concurrency.signals import SyncWaiter
from pyesdb.runtime.telemetry.log import worker_logger as logger
from pyesdb.runtime.telemetry.spans import NO_SPAN, process_span

Handler = Callable[[DeliveredEvent], object]
WORKERS_MAX = 1_000


def check_run(handler: object, workers: object) -> int:
    """Validate the arguments of `run` and return the number of workers. Raises RequestError."""
    if not callable(handler):
        raise RequestError(f"handler must be callable, not {handler!r:.60}.")
    if is_handler_kind(handler, inspect.isgeneratorfunction, inspect.isasyncgenfunction):
        raise RequestError(
            f"{handler!r:.60} is a generator function: calling it would not handle the event; use "
            "a function without `yield`."
        )
    if type(workers) is not int or not 1 <= workers <= WORKERS_MAX:
        raise RequestError(f"workers must be an int from 1 to {WORKERS_MAX:,}, not {workers!r:.60}")
    return workers


def is_handler_kind(handler: object, *kinds: Callable[[object], bool]) -> bool:
    """Return True if the handler, or its `__call__` method, satisfies one of the predicates."""
    call_method = getattr(type(handler), "__call__", None)  # noqa: B004  (the method itself is needed)
    return any(predicate(handler) or predicate(call_method) for predicate in kinds)


class _UnawaitedError(BaseException):
    """A handler returned an awaitable. As a BaseException, this leaves the event unsettled."""


def _awaitable_error(handler: Handler) -> RequestError:
    return RequestError(
        f"{handler!r:.60} returns an awaitable, which a synchronous consumer cannot await, so no "
        "event would be handled: open the database with open_async(), or make the handler a plain "
        "function."
    )


def _run_worker(consumer: Consumer, handler: Handler) -> None:
    for event in consumer:
        with consumer.handling(event):
            result = handler(event)
            if result is not None and inspect.isawaitable(result):
                if inspect.iscoroutine(result):
                    result.close()
                raise _UnawaitedError


def _run_workers(consumer: Consumer, handler: Handler, count: int) -> None:
    errors: list[BaseException] = []

    def work() -> None:
        try:
            _run_worker(consumer, handler)
        except BaseException as error:  # noqa: BLE001  (raised in the calling thread)
            errors.append(error)
        finally:
            consumer.stop()

    run_threads([work] * count, consumer.stop)
    if errors:
        raise errors[0]


def run_threads(functions: Iterable[Callable[[], None]], stop: Callable[[], None]) -> None:
    """Run each function on its own thread and join them. An interrupt calls `stop` first.

    The calling thread only waits, so that it can handle signals.
    """
    threads = [
        threading.Thread(target=function, name=f"pyesdb-worker-{number}")
        for number, function in enumerate(functions)
    ]
    try:
        for thread in threads:
            thread.start()
        for thread in threads:
            wait_interruptibly(partial(_join, thread), None)
    finally:
        stop()
        for thread in threads:
            if thread.ident is not None:
                wait_interruptibly(partial(_join, thread), None)


def _join(thread: threading.Thread, timeout_s: float | None) -> bool:
    thread.join(timeout_s)
    return not thread.is_alive()


def has_thread_ended(owner: Owner) -> bool:
    """Always False, because a thread may end without having handled its events.

    Later events of the same streams therefore wait until the thread's events are redelivered.
    """
    return False


_RETRY_FIRST_S, _RETRY_MAX_S = 0.1, 30.0


def compute_retry_delay_s(attempt: int) -> float:
    """Return the delay before a failed event is redelivered.

    The delay doubles after each attempt, so that an outage of a few minutes does not use up the
    attempts of all events that arrive during the outage.
    """
    return Backoff(_RETRY_FIRST_S, _RETRY_MAX_S).after(attempt)


_OUTAGE_ATTEMPT = 10
"""From this attempt on, failures caused by an outage do not count as attempts.

Retries reach it after nearly a minute. By default, the next failed attempt parks the event.
"""
_NO_SUCCESS_S = 20.0
"""A failure counts as an outage only if no event was handled successfully for this long. Otherwise
the event itself may be the cause."""


class Handling:
    """A context manager that acks an event, or nacks it if the block raises an exception.

    The exception is logged and suppressed. The event is redelivered, and the loop continues.
    """

    def __init__(self, steps: ConsumerSteps, event: DeliveredEvent) -> None:
        self._steps = steps
        self._event = event
        self._span = NO_SPAN

    def __enter__(self) -> DeliveredEvent:
        self._span = process_span(self._steps.name, (self._event,))
        self._span.__enter__()
        return self._event

    def __exit__(
        self, t: type[BaseException] | None, e: BaseException | None, tb: TracebackType | None
    ) -> bool:
        self._span.__exit__(t, e, tb)
        return settle_after_handler(self._steps, self._event, e)


class Settler(Protocol):
    """Accepts acks and nacks: either a consumer, or the claims of a worker's feed."""

    name: str
    settings: Kept
    handled_at: float
    """When an event was last handled successfully (monotonic)."""

    def ack(self, events: Iterable[DeliveredEvent]) -> None:
        """Acknowledge events."""
        ...

    def nack(self, event: DeliveredEvent, action: str, reason: str, delay: float) -> None:
        """Reject an event."""
        ...

    def retry_uncounted(self, event: DeliveredEvent, reason: str, delay: float) -> None:
        """Retry an event after a delay, without counting this attempt."""
        ...

    def has_lease(self, event: DeliveredEvent) -> bool:
        """Return True if this delivery is unsettled, and its lease has not expired."""
        ...


def describe_parking(steps: Settler, event: DeliveredEvent) -> str:
    """Return sentences for the log if a nack with "retry" will park the event, or else "".

    Call this before the nack. The store parks the event when it applies the nack, and may ignore
    a nack whose lease has expired.
    """
    if event.attempt <= steps.settings.max_retries or not steps.has_lease(event):
        return ""
    blocked = ", and later events of its stream wait" if steps.settings.parks_streams else ""
    return (
        f" That was the last attempt, so the event is being parked{blocked}. Fix the cause and "
        "call replay_parked(), or call discard_parked() (`pyesdb sub replay`, `pyesdb sub "
        "discard`)."
    )


def settle_after_handler(
    steps: Settler, event: DeliveredEvent, error: BaseException | None
) -> bool:
    """Settle an event after its handler has ended. Return True to suppress `error`."""
    if error is None:
        steps.ack([event])
        steps.handled_at = time.monotonic()
        return False
    if not isinstance(error, Exception):  # an exit or a cancellation: the outcome is unknown
        return False
    is_known = isinstance(error, KnownOutage)
    attempt = max(event.attempt, error.failures) if is_known else event.attempt
    is_always_failing = time.monotonic() - steps.handled_at > _NO_SUCCESS_S
    would_park_early = is_known and event.attempt > steps.settings.max_retries
    is_uncounted = (
        (is_always_failing and is_outage(error)) if attempt >= _OUTAGE_ATTEMPT else would_park_early
    )
    delay = compute_retry_delay_s(attempt)
    if (deploy_s := measure_deploy_s(error)) is not None:  # the attempts do not grow meanwhile
        is_uncounted, delay = True, max(delay, min(deploy_s / 10, _RETRY_MAX_S))
    logger.warning(
        "Handling event %d of store %r for subscription %r failed in attempt %d.%s",
        event.position,
        event.store,
        steps.name,
        attempt,
        "" if is_uncounted else describe_parking(steps, event),
        exc_info=error,
        extra={"store": event.store, "position": event.position},
    )
    reason = mask_secrets(f"{type(error).__name__}: {error}")
    if is_uncounted:
        steps.retry_uncounted(event, reason, delay)
    else:
        steps.nack(event, "retry", reason, delay)
    return True


class Consumer(Iterator[DeliveredEvent]):
    """Delivers the events of a persistent subscription at least once. Created by `Store.consume`.

    Settle each event with `consumer.handling(event)`, or with `ack` and `nack`. Threads may share a
    consumer: no thread receives an event while another thread holds an earlier event of the same
    stream. Exiting the consumer's `with` block returns unsettled events to the subscription,
    without counting an attempt.

    Raises StoreRemoved, SubscriptionRemoved, HistoryChanged or DatabaseClosed if the consumer
    cannot continue. Raises WindowFull if a thread asks for another event while it already holds as
    many events as the window allows.
    """

    def __init__(self, steps: ConsumerSteps, owner: object) -> None:
        """`owner` is the `Database`. This reference keeps it open while the consumer is in use."""
        self._steps = steps
        self._take = steps.take
        self._owner = owner  # held here: the reference cycle in `steps` would delay its collection

    def __repr__(self) -> str:
        return f"<Consumer of {self._steps.name!r} in {self._steps.store.store_id!r}>"

    def _run_steps[T](self, steps: Steps[T], waiter: SyncWaiter) -> T:
        return finish(run_steps(steps, self._steps.store, waiter))

    def _next_event(self, timeout_s: float | None) -> DeliveredEvent | None:
        if self._steps.stopped:
            return None
        owner = current_thread()  # use the Thread object, because thread ids are reused
        event = self._take(owner)
        if event is None:
            waiter = SyncWaiter()
            event = self._run_steps(self._steps.get(owner, waiter, timeout_s), waiter)
        return event

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> DeliveredEvent:
        event = self._next_event(None)
        if event is None:
            raise StopIteration
        return event

    def get(self, timeout: Duration | None = None) -> DeliveredEvent | None:
        """Return the next event.

        Args:
            timeout: The longest wait for new events, in seconds. None has no limit. Claiming a
                stored event may take up to a second longer, if other writes are queued or another
                process has locked the store.

        Returns:
            The event, or None after the timeout or after `stop`.

        Raises:
            WindowFull: The caller already holds as many events as the window allows.
            SubscriptionRemoved: The subscription was removed or replaced.
        """
        return self._next_event(wait_s(timeout))

    def handling(self, event: DeliveredEvent) -> Handling:
        """Return a context manager that settles `event` at the end of its block.

        If the block ends normally, the event is acknowledged. An exception is logged and
        suppressed, and the event is redelivered (nack "retry", with the exception as the reason)
        until its attempts are used up. The delay starts at 0.1 s and doubles each time, up to 30 s.
        Attempts after the tenth do not count if they fail because a database or a service is down
        and no other event is being handled successfully.

        KeyboardInterrupt and SystemExit propagate, and leave the event unsettled.

        Args:
            event: An event that this consumer has delivered.

        Raises:
            RequestError: This consumer did not deliver the event.
        """
        return Handling(self._steps, self._steps.check_delivered(event))

    def ack(self, event: DeliveredEvent | Iterable[DeliveredEvent]) -> None:
        """Acknowledge one or more events without blocking. `flush` waits until acks are stored.

        Args:
            event: An event that this consumer has delivered, or an iterable of such events.
        """
        self._steps.ack(event)

    def set_window(self, window: int | None) -> None:
        """Change the maximum number of events that this consumer may hold.

        Args:
            window: As in `Store.consume`. If the window shrinks, the events that were already
                delivered stay with the consumer.
        """
        self._steps.set_window(check_share(window))

    def ack_until(self, event: DeliveredEvent) -> None:
        """Acknowledge all events delivered up to this one, except those held by another thread.

        Args:
            event: The last event to acknowledge.
        """
        self._steps.ack_until(event)

    def nack(
        self,
        event: DeliveredEvent,
        action: Literal["retry", "park", "skip"] = "retry",
        *,
        reason: str = "",
        delay: Duration | None = None,
    ) -> None:
        """Reject an event, without blocking.

        Args:
            event: An event that this consumer has delivered.
            action: "retry" delivers the event again until its attempts are used up. "park" keeps it
                for `Store.replay_parked`. "skip" drops it.
            reason: Shown as `DeliveredEvent.last_reason` or `ParkedEvent.reason`.
            delay: The time until the retry, in seconds.

        Raises:
            RequestError: `delay` is given, but `action` is not "retry".
        """
        self._steps.nack(event, action, reason, delay)

    def defer(self, event: DeliveredEvent, *, until: datetime | timedelta) -> None:
        """Deliver an event again at a later time.

        This does not count as an attempt, and later events of the stream do not wait. Once due, the
        event waits for the events of its stream that are in flight or parked. Like `ack`, this does
        not block. A later ack or nack of this delivery has no effect, even from `handling`.

        Args:
            event: An event that this consumer has delivered.
            until: A datetime, or a timedelta from now.
        """
        self._steps.defer(event, until)

    def flush(self) -> None:
        """Wait until all earlier acks and nacks are durable. Raises an error if storing fails."""
        waiter = SyncWaiter()
        self._run_steps(self._steps.flush(waiter), waiter)

    def run(self, handler: Callable[[DeliveredEvent], object], *, workers: int = 1) -> None:
        """Call `handler` for each event, until `stop` is called.

        Unsettled events are then returned to the subscription, as at the end of the consumer's
        block. Events of one stream are handled sequentially.

        Args:
            handler: Called with each event. The event is acked if it returns and nacked if it
                raises, as in `handling`.
            workers: The number of concurrent handlers. A `Consumer` uses threads,
                and an AsyncConsumer uses tasks.
        """
        with self:
            count = check_run(handler, workers)
            if is_handler_kind(handler, inspect.iscoroutinefunction):
                raise _awaitable_error(handler)
            try:
                if count == 1:
                    _run_worker(self, handler)
                else:
                    _run_workers(self, handler, count)
            except _UnawaitedError:
                raise _awaitable_error(handler) from None

    def stop(self) -> None:
        """Stop delivering and wake waiting callers. Safe in any thread or signal handler."""
        self._steps.stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, t: type[BaseException] | None, e: BaseException | None, tb: TracebackType | None
    ) -> None:
        waiter = SyncWaiter()
        self._run_steps(self._steps.close(waiter, e), waiter)

    def __del__(self, _warn: Callable[..., None] = warnings.warn) -> None:
        warn_if_unclosed(self, getattr(self, "_steps", None), _warn)


def warn_if_unclosed(
    consumer: object, steps: ConsumerSteps | None, warn: Callable[..., None]
) -> None:
    """Warn if a consumer is garbage collected while it is open and holds events."""
    if steps is not None and steps.is_abandoned:
        warn(
            f"{consumer!r} was not closed: the events that it holds are delivered again after "
            "ack_timeout; "
            "use it in a `with` or `async with` block.",
            ResourceWarning,
            source=consumer,
            stacklevel=3,
        )

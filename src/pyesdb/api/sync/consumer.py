"""`Consumer`: the events of a persistent subscription, and `Consumer.run`, which handles them.

Invariant: an event does not count as handled if its handler returned only a coroutine or a
generator.
"""

import inspect
import threading
import time
import warnings
from collections.abc import Callable, Generator, Iterable, Iterator
from threading import current_thread
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self

from pyesdb.api.consuming.claims import Ask, Step, Submit
from pyesdb.api.consuming.consumer import ConsumerSteps
from pyesdb.api.consuming.in_flight import Owner
from pyesdb.api.handler_outage import is_outage
from pyesdb.concurrency.signals import SyncWaiter
from pyesdb.model.durations import Duration, wait_s
from pyesdb.model.errors import RequestError
from pyesdb.model.subscriptions import DeliveredEvent
from pyesdb.telemetry.log import logger

if TYPE_CHECKING:
    from pyesdb.api.backend import StoreBackend

Handler = Callable[[DeliveredEvent], Any]
WORKERS_MAX = 1_000


def check_run(handler: object, workers: object) -> int:
    """The number of workers of a run; raises RequestError."""
    if not callable(handler):
        raise RequestError(f"handler must be callable, not {handler!r:.60}")
    if _is_any(handler, inspect.isgeneratorfunction, inspect.isasyncgenfunction):
        raise RequestError(
            f"{handler!r:.60} is a generator function: calling it handles nothing; let it handle "
            "the event and return"
        )
    if type(workers) is not int or not 1 <= workers <= WORKERS_MAX:
        raise RequestError(f"workers must be an int from 1 to {WORKERS_MAX:,}, not {workers!r:.60}")
    return workers


def _is_any(handler: object, *kinds: Callable[[Any], bool]) -> bool:
    """Whether a function, or what is called of an object, is of one of these kinds."""
    called = getattr(type(handler), "__call__", None)  # noqa: B004  (the method, not whether)
    return any(kind(handler) or kind(called) for kind in kinds)


def run(consumer: "Consumer", handler: Handler, workers: int) -> None:
    """Handle events until the consumer is stopped."""
    count = check_run(handler, workers)
    if _is_any(handler, inspect.iscoroutinefunction):
        raise _awaits(handler)
    try:
        if count == 1:
            _work(consumer, handler)
        else:
            _work_together(consumer, handler, count)
    except _Unawaited:
        raise _awaits(handler) from None


class _Unawaited(BaseException):
    """A handler returned an awaitable. It leaves the event neither acknowledged nor rejected."""


def _awaits(handler: Handler) -> RequestError:
    return RequestError(
        f"{handler!r:.60} returns an awaitable, and nothing here awaits it, so no event would be "
        "handled: run it with the consumer of a store that open_async() gave, or make it a plain "
        "function"
    )


def _work(consumer: "Consumer", handler: Handler) -> None:
    for event in consumer:
        with consumer.handling(event):
            found = handler(event)
            if found is not None and inspect.isawaitable(found):
                if inspect.iscoroutine(found):
                    found.close()
                raise _Unawaited


def _work_together(consumer: "Consumer", handler: Handler, count: int) -> None:
    """The calling thread waits, so a signal reaches it; what ends one worker ends all."""
    errors: list[BaseException] = []

    def work() -> None:
        try:
            _work(consumer, handler)
        except BaseException as error:  # noqa: BLE001  (raised in the calling thread)
            errors.append(error)
        finally:
            consumer.stop()

    threads = [threading.Thread(target=work, name=f"pyesdb-worker-{n}") for n in range(count)]
    try:
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    finally:
        consumer.stop()
        for thread in threads:
            if thread.ident is not None:
                thread.join()
    if errors:
        raise errors[0]


def thread_gone(owner: Owner) -> bool:
    """Never: of what a thread held when it ended nobody knows whether it was handled, so what
    follows in its streams waits for it to come again.
    """
    return False


_RETRY_FIRST_S, _RETRY_MOST_S = 0.1, 30.0


def retry_after_s(attempt: int) -> float:
    """How long a failed event waits: twice as long after each attempt, so that an outage of some
    minutes does not use up the attempts of everything that comes meanwhile.
    """
    return min(_RETRY_MOST_S, _RETRY_FIRST_S * 2 ** min(attempt - 1, 20))


_PATIENT = 10
"""The attempt (after nearly a minute) from which on an outage does not count. By default, an event
is parked when the next one fails."""
_ALONE_S = 20.0
"""Of an outage nothing else was handled for so long; else the event itself may be the cause."""


class Handling:
    """A block in which an event is handled: it ends well (ack) or by an exception (nack).

    The exception is logged and stays in the block: the event comes again, the loop goes on.
    """

    def __init__(self, steps: ConsumerSteps, event: DeliveredEvent) -> None:
        self._steps = steps
        self._event = event

    def __enter__(self) -> DeliveredEvent:
        return self._event

    def __exit__(
        self,
        t: type[BaseException] | None,
        e: BaseException | None,
        tb: TracebackType | None,
    ) -> bool:
        return settled(self._steps, self._event, e)


def settled(steps: ConsumerSteps, event: DeliveredEvent, error: BaseException | None) -> bool:
    """Settle an event after its handler ended. Returns whether `error` needs nothing more."""
    if error is None:
        steps.ack([event])
        steps.handled_at = time.monotonic()
        return False
    if not isinstance(error, Exception):  # the program ends, or the task: nothing is known
        return False
    logger.warning(
        "handling %r of subscription %r failed in attempt %d",
        event,
        steps.name,
        event.attempt,
        exc_info=error,
    )
    delay, reason = retry_after_s(event.attempt), f"{type(error).__name__}: {error}"
    alone = time.monotonic() - steps.handled_at > _ALONE_S
    if event.attempt >= _PATIENT and alone and is_outage(error):
        steps.give_back(event, reason, delay)
    else:
        steps.nack(event, "retry", reason, delay)
    return True


class Consumer(Iterator[DeliveredEvent]):
    """Events of a persistent subscription as they come, at least once, made by `Store.consume`.

    Settle each: `with consumer.handling(event)`, or `ack` and `nack`. Threads may share it: an
    event is not given to one while an earlier one of its stream is in another's hands. Leaving the
    block returns what is not settled, and no attempt is counted. Raises StoreRemoved,
    SubscriptionRemoved, HistoryChanged or DatabaseClosed when it cannot continue; WindowFull
    when all that one may hold is in the hands of the thread that asks for more.
    """

    def __init__(self, store: "StoreBackend", steps: ConsumerSteps, owner: object) -> None:
        """`owner`: the `Database`. It stays open as long as this is in use."""
        self._store = store
        self._steps = steps
        self._take = steps.take
        self._owner = owner  # not in the steps: they refer to each other, and would keep it longer

    def __repr__(self) -> str:
        return f"<Consumer of {self._steps.name!r} in {self._store.store_id!r}>"

    def _drive(self, steps: Generator[Step, Any, Any], waiter: SyncWaiter) -> Any:
        """Take the steps on this thread; returns their result."""
        store = self._store
        try:
            step = next(steps)
            while True:
                try:
                    if isinstance(step, Ask):
                        found = store.ask(*step)
                    elif isinstance(step, Submit):
                        found = store.submit(step.command, step.timeout_s)
                    else:
                        found = waiter.wait(step.timeout_s)
                except BaseException as error:  # noqa: BLE001  (the steps decide)
                    step = steps.throw(error)
                else:
                    step = steps.send(found)
        except StopIteration as end:
            return end.value
        finally:
            steps.close()

    def _next(self, timeout_s: float | None) -> DeliveredEvent | None:
        if self._steps.stopped:
            return None
        owner = current_thread()  # not its number: that of one that ended is used again
        event = self._take(owner)
        if event is None:
            waiter = SyncWaiter()
            event = self._drive(self._steps.get(owner, waiter, timeout_s), waiter)
        return event

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> DeliveredEvent:
        event = self._next(None)
        if event is None:
            raise StopIteration
        return event

    def get(self, timeout: Duration | None = None) -> DeliveredEvent | None:
        """The next event; None when `timeout` (seconds, None: no limit) passes, or after `stop`.

        It limits the wait for what is not stored yet. To claim what is stored may take a second
        longer, where others write or another process has the store.
        """
        return self._next(wait_s(timeout))

    def handling(self, event: DeliveredEvent) -> Handling:
        """A block in which `event` is handled.

        Ended well it is acknowledged. An exception is logged and goes no further: the event comes
        again (nack "retry", with the exception as reason), until it was tried often enough: after
        0.1 s, then twice as late each time, up to 30 s. While a database or a service is away and
        nothing else can be handled, attempts after the tenth do not count. What ends the program
        (KeyboardInterrupt, SystemExit) passes, and settles nothing. Raises RequestError for what
        this consumer did not deliver.
        """
        return Handling(self._steps, self._steps.own(event))

    def ack(self, event: DeliveredEvent | Iterable[DeliveredEvent]) -> None:
        """One or more events are done. Stored soon: `flush` waits until it is."""
        self._steps.ack(event)

    def ack_until(self, event: DeliveredEvent) -> None:
        """Everything up to this event, in the order of delivery, is done; not what is in the hands
        of another thread.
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
        """The event could not be handled: try it again (after `delay` seconds), park or skip it."""
        self._steps.nack(event, action, reason, delay)

    def flush(self) -> None:
        """Wait until everything said so far is durable; raises why it is not."""
        waiter = SyncWaiter()
        self._drive(self._steps.flush(waiter), waiter)

    def run(self, handler: Callable[[DeliveredEvent], Any], *, workers: int = 1) -> None:
        """Call `handler` with each event until `stop`, in `workers` threads.

        Then what is not settled is returned, as at the end of the block.

        Events of one stream are handled one after the other. See `handling` for exceptions.
        """
        with self:
            run(self, handler, workers)

    def stop(self) -> None:
        """Hand out nothing more, and let those who wait go: from any thread or signal handler."""
        self._steps.stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        t: type[BaseException] | None,
        e: BaseException | None,
        tb: TracebackType | None,
    ) -> None:
        waiter = SyncWaiter()
        self._drive(self._steps.close(waiter, e), waiter)

    def __del__(self, _warn: Any = warnings.warn) -> None:
        forgotten(self, getattr(self, "_steps", None), _warn)


def forgotten(consumer: object, steps: ConsumerSteps | None, warn: Any) -> None:
    """Warn of a consumer that is deleted without having been closed, if it holds something."""
    if steps is not None and steps.abandoned:
        warn(
            f"{consumer!r} was not closed: the events that it holds are delivered again after "
            "ack_timeout; "
            "use it in a `with` or `async with` block",
            ResourceWarning,
            source=consumer,
            stacklevel=3,
        )

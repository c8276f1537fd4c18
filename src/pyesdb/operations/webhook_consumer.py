"""Consumes a subscription for a webhook, and pauses or stops when the endpoint asks for that.

Invariant: during a pause no consumer is open, so no lease expires and no attempt is counted.
"""

import time
from contextlib import suppress
from queue import Empty, SimpleQueue

import pyesdb
from pyesdb.operations.webhooks import Endpoint, EndpointBusy, EndpointGone
from pyesdb.platform.signals import wait_interruptibly
from pyesdb.runtime.telemetry.log import worker_logger as logger

_RECONNECT_S = 1.0


class _StopConsuming(BaseException):
    """Ends the consumer, which returns its events to the subscription."""


class Pusher:
    """Posts the events of a subscription to an endpoint. Raises the errors of `Store.consume`."""

    def __init__(
        self,
        store: pyesdb.Store,
        name: str,
        endpoint: Endpoint,
        *,
        hidden: bool | None = None,
        stop_on_gone: bool = False,
    ) -> None:
        self._store, self._name, self._endpoint = store, name, endpoint
        self._hidden, self._stop_on_gone = hidden, stop_on_gone
        self._consumer = store.consume(name, hidden=hidden)
        self._is_stopped = False
        self._wakeups = SimpleQueue[None]()
        """Unlike a `threading.Event`, this queue is safe in a signal handler."""
        self._pause_ends: list[float] = []
        """The monotonic end time of each pause that a concurrent request has received."""
        self._gone: EndpointGone | None = None

    def run(self, workers: int = 1) -> None:
        """Post events until `stop`. With `stop_on_gone`, status 410 raises InvalidTarget."""
        while not self._is_stopped:
            with suppress(_StopConsuming):
                self._consumer.run(self._post, workers=workers)
            if self._gone is not None:
                raise pyesdb.InvalidTarget(
                    f"{self._gone}. The endpoint is gone, and the event stays in the subscription. "
                    "Use another URL, or remove the subscription."
                )
            self._pause(max(self._pause_ends, default=0) - time.monotonic())
            self._pause_ends.clear()
            self._reopen()

    def stop(self) -> None:
        """End `run` after the requests in flight. Safe in any thread or signal handler."""
        self._is_stopped = True
        self._consumer.stop()
        self._wakeups.put(None)

    def _post(self, event: pyesdb.DeliveredEvent) -> None:
        if self._pause_ends or self._gone:
            raise _StopConsuming
        try:
            self._endpoint.post(event, str(event.effect_id(self._name)))
        except EndpointBusy as error:
            self._pause_ends.append(time.monotonic() + error.pause_s)
            logger.warning("Pausing for %g s, because %s", error.pause_s, error)
            raise _StopConsuming from None
        except EndpointGone as error:
            if not self._stop_on_gone:
                raise
            self._gone = error
            raise _StopConsuming from None

    def _pause(self, seconds: float) -> None:
        wait_interruptibly(self._take_wakeup, max(0, seconds))

    def _take_wakeup(self, timeout_s: float | None) -> bool:
        try:
            self._wakeups.get(timeout=timeout_s)
        except Empty:
            return False
        return True

    def _reopen(self) -> None:
        """Open the next consumer. Like an open consumer, this waits for a server that is down."""
        while not self._is_stopped:
            try:
                self._consumer = self._store.consume(self._name, hidden=self._hidden)
            except pyesdb.PyesdbError as error:
                if not error.retryable:
                    raise
                logger.warning("Subscription %r is waiting: %s", self._name, error)
                self._pause(_RECONNECT_S)
            else:
                return

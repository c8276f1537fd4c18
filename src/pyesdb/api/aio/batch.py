"""Claims one batch of events for a client without a long-lived consumer, such as an HTTP client.

Each claim is a new consumer, which ends without releasing its events. The events stay in flight
under the consumer's id until a `Settle` with that id arrives, on any node, or their lease expires.
"""

import asyncio
import time
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import NamedTuple

from pyesdb.api.aio.consumer import AsyncConsumer, has_task_ended
from pyesdb.api.backend import AsyncStoreBackend
from pyesdb.api.consuming.claims import Redelivery, Steps
from pyesdb.api.consuming.consumer import ConsumerSteps
from pyesdb.api.requests import check_optional_hidden
from pyesdb.model.calls import queries as q
from pyesdb.model.durations import to_datetime
from pyesdb.model.errors import Ended
from pyesdb.model.events import raw_metadata
from pyesdb.model.subscriptions import DeliveredEvent, Lease
from pyesdb.runtime.concurrency.loops import BoundLoop
from pyesdb.runtime.telemetry.clock import now_us

BATCH_BYTES = 3 << 20
"""A batch ends once the data and metadata of its events reach this size."""
_REDELIVERY_PAGE = 16
"""How many redeliveries are read between two checks of the size."""
_EAGER_BELOW_S = 1.0
"""A shorter wait may end before a delayed write of the cursor, so the write is not delayed."""


class Batch(NamedTuple):
    """The events of a claim, and the ids that are needed to settle them."""

    events: list[DeliveredEvent]
    number: int
    """The number of the subscription."""
    lease: Lease
    expires: datetime


async def claim_batch(
    store: AsyncStoreBackend, name: str, limit: int, wait_s: float, *, hidden: bool | None = None
) -> Batch | None:
    """Claim up to `limit` events. Return None if there is none within `wait_s` seconds.

    After an error or a cancellation, the claimed events are released, without counting an attempt.
    """
    steps = _BatchSteps(store, name, await store.ask(q.SubscriptionToConsume(name)), limit, wait_s)
    steps.hidden = check_optional_hidden(hidden)

    async def start() -> ConsumerSteps:
        return steps

    async with AsyncConsumer(start, BoundLoop()) as consumer:
        first_event = await consumer.get(wait_s)
        if first_event is None:
            return None
        events = steps.take_batch(first_event)
        await consumer.flush()
        remaining = timedelta(seconds=steps.in_flight.next_lease_end - time.monotonic())
        steps.detach()
        return Batch(events, steps.number, steps.in_flight.lease, to_datetime(now_us()) + remaining)


def _total_bytes(events: Sequence[DeliveredEvent]) -> int:
    return sum(len(event.data) + len(raw_metadata(event)) for event in events)


class _BatchSteps(ConsumerSteps):
    """A consumer that claims once."""

    def __init__(
        self, store: AsyncStoreBackend, name: str, row: q.SubscriptionRow, limit: int, wait_s: float
    ) -> None:
        super().__init__(store, name, row, limit, has_task_ended, lambda: None)
        self.page.events = limit
        self._eager = wait_s < _EAGER_BELOW_S

    def _try_poll(self, end: float, grace_s: float | None = None) -> Steps[float]:
        """Raise every error, such as StoreFrozen. The client decides when to try again."""
        try:
            return (yield from self._poll(self.store.timeout_s))
        except Ended as error:
            self._end(error)
            self.check()
            raise

    def _read_redeliveries(
        self, redeliveries: Sequence[Redelivery], lease: Lease
    ) -> Steps[list[DeliveredEvent]]:
        """Read only the redeliveries that can fit in the batch, and release the others."""
        events: list[DeliveredEvent] = []
        size = 0
        while redeliveries and size < BATCH_BYTES:
            page = yield from super()._read_redeliveries(redeliveries[:_REDELIVERY_PAGE], lease)
            events += page
            size += _total_bytes(page)
            redeliveries = redeliveries[_REDELIVERY_PAGE:]
        self.in_flight.return_unread([position for position, _, _ in redeliveries])
        return events

    def take_batch(self, first_event: DeliveredEvent) -> list[DeliveredEvent]:
        """Take the claimed events that fit, and return the others to the subscription."""
        events, size = [first_event], _total_bytes([first_event])
        while size < BATCH_BYTES and (event := self.take(asyncio.current_task())) is not None:
            events.append(event)
            size += _total_bytes([event])
        self.release_undelivered()
        return events

    def detach(self) -> None:
        """End this consumer, and leave its events in flight."""
        self.closed = True
        self.background.stop()

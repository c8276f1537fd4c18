"""The events of a group that are claimed but not sent yet, in order of position."""

# pyright: reportPrivateUsage=false

from __future__ import annotations

import time
from bisect import bisect_left, insort
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from pyesdb.model.subscriptions import DeliveredEvent
    from pyesdb.server.web.exchange import BaseExchange

EVENT_BYTES = 500
"""The memory of an event without its data and metadata, roughly."""


class Delivery(NamedTuple):
    """A claimed event. `key` pins it, and `since` is when it was queued or sent."""

    event: DeliveredEvent
    key: str
    since: float

    @property
    def size(self) -> int:
        """The memory of the event."""
        return EVENT_BYTES + len(self.event.data) + len(self.event._metadata)


class EventQueue:
    """Unsent events, whose memory counts for `exchange`.

    A retry passes through the log. Meanwhile a reservation keeps later events from overtaking it.
    """

    def __init__(self, exchange: BaseExchange) -> None:
        self._exchange = exchange
        self.deliveries: dict[int, Delivery] = {}
        """By position."""
        self.bytes = 0
        self._reserved_at: dict[int, float] = {}
        self._positions: list[int] = []
        """The sorted positions of the deliveries and the reservations."""

    def __len__(self) -> int:
        return len(self._positions)

    @property
    def first(self) -> Delivery | None:
        """The next event to send, or None if the queue is empty or begins with a reservation."""
        return self.deliveries.get(self._positions[0]) if self._positions else None

    def add(self, delivery: Delivery) -> None:
        """Queue an event. Raises RateLimited if the token has too many bytes in flight."""
        self._exchange.hold(delivery.size)
        self.deliveries[delivery.event.position] = delivery
        self.bytes += delivery.size
        insort(self._positions, delivery.event.position)

    def remove(self, position: int) -> Delivery:
        """Remove an event, and return it."""
        delivery = self.deliveries.pop(position)
        del self._positions[bisect_left(self._positions, position)]
        self.bytes -= delivery.size
        self._exchange.release(delivery.size)
        return delivery

    def reserve(self, position: int) -> None:
        """Keep the place of an event that will be claimed again."""
        self._reserved_at[position] = time.monotonic()
        insort(self._positions, position)

    def cancel_reservation(self, position: int) -> None:
        """Stop keeping the place of an event, if it has one."""
        if self._reserved_at.pop(position, None) is not None:
            del self._positions[bisect_left(self._positions, position)]

    def expire_reservations(self, before: float) -> None:
        """Cancel old reservations, because another node or token may have claimed their events."""
        for position, reserved_at in list(self._reserved_at.items()):
            if reserved_at < before:
                self.cancel_reservation(position)

"""The events of a group that are claimed but not sent yet, in order of position."""

# pyright: reportPrivateUsage=false

from bisect import bisect_left, insort
from typing import NamedTuple

from pyesdb.model.subscriptions import DeliveredEvent
from pyesdb.server.gateway.exchange import BaseExchange

EVENT_BYTES = 500
"""The approximate memory use of an event, without its data and metadata."""
RESERVED_CHECKS = 3
"""Reservations expire after this many checks. Unlike a clock, checks pause with the process."""


class Delivery(NamedTuple):
    """A claimed event. `key` pins the event, and `since` is when it was queued or sent."""

    event: DeliveredEvent
    key: str
    since: float

    @property
    def size(self) -> int:
        """The event's approximate size in memory, in bytes."""
        return EVENT_BYTES + len(self.event.data) + len(self.event._metadata)


class EventQueue:
    """Unsent events. Their memory is charged to `exchange`."""

    def __init__(self, exchange: BaseExchange) -> None:
        self._exchange = exchange
        self.deliveries: dict[int, Delivery] = {}
        """The queued events, by position."""
        self.bytes = 0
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
        self.reserve(delivery.event.position)

    def remove(self, position: int) -> Delivery:
        """Remove an event, and return it."""
        delivery = self.deliveries.pop(position)
        self.free(position)
        self.bytes -= delivery.size
        self._exchange.release(delivery.size)
        return delivery

    def reserve(self, position: int) -> None:
        """Reserve a slot for an event. Later events are held back while the slot is empty."""
        insort(self._positions, position)

    def free(self, position: int) -> None:
        """Release the slot reserved for `position`."""
        del self._positions[bisect_left(self._positions, position)]


class SlotReservations:
    """Reserves queue slots for requeued events, so that later events cannot overtake them.

    All reservations of a key are in one queue, which also has the key's unsent events.
    """

    def __init__(self) -> None:
        self._by_position: dict[int, tuple[str, int]] = {}
        """The key of each reservation, and the check at which it expires."""
        self._checks = 0
        self._by_key: dict[str, tuple[EventQueue, set[int]]] = {}

    def add(self, position: int, key: str, queue: EventQueue) -> None:
        """Reserve a slot for an event in the queue to which its key is pinned."""
        self.move(key, queue)
        self._by_position[position] = key, self._checks + RESERVED_CHECKS
        self._by_key.setdefault(key, (queue, set()))[1].add(position)
        queue.reserve(position)

    def move(self, key: str, queue: EventQueue) -> None:
        """Move the reservations of a key, if the key is now pinned to another queue."""
        previous, positions = self._by_key.get(key) or (queue, set[int]())
        if previous is not queue:
            self._by_key[key] = queue, positions
            for position in positions:
                previous.free(position)
                queue.reserve(position)

    def cancel(self, position: int) -> None:
        """Cancel the reservation of an event, if it has one."""
        if position in self._by_position:
            key, _ = self._by_position.pop(position)
            queue, positions = self._by_key[key]
            queue.free(position)
            positions.remove(position)
            if not positions:
                del self._by_key[key]

    def check(self) -> None:
        """Cancel old reservations, because another node or token may have claimed their events."""
        self._checks += 1
        for position, (_, expires_at) in list(self._by_position.items()):
            if expires_at <= self._checks:
                self.cancel(position)

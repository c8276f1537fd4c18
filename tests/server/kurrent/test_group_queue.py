"""A requeued event of a KurrentDB group keeps its place."""

from unittest.mock import Mock

from pyesdb.server.kurrent.group_queue import (
    RESERVED_CHECKS,
    Delivery,
    EventQueue,
    SlotReservations,
)


def queue_with(position: int) -> EventQueue:
    queue = EventQueue(Mock())
    queue.add(Delivery(Mock(position=position, data=b"", _metadata=b""), "key", 0))
    return queue


def test_a_reservation_follows_its_key_to_another_queue() -> None:
    reservations, previous, current = SlotReservations(), queue_with(2), queue_with(3)
    reservations.add(1, "key", previous)
    assert (previous.first, current.first) == (None, current.deliveries[3])
    reservations.move("key", current)
    assert (previous.first, current.first) == (previous.deliveries[2], None)
    reservations.cancel(1)
    assert current.first == current.deliveries[3]


def test_a_reservation_expires_if_its_event_does_not_return() -> None:
    reservations, queue = SlotReservations(), queue_with(2)
    reservations.add(1, "", queue)
    for _ in range(RESERVED_CHECKS):
        assert queue.first is None
        reservations.check()
    assert queue.first == queue.deliveries[2]

"""One connection to a group: the events that it is given, and its acks and nacks."""

# pyright: reportPrivateUsage=false

from __future__ import annotations

import asyncio
import time
from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from pyesdb.model import limits
from pyesdb.server.kurrent.encoding import Encoder
from pyesdb.server.kurrent.status import failure_of
from pyesdb.server.web.exchange import PART_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable

    from pyesdb.model.subscriptions import DeliveredEvent
    from pyesdb.server.kurrent import messages as m
    from pyesdb.server.kurrent.group import Group
    from pyesdb.server.kurrent.request import Request

_EVENT_BYTES = 500
"""The memory of an event without its data and metadata, roughly."""


class Delivery(NamedTuple):
    """An event of a member. `key` pins it, and `since` is when it was queued or sent."""

    event: DeliveredEvent
    key: str
    since: float

    @property
    def size(self) -> int:
        """The memory of the event."""
        return _EVENT_BYTES + len(self.event.data) + len(self.event._metadata)


class Member:
    """A connection. Its events are first `queued`, and then `sent` while its buffer has room."""

    def __init__(self, request: Request, options: m.JoinOptions, group: Group) -> None:
        self.request = request
        self.buffer_size = max(1, min(options.buffer_size, limits.SUBSCRIPTION_WINDOW_MAX))
        self.queued: dict[int, Delivery] = {}
        self.sent: dict[int, Delivery] = {}
        """By position, in the order of sending. These events have lost their data."""
        self.keys = Counter[str]()
        """How many queued and sent events have each key."""
        self.queued_bytes = self.sent_total = 0
        self.is_sending = False
        self.is_stalled = False
        """True while a send waits for a client that does not read."""
        self._positions: dict[bytes, list[int]] = {}
        """The sent events by the id that the client knows. Several events may have one id."""
        self._can_send = asyncio.Event()
        self._encoder = Encoder(
            ids_as_text=options.uuid_form.HasField("text"),
            resolve_links=group.settings.resolve_links,
            virtual_stream=group.source if group.is_virtual else None,
        )

    @property
    def room(self) -> int:
        """How many more events the member can take without a wait."""
        return 0 if self.is_stalled else self.buffer_size - len(self.queued) - len(self.sent)

    def add(self, event: DeliveredEvent, key: str) -> None:
        """Queue an event. Raises RateLimited if the token has too many bytes in flight."""
        delivery = Delivery(event, key, time.monotonic())
        self.request.call.hold(delivery.size)
        self.queued[event.position] = delivery
        self.queued_bytes += delivery.size
        self.keys[key] += 1
        self._can_send.set()

    def position_of(self, sent_id: bytes) -> int | None:
        """Return the position of the oldest unsettled event that was sent with this id."""
        positions = self._positions.get(sent_id)
        return positions[0] if positions else None

    def remove(self, position: int) -> DeliveredEvent:
        """Forget a queued or sent event, and return it."""
        if delivery := self.queued.pop(position, None):
            self.queued_bytes -= delivery.size
        else:
            delivery = self.sent.pop(position)
            sent_id = self._encoder.sent_id(delivery.event)
            self._positions[sent_id].remove(position)
            if not self._positions[sent_id]:
                del self._positions[sent_id]
            self._can_send.set()
        self.request.call.release(delivery.size)
        self.keys[delivery.key] -= 1
        if not self.keys[delivery.key]:
            del self.keys[delivery.key]
        return delivery.event

    async def send_events(self, on_sent: Callable[[], object]) -> None:
        """Send the queued events until this task is cancelled. An error ends the call."""
        request = self.request
        try:
            while True:
                await self._can_send.wait()
                self._can_send.clear()
                while events := self._take():
                    self.is_sending = True
                    encode, store = self._encoder.encode_resolved, request.store
                    responses = [await encode(store, one, one.attempt - 1) for one in events]
                    await request.call.send(*responses)
                    self.is_sending = self.is_stalled = False
                    on_sent()
                    if self.queued:
                        await request.handle.give_way()
        except Exception as error:  # noqa: BLE001  (the status has it)
            request.call.fail(failure_of(error))

    def _take(self) -> list[DeliveredEvent]:
        """Mark the events of one write as sent, and return them."""
        events: list[DeliveredEvent] = []
        size, now = 0, time.monotonic()
        for position, delivery in self.queued.items():
            if len(self.sent) >= self.buffer_size or size >= PART_BYTES:
                break
            event = delivery.event
            events.append(event)
            size += delivery.size
            self.sent[position] = Delivery(
                replace(event, data=b"", _metadata=b""), delivery.key, now
            )
            self._positions.setdefault(self._encoder.sent_id(event), []).append(position)
        for event in events:
            del self.queued[event.position]
        self.queued_bytes -= size
        self.sent_total += len(events)
        self.request.call.release(size - _EVENT_BYTES * len(events))
        return events

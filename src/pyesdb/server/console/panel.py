"""Loads the opened event, which `panel.html` shows beside a list or as a page."""

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from pyesdb.model.calls import browsing as b
from pyesdb.model.calls import queries as q
from pyesdb.model.errors import NotFound, PyesdbError
from pyesdb.model.events import RecordedEvent, raw_metadata
from pyesdb.server.console import payloads
from pyesdb.server.console.visit import Visit, attempt


class EventPanel(NamedTuple):
    """An opened event. `previous` and `next` are the positions above and below it in its list."""

    event: RecordedEvent
    type_number: int
    is_hidden: bool
    """A hidden event is still shown, because an operator may have to replay or redact it."""
    metadata: bytes
    parked: list[b.Delivery] | PyesdbError
    previous: int | None
    next: int | None

    @property
    def is_text(self) -> bool:
        """True if the data can be copied, and edited in a form."""
        return payloads.as_text(self.event.data) is not None


async def read_event_at(visit: Visit, position: int) -> RecordedEvent:
    """Return an event of the current store. Raises NotFound."""
    events = await visit.ask(q.EventsAt([position]))
    if not events:
        raise NotFound(
            f"There is no event at position {position:,}. It has not been appended yet, or a "
            "scavenge has removed it."
        )
    return events[0]


async def load_panel(visit: Visit, position: int, listed: Sequence[int] = ()) -> EventPanel:
    """Load an event. `listed` holds the positions in the surrounding list. Raises NotFound."""
    event = await read_event_at(visit, position)
    query = b.Previews(after=position - 1, before=position + 1, limit=1, system=True)
    previews, visible, deliveries = await asyncio.gather(
        visit.ask(query),
        visit.ask(replace(query, hidden=False)),
        attempt(visit.ask(b.DeliveriesOf((position,)))),
    )
    if not isinstance(deliveries, PyesdbError):
        deliveries = [delivery for delivery in deliveries if delivery.state == "parked"]
    rows = [None, *listed, None]
    index = rows.index(position) if position in listed else None
    neighbours = (None, None) if index is None else (rows[index - 1], rows[index + 1])
    type_number = previews.events[0].type_number if previews.events else 1
    is_hidden = not visible.events
    return EventPanel(event, type_number, is_hidden, raw_metadata(event), deliveries, *neighbours)


async def load_open_event(visit: Visit, listed: Sequence[int]) -> EventPanel | PyesdbError | None:
    """Load the event at the position in the parameter `event`, if that parameter is set."""
    position = visit.number("event")
    return None if position is None else await attempt(load_panel(visit, position, listed))


async def find_parked(visit: Visit, positions: Sequence[int]) -> set[int]:
    """Return the positions of the events that a subscription has parked."""
    deliveries = await attempt(visit.ask(b.DeliveriesOf(tuple(positions)))) if positions else []
    if isinstance(deliveries, PyesdbError):  # the list is useful without the marks
        return set()
    return {delivery.position for delivery in deliveries if delivery.state == "parked"}

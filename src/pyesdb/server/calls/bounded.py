"""Answers with large events, cut to what one message may have. The client asks for the rest."""

from __future__ import annotations

from typing import Any, cast

from msgspec.structs import replace

from pyesdb.model import queries as q
from pyesdb.model.events import RecordedEvent, fitting
from pyesdb.model.subscriptions import ParkedEvent


def bounded(answer: Any) -> Any:
    """The first part of an answer to a query."""
    match answer:
        case q.Examined(events=events) if (count := fitting(events)) < len(events):
            last = events[count - 1].position
            return replace(answer, events=events[:count], scanned=last, page=count)
        case q.PollResult(events=events) if (count := fitting(events)) < len(events):
            last = events[count - 1].position
            return replace(answer, events=events[:count], scanned=last, more=True)
        case [RecordedEvent(), *_]:
            events = sorted(cast("list[RecordedEvent]", answer), key=lambda event: event.position)
            return events[: fitting(events)]
        case [ParkedEvent(), *_]:
            parked = cast("list[ParkedEvent]", answer)
            return parked[: fitting([found.event for found in parked])]
        case _:
            return answer

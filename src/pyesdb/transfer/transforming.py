"""Applies the `transform` of `copy_events` to one event."""

from collections.abc import Callable, Iterable, Iterator
from typing import cast
from uuid import uuid5

import pyesdb
from pyesdb.transfer import export_format

Event = pyesdb.RecordedEvent | pyesdb.NewEvent
Output = Event | tuple[str, Event]
Transform = Callable[[pyesdb.RecordedEvent], Output | Iterable[Output] | None]


def apply_transform(
    transform: Transform, event: pyesdb.RecordedEvent
) -> list[tuple[str | None, pyesdb.NewEvent]]:
    """Return the events that replace an event, each with its stream."""
    try:
        outputs = list(_flatten(transform(event), event.stream))
    except Exception as error:
        error.add_note(
            f"The transform failed at position {event.position} ({event.type!r} of "
            f"{event.stream!r}). Nothing was stored."
        )
        raise
    events: list[tuple[str | None, pyesdb.NewEvent]] = []
    for index, (stream, output) in enumerate(outputs):
        # A single replacement keeps the id, because the metadata of other events may refer to it.
        id_ = event.id if len(outputs) == 1 else uuid5(event.id, str(index))
        completed = export_format.with_defaults(output, id_, event.time)
        events.append((export_format.to_target_stream(stream), completed))
    return events


def _flatten(result: object, stream: str | None) -> Iterator[tuple[str | None, pyesdb.NewEvent]]:
    match result:
        case None:
            pass
        case pyesdb.RecordedEvent():
            yield stream, export_format.copy_of(result)
        case pyesdb.NewEvent():
            yield stream, result
        case (str(name), pyesdb.RecordedEvent() | pyesdb.NewEvent() as event):
            yield from _flatten(event, name)
        case list() | tuple() | Iterator():
            for item in cast("Iterable[object]", result):
                yield from _flatten(item, stream)
        case _:
            raise pyesdb.InvalidEvent(
                "A transform must return the event, a NewEvent, a pair of a stream and an event, a "
                f"list of these, or None, not {type(result).__name__}."
            )

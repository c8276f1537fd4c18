"""The events of a schedule. Each one announces a due time in the system stream `$schedule:NAME`.

Invariant: all these events have the same size, so their number gives the bytes that quotas omit.
"""

from datetime import UTC, datetime
from typing import Annotated

import msgspec

from pyesdb.model import commands as c
from pyesdb.model.errors import InvalidEvent
from pyesdb.model.ids import uuid7_bytes


class ScheduledTick(msgspec.Struct, frozen=True):
    """The data of an event."""

    due: Annotated[datetime, msgspec.Meta(tz=True)]
    series: str
    """A digest of the schedule's first name. Effect ids use it, so they survive a renaming."""


def to_series(name: str) -> str:
    """Return the `series` of a new schedule."""
    return c.digest_of(name).hex()


def _to_part(stream: str, expected: int, tick: ScheduledTick, id_: bytes) -> c.StreamAppend:
    data = msgspec.json.encode(ScheduledTick(tick.due.astimezone(UTC), tick.series))
    return c.stream_append(stream, expected, [("$TickScheduled", id_, None, None, data, b"", ())])


_SAMPLE = ScheduledTick(datetime(2030, 1, 1, tzinfo=UTC), to_series(""))
TICK_BYTES = _to_part("", 0, _SAMPLE, bytes(16)).size


def append_tick(stream: str, expected: int, tick: ScheduledTick) -> c.AppendEvents:
    """Build the command that appends an event."""
    return c.append_events(uuid7_bytes(), [_to_part(stream, expected, tick, uuid7_bytes())])


def decode_tick(data: bytes) -> ScheduledTick:
    """Decode the data of an event. Raises InvalidEvent."""
    try:
        return msgspec.json.decode(data, type=ScheduledTick)
    except msgspec.DecodeError as error:
        raise InvalidEvent(f"The event is not a tick of a schedule: {error}") from None


def check_tick(command: c.AppendEvents, part: c.StreamAppend) -> None:
    """Check a client's append to a schedule's stream. Raises InvalidEvent."""
    if command.many or command.context or len(part.events) != 1 or part.size != TICK_BYTES:
        raise InvalidEvent(f"Only a worker's schedule can append to {part.stream!r:.80}.")
    decode_tick(part.events[0][4])

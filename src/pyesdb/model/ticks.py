"""The events of a schedule. Each one announces a due time in the system stream `$schedule:NAME`.

The event's type is the tick's kind:

- `REGULAR`: a time of the expression, with the UTC offset of the schedule's zone.
- `EXTRA`: a run on request. It has its own series, gets no successor, and never moves.
- `IN_UTC`: a regular tick of 0.7.0, which recorded no offset.

`ReplaceTick` settles the pending tick without running it, and appends a new one. For a run on
request, it appends the extra tick and then a copy of the pending one. So the event before an
extra tick has not run.

Invariants:
- The newest event is the pending tick, and never an extra one. Workers of 0.7.0 rely on that.
- All these events have the same size, so their number gives the bytes that quotas omit, and a
  server of 0.7.0 accepts them. The shorter type names make room for the offset.
"""

from datetime import UTC, datetime
from typing import Annotated

import msgspec
from msgspec.structs import replace

from pyesdb.model import commands as c
from pyesdb.model.durations import to_datetime, to_us
from pyesdb.model.errors import InvalidEvent
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.names import SCHEDULE_PREFIX

REGULAR = "$TickTime"
EXTRA = "$TickOnce"
IN_UTC = "$TickScheduled"


class ScheduledTick(msgspec.Struct, frozen=True):
    """The content of an event."""

    due: Annotated[datetime, msgspec.Meta(tz=True)]
    """In whole seconds. Effect ids use it, even if a changed schedule runs at another time."""
    series: str
    """A digest of the schedule's first name. Effect ids use it, so they survive a renaming."""
    kind: str = REGULAR
    """The event's type."""
    last_run: datetime | None = None
    """The `Tick.due` of the run that appends it. The data has no room, so the event's id has it.
    An extra tick has the previous regular tick's time, because a scavenge may free that tick."""


def to_series(name: str) -> str:
    """Return the `series` of a new schedule."""
    return c.digest_of(name).hex()


def _to_part(stream: str, expected: int, tick: ScheduledTick) -> c.StreamAppend:
    if tick.kind == IN_UTC:
        due = tick.due.astimezone(UTC)
    else:  # msgspec would shorten +00:00 to Z
        due = tick.due.isoformat(timespec="seconds")
    data = msgspec.json.encode({"due": due, "series": tick.series})
    last_run_ms = to_us(tick.last_run) // 1000 if tick.last_run else 0
    id_ = last_run_ms.to_bytes(6) + uuid7_bytes()[6:]
    return c.stream_append(stream, expected, [(tick.kind, id_, None, None, data, b"", ())])


_SAMPLE = ScheduledTick(datetime(2030, 1, 1, tzinfo=UTC), to_series(""))
TICK_BYTES = _to_part("", 0, _SAMPLE).size


def append_tick(stream: str, expected: int, tick: ScheduledTick) -> c.AppendEvents:
    """Build the command that appends an event."""
    return c.append_events(uuid7_bytes(), [_to_part(stream, expected, tick)])


def replace_tick(stream: str, expected: int, position: int, *ticks: ScheduledTick) -> c.ReplaceTick:
    """Build the command that settles the tick at `position`, and appends `ticks`."""
    parts = [_to_part(stream, version, tick) for version, tick in enumerate(ticks, expected)]
    append = c.append_events(uuid7_bytes(), parts, many=True)
    return c.ReplaceTick(append.id, append.digest, 0, append.appends, many=True, position=position)


def decode_tick(data: bytes, kind: str = REGULAR) -> ScheduledTick:
    """Decode the data and the type of an event. Raises InvalidEvent."""
    try:
        return replace(msgspec.json.decode(data, type=ScheduledTick), kind=kind)
    except msgspec.DecodeError as error:
        raise InvalidEvent(f"The event is not a tick of a schedule: {error}") from None


def decode_last_run(event_id: bytes, kind: str) -> datetime | None:
    """Return an event's `last_run`. A tick of 0.7.0 has none."""
    last_run_ms = int.from_bytes(event_id[:6])
    return to_datetime(last_run_ms * 1000) if last_run_ms and kind != IN_UTC else None


def check_tick(command: c.AppendEvents, part: c.StreamAppend) -> None:
    """Check a client's append to a schedule's stream. Raises InvalidEvent."""
    has_many = command.many and not isinstance(command, c.ReplaceTick)
    if has_many or command.context or len(part.events) != 1 or part.size != TICK_BYTES:
        raise InvalidEvent(f"Only a worker's schedule can append to {part.stream!r:.80}.")
    decode_tick(part.events[0][4])


def check_replacement(command: c.ReplaceTick) -> None:
    """Check what `check_tick` cannot see in a single part. Raises InvalidEvent."""
    streams = [part.stream for part in command.appends]
    is_one_schedule = len(set(streams)) == 1 and streams[0].startswith(SCHEDULE_PREFIX)
    if not is_one_schedule or len(streams) > 2 or command.begins or command.created or command.keys:
        raise InvalidEvent("Only one or two ticks of the same schedule can replace a tick.")

"""The parts of an append: events for one stream, checked against the limits of one call."""

from datetime import datetime
from typing import Any, Protocol

from pyesdb.model import commands as c
from pyesdb.model import limits
from pyesdb.model.checks import check_int
from pyesdb.model.durations import to_us
from pyesdb.model.error_text import THE_CALL, named
from pyesdb.model.errors import LimitExceeded, RequestError
from pyesdb.model.event_classes import kind_of, to_event_list
from pyesdb.model.events import NewEvent, new_events
from pyesdb.model.names import EVENTS, check_target
from pyesdb.model.refusals import over_limit
from pyesdb.model.states import ExpectedVersion, StreamState
from pyesdb.model.versions import ANY, encode_expected


class EventEncoder(Protocol):
    """Converts registered objects into new events."""

    def new_events(
        self, events: object, stream: object, command_id: object, offset: int = 0
    ) -> list[NewEvent]:
        """Convert a mix of NewEvents and registered objects; raises InvalidEvent."""
        ...


class Append:
    """One stream's part of `Store.append_many`.

    Args:
        stream: The stream's name, or None for events without a stream.
        events: As in `Store.append`. Objects of registered classes are converted during the append,
            because only the store handle knows the types.
        expected: The version that the stream must have, or a `StreamState`.
        first_version: Replaces `expected` when you move events from another store. The first event
            gets this version, so the stream must either be at the version before, or never have had
            events. Without events, a new stream begins as if all earlier versions were truncated.
        created: When another store has recorded the events, if you move them. Either all parts of a
            call have it, or none. It must not be before the `created` of the store's previous
            event, in the future, or older than `max_age`. It needs the right `manage`.
    """

    __slots__ = ("_part", "created", "events", "expected", "first_version", "stream")
    stream: str | None
    events: list[Any]
    expected: ExpectedVersion
    first_version: int | None
    created: datetime | None

    def __init__(
        self,
        stream: str | None,
        events: Any,
        *,
        expected: ExpectedVersion = StreamState.ANY,
        first_version: int | None = None,
        created: datetime | None = None,
    ) -> None:
        if created is not None and to_us(created, "created") < 0:
            raise RequestError(f"created must not be before 1970, but is {created}.")
        self.created = created
        self.first_version = first_version
        if first_version is not None:
            if stream is None or expected is not StreamState.ANY:
                raise RequestError("first_version needs a stream, and excludes expected")
            expected = _version_before(first_version)
        self.stream = stream
        self.expected = expected
        if isinstance(events, NewEvent):  # the usual case
            self.events = [events]
            self._part = build_part(stream, events, expected)
            return
        self.events = list(to_event_list(events))
        object_classes = set(filter(kind_of, set(map(type, self.events)) - {NewEvent}))
        # the other events are checked now, independently of the types
        plain_events = self.events
        if object_classes:
            plain_events = [event for event in self.events if type(event) not in object_classes]
        part = build_part(stream, plain_events, expected)
        self._part = None if object_classes else part

    def part(
        self, types: EventEncoder | None, command_id: object, offset: int = 0
    ) -> c.StreamAppend:
        """Build this part of the command. Raises InvalidEvent for unregistered classes.

        `offset` counts this stream's events in the earlier parts of the call.
        """
        if types is not None:
            events = types.new_events(self.events, self.stream, command_id, offset)
            return build_part(self.stream, events, self.expected)
        return self._part or build_part(self.stream, self.events, self.expected)

    def __repr__(self) -> str:
        return f"Append({self.stream!r}, <{len(self.events)} events>)"


def _version_before(first_version: object) -> ExpectedVersion:
    first = check_int(first_version, "first_version")
    if first > limits.FIRST_VERSION_MAX:
        raise RequestError(f"first_version must be at most {limits.FIRST_VERSION_MAX:,}.")
    return first - 1 if first else StreamState.NO_STREAM


def target_of(stream: object, expected: object) -> tuple[str, int]:
    """Return an append's stream name and its encoded expected version."""
    code = encode_expected(expected)
    if stream is not None:
        return check_target(stream), code
    if code != ANY:
        rule = named("only_any", "(stream=None) accept only expected=ANY")
        raise RequestError("Events without a stream " + rule)
    return EVENTS, code


def build_part(stream: object, events: object, expected: object) -> c.StreamAppend:
    """Build one stream's part of an append, and enforce the per-call limits."""
    name, code = target_of(stream, expected)
    records = new_events(events)
    if len(records) > limits.APPEND_EVENTS_MAX:
        raise over_limit("max_append_events", limits.APPEND_EVENTS_MAX, len(records))
    part = c.stream_append(name, code, records)
    if part.size > limits.APPEND_BYTES_MAX:
        raise over_limit("max_append_bytes", limits.APPEND_BYTES_MAX, part.size)
    return part


def limit_error(what: str, setting: str, limit: int, value: int) -> LimitExceeded:
    """Like `over_limit`, for a quantity that its table does not describe."""
    return LimitExceeded(
        f"{what}: {value:,} is more than {setting} = {limit:,}; split "
        + THE_CALL
        + "; nothing was stored.",
        limit=limit,
        value=value,
        setting=setting,
    )

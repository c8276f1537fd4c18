"""Builds an append's command from its arguments, and its result from the command's outcome."""

# pyright: reportPrivateUsage=false
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal
from uuid import UUID

from msgspec import UNSET, UnsetType

from pyesdb.api.typed import Types, resolve_selector
from pyesdb.model import commands as c
from pyesdb.model import limits
from pyesdb.model.appends import Append, EventEncoder, build_part, limit_error, target_of
from pyesdb.model.calls.outcomes import Appended, Outcome
from pyesdb.model.calls.queries import Recorded
from pyesdb.model.checks import check_int, check_uuid
from pyesdb.model.durations import to_us
from pyesdb.model.errors import InvalidEvent, RequestError
from pyesdb.model.event_classes import to_event_list
from pyesdb.model.event_ids import assign_ids, derive_ids, record_failure
from pyesdb.model.events import NewEvent, Place, Store
from pyesdb.model.ids import is_effect_id, uuid7_bytes
from pyesdb.model.names import check_label, check_stream_str
from pyesdb.model.refusals import over_limit
from pyesdb.model.results import AppendManyResult, AppendResult
from pyesdb.model.selectors import AppendCondition
from pyesdb.model.states import StreamState
from pyesdb.model.versions import ANY, NO_STREAM, Token

_ANY = StreamState.ANY
Items = NewEvent | list[object]
"""One NewEvent, or a list of NewEvents and objects of registered classes."""


def events_of(events: Any, stream: object, expected: object, types: EventEncoder | None) -> Items:
    """Return an append's events as a new list, or the event itself if it is a single NewEvent.

    The stream and its expected version are validated before an iterator is consumed.
    """
    if events.__class__ is list:
        items = events.copy()
    elif events.__class__ is NewEvent:
        return events
    else:
        if types is None:
            target_of(stream, expected)
        items = [*to_event_list(events)]
    return items[0] if len(items) == 1 and items[0].__class__ is NewEvent else items


def append(
    store: Store,
    stream: str | None,
    events: Items,
    expected: object,
    condition: object,
    command_id: object,
    tracking: object,
    types: Types | None = None,
) -> c.AppendEvents:
    """Build the command that appends a NewEvent, or a list of events, to one stream."""
    is_single = isinstance(events, NewEvent)
    is_default = expected is _ANY and types is None
    # one event cannot exceed a call's limits
    if is_single and is_default and type(stream) is str and stream[:1] != "$":
        part = c.stream_append(check_stream_str(stream), ANY, [events._record])
    else:
        new_events = events if types is None else types.new_events(events, stream, command_id)
        part = build_part(stream, new_events, expected)
    id_ = uuid7_bytes() if command_id is None else check_uuid(command_id, "command_id").bytes
    guard = None if condition is None else _check_condition(condition, types)
    source = None if tracking is None else _check_tracking(tracking)
    place = store, part.stream
    if command_id is not None and is_effect_id(command_id):
        part = _derive_ids(part, events, command_id, stream, 0)
    elif is_single and events._reuse is None:
        events._reuse = place  # as in `assign_ids`
    else:
        keep_ids = part.expected >= NO_STREAM or command_id is not None or source is not None
        part = _set_ids(part, place, events, keep_ids=keep_ids)
    return c.append_events(id_, (part,), guard, source)


def append_many(
    store: Store,
    appends: list[Append],
    condition: object,
    command_id: object,
    tracking: object,
    types: Types | None = None,
) -> c.AppendEvents:
    """Build the command that appends to several streams."""
    parts: list[c.StreamAppend] = []
    counts: dict[str | None, int] = {}
    begins: list[str] = []
    effect_id = command_id if is_effect_id(command_id) else None
    for item in appends:
        offset = counts.get(item.stream, 0)
        parts.append(item.part(types, command_id, offset))
        if effect_id:
            parts[-1] = _derive_ids(parts[-1], item.events, effect_id, item.stream, offset)
        if item.first_version is not None and item.stream not in counts:
            begins.append(parts[-1].stream)
        counts[item.stream] = offset + len(item.events)
    _check_many(parts)
    created = _collect_created(appends)
    id_ = uuid7_bytes() if command_id is None else check_uuid(command_id, "command_id").bytes
    guard = None if condition is None else _check_condition(condition, types)
    source = None if tracking is None else _check_tracking(tracking)
    keep_ids = command_id is not None or source is not None
    keep_ids = keep_ids or any(part.expected >= NO_STREAM for part in parts)
    parts = [
        part if effect_id else _set_ids(part, (store, part.stream), item.events, keep_ids=keep_ids)
        for part, item in zip(parts, appends, strict=True)
    ]
    return c.append_events(
        id_, parts, guard, source, many=True, begins=tuple(begins) or UNSET, created=created
    )


def _collect_created(appends: list[Append]) -> tuple[int, ...] | UnsetType:
    times = [to_us(item.created) for item in appends if item.created]
    if times and len(times) != len(appends):
        raise RequestError("Either all parts of append_many have `created`, or none.")
    return tuple(times) or UNSET


def _set_ids(
    part: c.StreamAppend, place: Place, events: Items, *, keep_ids: bool
) -> c.StreamAppend:
    """Return `part` with its final event ids. An event that was appended before gets a new id.

    With `keep_ids`, all ids are kept, because the call does not rely on them to detect duplicates.
    """
    records = assign_ids(_to_list(events), part.events, place, same=keep_ids)
    if records is part.events:
        return part
    return c.stream_append(part.stream, part.expected, records)


def _derive_ids(
    part: c.StreamAppend, events: Items, effect_id: UUID, stream: str | None, offset: int
) -> c.StreamAppend:
    records = derive_ids(_to_list(events), part.events, effect_id, stream, offset)
    return c.stream_append(part.stream, part.expected, records)


def release_ids(
    store: Store, command: c.AppendEvents, events: Sequence[Items], command_id: object
) -> None:
    """Record a failed append, so a retry reuses its event ids. `events` has one item per part."""
    if is_effect_id(command_id):  # another append with these ids would count as a duplicate
        return
    for part, part_events in zip(command.appends, events, strict=True):
        record_failure(_to_list(part_events), part.events, (store, part.stream))


def _to_list(events: Items) -> list[object]:
    return [events] if isinstance(events, NewEvent) else events


def validate_appends(appends: object) -> list[Append]:
    """Validate the argument of `append_many` and return it as a list."""
    if isinstance(appends, (Append, str, bytes, Mapping)) or not isinstance(appends, Iterable):
        name = type(appends).__name__  # pyright: ignore[reportUnknownArgumentType]
        raise InvalidEvent(f"append_many takes an iterable of Append, not {name}.")
    items: list[Append] = []
    for item in appends:
        if not isinstance(item, Append):
            raise InvalidEvent(f"append_many takes Append objects, not {type(item).__name__}.")
        items.append(item)
    return items


def _check_many(parts: list[c.StreamAppend]) -> None:
    events = sum(len(part.events) for part in parts)
    if events > limits.APPEND_EVENTS_MAX:
        raise over_limit("max_append_events", limits.APPEND_EVENTS_MAX, events)
    size = sum(part.size for part in parts)
    if size > limits.APPEND_BYTES_MAX:
        raise over_limit("max_append_bytes", limits.APPEND_BYTES_MAX, size)
    if len(parts) > limits.APPEND_EVENTS_MAX:
        raise limit_error(
            "Streams in one append", "max_append_events", limits.APPEND_EVENTS_MAX, len(parts)
        )


def _check_condition(condition: object, types: Types | None) -> c.Condition:
    if not isinstance(condition, AppendCondition):
        raise RequestError(f"condition must be an AppendCondition, not {type(condition).__name__}.")
    selector = resolve_selector(condition.fail_if_events_match, types)
    return c.Condition(selector.clauses, condition.after or 0)


def _check_tracking(tracking: object) -> tuple[str, int]:
    if not isinstance(tracking, tuple) or len(tracking) != 2:  # pyright: ignore[reportUnknownArgumentType]
        raise RequestError(f"tracking must be (source, position), not {tracking!r:.60}.")
    pair: tuple[object, object] = tracking  # pyright: ignore[reportUnknownVariableType]
    return check_label(pair[0], "tracking source"), check_int(pair[1], "tracking position")


def to_result(command: c.AppendEvents, outcome: Outcome, token: Token) -> Any:
    """Build the result of `append` or `append_many`."""
    if isinstance(outcome, Appended) and not command.many:
        return _stream_result(command.appends[0].stream, outcome, token)
    return _to_result(outcome, [part.stream for part in command.appends], token)


def _stream_result(stream: str, outcome: Appended, token: Token, index: int = 0) -> AppendResult:
    _, count, version, position = outcome.results[index]
    return AppendResult(  # hot path: positional arguments halve the construction cost
        stream,
        version if version >= 0 else None,
        position if position >= 0 else None,
        version - count + 1 if count else None,
        position - count + 1 if count else None,
        count,
        outcome.duplicate,
        token,
    )


def _to_result(
    outcome: Outcome, streams: list[str], token: Token
) -> AppendResult | AppendManyResult:
    if not isinstance(outcome, Appended):
        raise RequestError("This command id belongs to another kind of call: use a new id.")
    results = tuple(
        _stream_result(stream, outcome, token, index)
        for index, stream in zip(range(len(outcome.results)), streams, strict=True)
    )
    if not outcome.many:
        return results[0]
    positions = [result.position for result in results if result.count and result.position]
    return AppendManyResult(
        results=results,
        position=max(positions, default=None),
        duplicate=outcome.duplicate,
        token=token,
    )


def to_recorded_result(
    recorded: Recorded, token: Token
) -> AppendResult | AppendManyResult | Literal["not applied"] | None:
    """Rebuild an append's result from the recorded outcome of its command."""
    if recorded.outcome is None:
        return None
    return (
        _to_result(recorded.outcome, recorded.streams, token) if recorded.streams else "not applied"
    )

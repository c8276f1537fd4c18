"""Finds the causes and the effects of an event by scanning the positions around it.

Ids and metadata have no index. A cause always precedes its effect, so one scan backwards finds all
causes, and one scan forwards finds all effects.
"""

from typing import NamedTuple
from uuid import UUID

import msgspec

from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading.browsing import bounds
from pyesdb.engine.store.reading.browsing.bounds import Deadline
from pyesdb.engine.store.reading.browsing.previews import PreviewCollector
from pyesdb.engine.store.reading.progress import head
from pyesdb.model.calls import browsing as b
from pyesdb.model.checks import check_int

SPAN = 50_000
"""One query searches at most this many positions in each direction."""
LINKS_MAX = 20
"""A chain shows at most this many causes, and as many effects."""


class _Metadata(msgspec.Struct):
    causation_id: msgspec.Raw = msgspec.field(default_factory=msgspec.Raw)
    correlation_id: msgspec.Raw = msgspec.field(default_factory=msgspec.Raw)


_metadata = msgspec.json.Decoder(_Metadata)
_uuid = msgspec.json.Decoder(UUID)


class _Event(NamedTuple):
    position: int
    id: UUID
    cause: UUID | None
    correlation: bytes
    """The event's `correlation_id` as JSON; b"" if the event has none."""


def _parse_event(position: int, id_: bytes, metadata: bytes) -> _Event:
    """Extract an event's ids, tolerating metadata values of any type."""
    cause, correlation = None, b""
    try:
        decoded = _metadata.decode(metadata or b"{}")
        correlation = bytes(decoded.correlation_id)
        cause = _uuid.decode(decoded.causation_id)
    except msgspec.MsgspecError, ValueError, RecursionError:
        pass
    return _Event(position, UUID(bytes=id_), cause, correlation)


def _read_event(reader: Reader, position: int) -> _Event | None:
    rows = reader.all("event_ids", check_int(position, "position"))
    return _parse_event(*rows[0]) if rows else None


def find_related(reader: Reader, query: b.Related) -> b.Chain:
    """Answer `Related`."""
    position = query.position
    check_int(len(query.known), "The number of known events", most=2 * LINKS_MAX + 1)
    with reader.transaction():
        event = _read_event(reader, position)
        if event is None:
            return b.Chain([], position, position, more=False)
        last = head(reader)
        low = min(position, check_int(position if query.low is None else query.low, "low"))
        high = max(position, min(last, check_int(query.high or 0, "high")))
        causes, effects = [event], [event]
        known_events = [
            loaded for other in sorted(set(query.known)) if (loaded := _read_event(reader, other))
        ]
        for other in reversed(known_events):
            if other.position < position and other.id == causes[-1].cause:
                causes.append(other)
        for other in known_events:
            if other.position > position and other.cause in {effect.id for effect in effects}:
                effects.append(other)
        low = _add_causes(reader, causes, min(low, causes[-1].position))
        high = _add_effects(reader, effects, max(high, effects[-1].position), last)
        lacks_cause = causes[-1].cause is not None and low > 1
        directions = (lacks_cause, causes), (high < last, effects)
        return b.Chain(
            _build_tree(reader, causes, effects),
            low,
            high,
            more=any(is_open and len(loaded) <= LINKS_MAX for is_open, loaded in directions),
            full=any(is_open and len(loaded) > LINKS_MAX for is_open, loaded in directions),
        )


def _add_causes(reader: Reader, causes: list[_Event], low: int) -> int:
    """Add the causes before position `low`. Returns the first position that was searched."""
    deadline, end = Deadline(bounds.SEARCH_S / 2), max(1, low - SPAN)
    while (cause_id := causes[-1].cause) is not None and len(causes) <= LINKS_MAX:
        with reader.scan("ids_backwards", end, low, cause_id.bytes) as rows:
            for position, is_cause in rows:
                low = position
                if is_cause and (cause := _read_event(reader, position)):
                    causes.append(cause)
                    break
                if deadline.has_passed:
                    return low
            else:
                return end
        if deadline.has_passed:
            break
    return low


def _add_effects(reader: Reader, effects: list[_Event], high: int, last: int) -> int:
    """Add the effects after position `high`. Returns the last position that was searched.

    SQLite selects the events whose metadata mentions the event's id or its `correlation_id`.
    """
    deadline, end = Deadline(bounds.SEARCH_S / 2), min(last, high + SPAN)
    event_id = str(effects[0].id).encode()
    ids = {effect.id for effect in effects}
    with reader.scan("mentions", high, end, event_id, effects[0].correlation or event_id) as rows:
        for row in rows:
            if len(effects) > LINKS_MAX:
                return high
            event = _parse_event(*row)
            high = event.position
            if event.cause in ids:
                effects.append(event)
                ids.add(event.id)
            if deadline.has_passed:
                return high
    return end


def _build_tree(reader: Reader, causes: list[_Event], effects: list[_Event]) -> list[b.Link]:
    """Arrange the events as a tree. Both lists begin with the event itself."""
    paths = {member.position: tuple(c.position for c in causes[::-1][: depth + 1])
             for depth, member in enumerate(reversed(causes))}  # fmt: skip
    by_id = {effects[0].id: paths[effects[0].position]}
    for member in effects[1:]:
        paths[member.position] = by_id[member.id] = (
            *by_id[member.cause or member.id],
            member.position,
        )
    previewer = PreviewCollector(0)
    previews = [(previewer.add(reader, path[-1]), len(path) - 1) for path in sorted(paths.values())]
    return [b.Link(event, depth) for event, depth in previews if event is not None]

"""Deduplicates events by key: an event is stored once, even if a different append repeats it.

Invariants:
- An event counts as stored only if a stored event has the same key and the same content.
- A key is recorded in the transaction of its event, and is valid for `dedup_window`, even if a
  scavenge removes the event.
"""

from collections.abc import Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from pyesdb.engine.machine import deduplication
from pyesdb.engine.machine.append import Result, append
from pyesdb.engine.machine.effects import RecordMap
from pyesdb.engine.machine.refusals import refuse, stream_deleted, stream_tombstoned, wrong_version
from pyesdb.engine.machine.state import DELETED, REDACTED_AT, TOMBSTONED, Stream
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.calls.outcomes import Appended, Refused, decode_outcome
from pyesdb.model.commands import AppendEvents, Command, EventKeys, stream_append, weight
from pyesdb.model.events import Record
from pyesdb.model.redaction import is_original
from pyesdb.model.sql import SqlValue
from pyesdb.model.versions import ANY, EXISTS, NO_STREAM

CURSOR = "prune_keys_after"
"""The `meta` row with the cursor of `prune_keys`. It exists once a store has had an event key."""
PRUNE_EVERY = 1000
"""The number of events between two runs of `prune_keys`."""
_END = b"\xff" * 17


class _Location(NamedTuple):
    stream: int
    version: int
    position: int


class _Event(msgspec.Struct, gc=False):
    """An event of the command, with its location if it is already stored."""

    record: Record
    key: bytes
    content: bytes
    location: _Location | None = None
    is_key_used: bool = False


def append_once(tx: Tx, command: AppendEvents, keys: EventKeys) -> Appended | Refused:
    """Append the events that are not stored yet, all or nothing."""
    parts = _group_events(command, keys)
    if outcome := _detect_duplicates(tx, command, keys, parts):
        return outcome
    if any(event.location for events in parts for event in events):
        return _append_unstored(tx, command, parts)
    return _append_new(tx, command, parts)


def check_duplicates(tx: Tx, command: Command) -> Appended | None:
    """Return the outcome of a keyed append if all its events are already stored, else None."""
    if not isinstance(command, AppendEvents) or not command.keys:
        return None
    outcome = _detect_duplicates(tx, command, command.keys, _group_events(command, command.keys))
    return outcome if isinstance(outcome, Appended) else None


def recall_events(tx: Tx, records: RecordMap, command: Command) -> Appended | None:
    """Return the command id's recorded success if the events match, even with other metadata."""
    repetition = check_duplicates(tx, command)
    if repetition and sum(result[1] for result in repetition.results) == weight(command)[0]:
        for _, encoded in records[command.id]:
            outcome = decode_outcome(encoded)
            if isinstance(outcome, Appended) and outcome.results == repetition.results:
                return repetition
    return None


def _group_events(command: AppendEvents, keys: EventKeys) -> list[list[_Event]]:
    digests = iter(keys.digests)
    return [[_Event(record, *next(digests)) for record in part.events] for part in command.appends]


def _detect_duplicates(
    tx: Tx, command: AppendEvents, keys: EventKeys, parts: Sequence[list[_Event]]
) -> Appended | Refused | None:
    """Locate the events already stored. Return an outcome if nothing is to be written."""
    events = [event for part in parts for event in part]
    if keys.request:
        _find_by_request(tx, command, keys.request, parts)
    if keys.rules == "kurrent":
        refusal = _deduplicate_streams(tx, command, parts)
    else:
        _find_by_key(tx, events)
        refusal = _check_mismatch(events)
    if refusal is None and events and all(event.location for event in events):
        return Appended(tuple(map(_to_original_result, parts)), command.many, duplicate=True)
    return refusal


def _find_by_key(tx: Tx, events: Sequence[_Event]) -> None:
    oldest = tx.now - tx.settings.dedup_window
    locations: dict[bytes, dict[bytes, _Location]] = {}
    for key, content, *place in tx.find("event_keys", [event.key for event in events], oldest):
        locations.setdefault(key, {})[content] = _Location(*place)
    for event in events:
        if by_content := locations.get(event.key):
            event.is_key_used, event.location = True, by_content.get(event.content)


def _find_at_version(tx: Tx, events: Sequence[_Event], stream: int, first: int) -> bool:
    """Locate the events if the stream has the same ids, types and data from `first` on."""
    tx.flush()
    span = stream, first, first + len(events) - 1
    rows = tx.all("stored_ids", *span)
    if [row[1] for row in rows] != [event.record[1] for event in events]:
        return False
    for event, row in zip(events, tx.all("stored_content", *span), strict=True):
        kind, data = event.record[0], event.record[4]
        has_same_data = data == row[4] or (
            REDACTED_AT in tx.meta and is_original(row[4], row[5], data, row[5])
        )
        if kind != row[1] or not has_same_data:
            return False
    for event, (version, _, position) in zip(events, rows, strict=True):
        event.location = _Location(stream, version, position)
    return True


def _find_by_request(
    tx: Tx, command: AppendEvents, request: bytes, parts: Sequence[Sequence[_Event]]
) -> None:
    """Find the events that the same request stored without keys, before machine version 4."""
    records = deduplication.load_outcomes(tx, [request], recent=tx.may_embed([request]))
    for _, encoded in records.get(request, ()):
        if isinstance(outcome := decode_outcome(encoded), Appended):
            for part, events, result in zip(command.appends, parts, outcome.results, strict=False):
                stream_id, count, last, _ = result
                if (stream := tx.stream(part.stream)) and stream.id == stream_id:
                    _find_at_version(tx, events, stream_id, last - count + 1)
                for event in events:
                    event.is_key_used = True


def _check_mismatch(events: Sequence[_Event]) -> Refused | None:
    for event in events:
        if event.is_key_used and event.location is None:
            return refuse("command_mismatch", event_id=event.record[1].hex())
    return None


def _deduplicate_streams(
    tx: Tx, command: AppendEvents, parts: Sequence[list[_Event]]
) -> Refused | None:
    """Apply KurrentDB's rules. If the first event is a duplicate, all events must be."""
    streams: dict[str, tuple[int, list[_Event]]] = {}
    for part, events in zip(command.appends, parts, strict=True):
        if events:
            streams.setdefault(part.stream, (part.expected, []))[1].extend(events)
    conflict = None
    for name, (expected, events) in streams.items():
        stream = tx.stream(name)
        if stream is None or stream.is_unused:
            continue
        if refusal := _deduplicate_stream(tx, name, stream, expected, events):
            return refusal
        if events[0].location and conflict is None:
            conflict = wrong_version(name, expected, stream.last)
    return None if all(event.location for events in parts for event in events) else conflict


def _deduplicate_stream(
    tx: Tx, name: str, stream: Stream, expected: int, events: Sequence[_Event]
) -> Refused | None:
    if stream.state == TOMBSTONED:
        return stream_tombstoned(name)
    if stream.state == DELETED and expected == EXISTS:
        return stream_deleted(name)
    if expected in (ANY, EXISTS):
        _find_by_key(tx, events)
        return _check_mismatch(events)
    if expected < stream.last:
        _mark_after_expected(tx, events, stream, expected)
    return None


def _mark_after_expected(tx: Tx, events: Sequence[_Event], stream: Stream, expected: int) -> None:
    """Locate the events if they directly follow version `expected`, however old they are."""
    starts = {expected + 1}
    if expected == NO_STREAM:  # a deleted stream begins again after its hidden events
        starts = {stream.first} if stream.state == DELETED else {0, stream.first}
    if any(_find_at_version(tx, events, stream.id, first) for first in sorted(starts)):
        return
    _find_by_key(tx, events)  # the events may have been deleted
    versions = [event.location.version if event.location else None for event in events]
    if versions != list(range(expected + 1, expected + 1 + len(events))):
        for event in events:
            event.location = None


def _to_original_result(events: Sequence[_Event]) -> Result:
    """Build the result for duplicates, counting only the last run of consecutive positions."""
    locations = [event.location for event in reversed(events) if event.location]
    if not locations:
        return -1, 0, -1, -1
    last, count = locations[0], 1
    while count < len(locations) and locations[count].position == last.position - count:
        count += 1
    return last.stream, count, last.version, last.position


def _append_new(tx: Tx, command: AppendEvents, parts: Sequence[list[_Event]]) -> Appended | Refused:
    outcome = append(tx, command)
    if isinstance(outcome, Appended) and not outcome.duplicate:
        _record_keys(tx, parts, outcome.results)
    return outcome


def _append_unstored(
    tx: Tx, command: AppendEvents, parts: Sequence[list[_Event]]
) -> Appended | Refused:
    """Append the events that are not stored yet. The results count only these events."""
    unstored_parts = [[event for event in events if event.location is None] for events in parts]
    remaining = [
        (stream_append(part.stream, part.expected, [event.record for event in events]), events)
        for part, events in zip(command.appends, unstored_parts, strict=True)
        if events or not part.events
    ]
    reduced = replace(command, appends=tuple(part for part, _ in remaining))
    outcome = _append_new(tx, reduced, [events for _, events in remaining])
    if isinstance(outcome, Refused):
        return outcome
    new_results, results = iter(outcome.results), list[Result]()
    for events, unstored in zip(parts, unstored_parts, strict=True):
        if events and not unstored:
            stream, _, version, position = _to_original_result(events)
            results.append((stream, 0, version, position))
        else:
            results.append(next(new_results))
    return replace(outcome, results=tuple(results))


def _record_keys(tx: Tx, parts: Sequence[Sequence[_Event]], results: Sequence[Result]) -> None:
    values: list[SqlValue] = []
    for events, (stream, count, version, position) in zip(parts, results, strict=True):
        for offset, event in enumerate(events, 1 - count):
            values += event.key, event.content, tx.now, stream, version + offset, position + offset
    if values:
        tx.insert("add_event_keys", 6, values)
        if CURSOR not in tx.meta:
            tx.set_meta(CURSOR, b"")


def prune_keys(tx: Tx, position_before: int) -> None:
    """Delete old keys after an entry. It examines two keys per new event, so that it keeps up.

    Lookups ignore old keys, so pruning affects outcomes only after `dedup_window` is raised.
    """
    rounds = tx.state.position // PRUNE_EVERY - position_before // PRUNE_EVERY
    if rounds:
        cursor = tx.meta[CURSOR]
        last = tx.all("later_event_key", cursor, 2 * rounds * PRUNE_EVERY - 1)
        oldest = tx.now - tx.settings.dedup_window
        tx.run("drop_old_event_keys", cursor, last[0][0] if last else _END, oldest)
        tx.set_meta(CURSOR, last[0][0] if last else b"")

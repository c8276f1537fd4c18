"""Ids of NewEvents that are appended to one stream more than once.

An event without `id=` may be a constant. Each time it is appended, it needs a new id. But the retry
of a failed append must reuse the id. So after a success the event gets a new id in that stream, and
after an error it keeps the id of the failed append.

Invariants: a new event is never dropped as a duplicate. A call that is repeated after
an error never stores its events twice.
"""

# pyright: reportPrivateUsage=false

import threading
from collections.abc import Sequence
from uuid import UUID

from pyesdb.model.events import NewEvent, Place, Record
from pyesdb.model.ids import derived_id, uuid7_bytes
from pyesdb.platform.forks import on_fork

_PLACES_MAX = 1000
"""An event tracks at most this many streams. Beyond that, it gets a new id in each stream."""

_lock = threading.RLock()  # reentrant: a signal handler may append the very same event


def _after_fork() -> None:
    global _lock
    _lock = threading.RLock()


on_fork(after_in_child=_after_fork)


def assign_ids(
    events: Sequence[object], records: list[Record], place: Place, *, same: bool
) -> list[Record]:
    """Return an append's records, giving new ids to events that are being reused.

    `records` and `events` are parallel lists; an event that occurs twice has one id. `place` must
    be a new object for each call. With `same`, all ids are kept, because the call does not rely on
    them to detect duplicates.
    """
    result = records
    assigned_ids: dict[int, bytes | None] = {}
    with _lock:
        for index, event in enumerate(events):
            if type(event) is NewEvent and event._reuse is None:
                event._reuse = place  # threads cannot switch between the check and this line
                continue
            # skip objects of registered classes, and an event's second occurrence in this call
            if not isinstance(event, NewEvent) or event._reuse is place:
                continue
            if id(event) not in assigned_ids:
                assigned_ids[id(event)] = _choose_next_id(event, place, same=same)
            id_ = assigned_ids[id(event)]
            if id_ is not None:
                if result is records:
                    result = list(records)
                record = records[index]
                result[index] = (record[0], id_, *record[2:])
    return result


def derive_ids(
    events: Sequence[object],
    records: list[Record],
    effect_id: UUID,
    stream: str | None,
    offset: int,
) -> list[Record]:
    """Like `assign_ids`, for an effect id, whose retry creates its NewEvents again.

    `offset` counts the call's earlier events for the same stream.
    """
    return [
        (record[0], derived_id(effect_id, stream, number).bytes, *record[2:])
        if isinstance(event, NewEvent) and not isinstance(event._reuse, UUID)
        else record
        for number, (event, record) in enumerate(zip(events, records, strict=True), offset)
    ]


def _get_append_targets(event: NewEvent) -> dict[Place, list[bytes]]:
    """Return the streams that an event was appended to, with the ids of failed appends."""
    reuse = event._reuse
    if isinstance(reuse, dict):
        return reuse
    places: dict[Place, list[bytes]] = {reuse: []} if isinstance(reuse, tuple) else {}
    event._reuse = places
    return places


def _choose_next_id(event: NewEvent, place: Place, *, same: bool) -> bytes | None:
    """Return the id for an event's next append, or None to use its original id."""
    if isinstance(event._reuse, UUID):
        return None
    places = _get_append_targets(event)
    failed_ids = places.get(place)
    if failed_ids is None:
        is_full = len(places) >= _PLACES_MAX
        if is_full:
            del places[next(iter(places))]
        places[place] = []
        return uuid7_bytes() if is_full and not same else None
    if same:
        own_id = event._record[1]
        if own_id in failed_ids:
            failed_ids.remove(own_id)
        return None
    return failed_ids.pop(0) if failed_ids else uuid7_bytes()


def is_id_used(event: NewEvent, place: Place) -> bool:
    """Whether an earlier append to this stream used the event's original id."""
    reuse = event._reuse
    if reuse is None or isinstance(reuse, UUID):
        return False
    with _lock:
        places = _get_append_targets(event)
        failed_ids = places.get(place)
        if failed_ids is None:
            return len(places) >= _PLACES_MAX
        return event._record[1] not in failed_ids


def record_failure(events: Sequence[object], records: list[Record], place: Place) -> None:
    """Record a failed or uncertain append, so that a retry uses the same ids."""
    with _lock:
        attempts = {
            id(event): (event, record[1]) for event, record in zip(events, records, strict=False)
        }
        for event, id_ in attempts.values():
            if isinstance(event, NewEvent) and not isinstance(event._reuse, UUID):
                _get_append_targets(event).setdefault(place, []).append(id_)

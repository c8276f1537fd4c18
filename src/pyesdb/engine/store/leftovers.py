"""Finds the data that remains after a scavenge: unused names, texts in recorded outcomes, and
events that a subscription still needs.

This module only reads. The machine checks each item again before erasing the item.
"""

import json
from pathlib import Path

from msgspec import UNSET, UnsetType

from pyesdb.engine.machine.forgetting import CLEAN, FORGOTTEN, mentions_deleted_stream, quotes_text
from pyesdb.engine.machine.scavenge import NeededEvents, list_streams_to_sweep
from pyesdb.engine.machine.state import State
from pyesdb.engine.machine.stored_appends import to_record
from pyesdb.engine.store.reader import Reader
from pyesdb.model.commands import Forget, with_digest
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.limits import POSITION_MAX

_NAMES = 1000
_RECORDS = 2000
_DELETIONS = 200
_STREAMS = 1000
"""`find_blocking_subscriptions` samples at most this many streams: most have the same blockers."""
Key = tuple[bytes, bytes]
Ids = tuple[int, int, int]
"""The ids of a stream, a type and a tag."""
_CACHED_MAX = 20_000
_rewrite_needs: dict[tuple[object, ...], bool] = {}
"""The results of `needs_rewrite`, by a store and its counters. They outlive its connections."""


def plan_name_erasure(reader: Reader, after: Ids) -> tuple[Forget | None, Ids]:
    """Return a command that erases the next unused names (None at the end), and a cursor."""
    streams, types, tags = (
        tuple(row[0] for row in reader.all(name, id_, _NAMES))
        for name, id_ in zip(("unused_streams", "unused_types", "unused_tags"), after, strict=True)
    )
    next_ids = _resume_after(streams), _resume_after(types), _resume_after(tags)
    if not (streams or types or tags):
        return None, next_ids
    return with_digest(Forget, uuid7_bytes(), streams, types, tags, ()), next_ids


def _resume_after(ids: tuple[int, ...]) -> int:
    """Return the cursor for the next page: the last id, or a value past all ids at the end."""
    return ids[-1] if len(ids) == _NAMES else POSITION_MAX


def plan_text_erasure(
    reader: Reader, after: Key, *, gone_only: bool
) -> tuple[Forget | None, Key | None]:
    """Return a command that erases the texts in the next recorded outcomes, and a cursor.

    With `gone_only`, only outcomes that name a deleted stream are affected.
    """
    rows = reader.all("verify_commands", *after, _RECORDS)
    has_text = mentions_deleted_stream if gone_only else quotes_text
    keys = tuple((id_, digest) for id_, digest, _, outcome in rows if has_text(outcome))
    command = with_digest(Forget, uuid7_bytes(), (), (), (), keys) if keys else None
    return command, rows[-1][:2] if len(rows) == _RECORDS else None


def list_unerased_deletions(reader: Reader, after: int) -> tuple[int, ...]:
    """Return the ids of the next streams whose deleted events have no record of an erasure."""
    return tuple(row[0] for row in reader.all("unerased_deletions", after, _DELETIONS))


def cleaned_count(reader: Reader) -> int:
    """Return the removal count as of the file's last rewrite after a scavenge."""
    return int(dict(reader.all("meta")).get(CLEAN, 0))


def cleaned_count_path(path: Path) -> Path:
    """The file in which a cluster node records `local_cleaned_count` for the store file `path`."""
    return path.with_name("cleaned")


def local_cleaned_count(path: Path) -> int:
    """Return the store's removal count as of this node's last rewrite of its replica."""
    try:
        return int(cleaned_count_path(path).read_bytes() or 0)
    except FileNotFoundError, ValueError:
        return 0


def removal_state(reader: Reader) -> tuple[int, bool]:
    """Return a store's removal count, and whether its file was rewritten after the last removal.

    The count is read from the streams, because the first release did not count removed events.
    """
    with reader.transaction():
        meta = dict(reader.all("meta"))
        count = reader.all("reclaimed")[0][0] + meta.get(FORGOTTEN, 0)
    return count, count == meta.get(CLEAN, 0)


def needs_rewrite(reader: Reader, state: State) -> bool:
    """Whether removed data waits for a rewrite. Call it in the transaction that has read `state`.

    The removal count takes a walk through all streams, so it is read only after a change.
    """
    meta = dict(reader.all("meta"))
    scavenged, forgotten = state.position - state.events, meta.get(FORGOTTEN, 0)
    if not (scavenged or forgotten):
        return False
    cleaned = meta.get(CLEAN, 0)
    key = reader.connection.filename, meta.get("incarnation"), scavenged, forgotten, cleaned
    if (is_needed := _rewrite_needs.get(key)) is None:
        if len(_rewrite_needs) >= _CACHED_MAX:
            _rewrite_needs.clear()
        is_needed = _rewrite_needs[key] = reader.all("reclaimed")[0][0] + forgotten != cleaned
    return is_needed


def last_hidden_position(reader: Reader) -> int:
    """Return the position of the newest hidden event that is still in the file, or 0."""
    return reader.all("last_hidden")[0][0]


def has_hidden_type(reader: Reader, types: frozenset[str], span: tuple[int, int]) -> bool:
    """Whether an event of these types is hidden, past one position and up to another."""
    return bool(reader.all("hidden_of_types", json.dumps(list(types)), *span))


def has_hidden_events(reader: Reader, streams: tuple[str, ...]) -> bool:
    """Whether the file has a hidden event of one of these streams."""
    return bool(list_streams_to_sweep(reader.all, streams, 0, 1))


def find_blocking_subscriptions(
    reader: Reader, streams: tuple[str, ...] | UnsetType = UNSET, copied: int = 0
) -> tuple[str, ...]:
    """Return the subscriptions that keep a scavenge from removing hidden events."""
    names: dict[str, None] = {}
    with reader.transaction():
        needed = NeededEvents(reader.all, copied)
        for id_, name in list_streams_to_sweep(reader.all, streams, 0, _STREAMS):
            for row in reader.all("events_to_sweep", id_, 0, 1):
                names.update(dict.fromkeys(needed.find_subscribers(name, row[1], to_record(row))))
    return tuple(sorted(names))


def list_subscribers(streams: tuple[str, ...], copied: int, reader: Reader) -> tuple[str, ...]:
    """Return all subscriptions that would keep an event of these streams after their deletion."""
    names: set[str] = set()
    with reader.transaction():
        needed = NeededEvents(reader.all, copied)
        for name in streams:
            dropped = {row[2:] for row in reader.all("deferred_in_stream", name, -1)}
            for id_, *_ in reader.all("stream_at", name):
                with reader.scan("events_to_sweep", id_, 0, -1) as rows:
                    for row in rows:
                        subscribers = needed.find_subscribers(name, row[1], to_record(row))
                        names.update(each for each in subscribers if (row[1], each) not in dropped)
    return tuple(sorted(names))

"""`Expire`: hides the events that are older than their `max_age`.

A full walk visits every stream. From `DUE_EXPIRY_SINCE` on, two records let a step visit only the
streams that are due. Neither record depends on a clock or on the store's limit.

Invariants:
- A stream without its own limit has no visible event at or before the position `CURSOR`. The
  streams of schedules are an exception, because they never expire.
- A stream with its own limit and a visible event has a row in `stream_due`. No visible event of the
  stream expires before that row's time.
"""

from collections.abc import Sequence

from pyesdb.engine.machine.hiding import hide_expired
from pyesdb.engine.machine.indexes import Ask
from pyesdb.engine.machine.state import ACTIVE, Stream
from pyesdb.engine.machine.transaction import Tx
from pyesdb.engine.sqlite.statements import Meta
from pyesdb.model.calls.outcomes import Done
from pyesdb.model.commands import DUE_STREAMS, AppendEvents, Command, Expire
from pyesdb.model.durations import LAST_US
from pyesdb.model.names import SCHEDULE_PREFIX

DUE_EXPIRY_SINCE = 6
"""The first machine version that keeps the two records."""
CURSOR = "expired_to"
"""The `meta` key for the position up to which the store's `max_age` was applied."""
HAS_STREAM_LIMITS = "has_stream_due"
"""This `meta` key and the table `stream_due` exist once a stream has had its own `max_age`."""


def expire(tx: Tx, command: Expire) -> Done:
    """Run one step. The outcome is the next step's `after`, or None at the end.

    The cut-off is the earlier of the proposer's clock and the log's clock, so one wrong clock
    cannot hide events too early.
    """
    tx.flush()
    now, limit = min(command.now, tx.now), command.limit
    if command.after == DUE_STREAMS and tx.meta["machine"] >= DUE_EXPIRY_SINCE:
        has_more = _expire_by_stream_limits(tx, now, limit) or _advance_cursor(tx, now, limit)
        return Done(DUE_STREAMS if has_more else None)
    statement = "aged_streams" if tx.settings.max_age is None else "all_streams"
    rows = tx.all(statement, command.after, limit)
    _apply_max_age(tx, [name for _, name in rows], now)
    return Done(rows[-1][0] if len(rows) == limit else None)


def _expire_by_stream_limits(tx: Tx, now: int, limit: int) -> bool:
    """Visit the due streams that have their own limit. Return whether more may be due."""
    if HAS_STREAM_LIMITS not in tx.meta:
        return False
    names = [name for (name,) in tx.all("due_streams", now, limit)]
    _apply_max_age(tx, names, now)
    for name in names:
        schedule_expiry(tx, tx.streams[name])
    return len(names) == limit


def _advance_cursor(tx: Tx, now: int, limit: int) -> bool:
    """Visit the streams of the next events that are too old. Return whether more may follow."""
    if tx.settings.max_age is None:
        return False
    cursor, cutoff = tx.meta.get(CURSOR, 0), now - tx.settings.max_age
    rows = tx.all("end_of_expired", cursor, cutoff, limit)
    end, created = rows[0] if rows else (tx.state.position + 1, cutoff)
    if end - 1 > cursor:
        _apply_max_age(tx, [name for (name,) in tx.all("streams_to_expire", cursor, end)], now)
        tx.set_meta(CURSOR, end - 1)
    return created < cutoff


def _apply_max_age(tx: Tx, names: list[str], now: int) -> None:
    names = [name for name in names if not name.startswith(SCHEDULE_PREFIX)]
    tx.load_streams(names)
    for name in names:
        stream = tx.stream(name)
        age = stream and (stream.max_age if stream.max_age is not None else tx.settings.max_age)
        if stream and age is not None and stream.state == ACTIVE:
            first = find_first_created_since(tx, stream, stream.first, now - age)
            hide_expired(tx, name, stream, first)


def find_first_created_since(tx: Tx, stream: Stream, start: int, created: int) -> int:
    """Return the first version, at least `start`, whose event is not older than `created`."""
    low, high = start, stream.last + 1
    while low < high:  # `created` never decreases along a stream
        middle = (low + high) // 2
        rows = tx.all("event_created", stream.id, middle)
        if rows and rows[0][0] < created:
            low = rows[0][1] + 1
        else:
            high = middle
    return low


def find_next_expiry(ask: Ask, meta: Meta, max_age: int | None, limit: int) -> int:
    """For readers: return the time (us) after which a step has work to do.

    Moving the cursor past `limit` events counts as work, so that this search stays short.
    """
    times = [LAST_US]
    if HAS_STREAM_LIMITS in meta:
        times += [due for (due,) in ask("first_stream_due")]
    if max_age is not None:
        rows = ask("next_to_expire", meta.get(CURSOR, 0), limit)
        times += [created + max_age for (created,) in rows]
    return min(times)


# -- keeping the invariants


def schedule_expiry(tx: Tx, stream: Stream) -> None:
    """Record a stream's changed limit or first visible event. Its events must be flushed."""
    if tx.meta["machine"] < DUE_EXPIRY_SINCE:
        return
    if stream.max_age is not None:
        _create_due_table(tx)
        if rows := tx.all("event_created", stream.id, stream.first):
            tx.run("set_stream_due", stream.id, min(rows[0][0] + stream.max_age, LAST_US))
            return
    elif CURSOR in tx.meta:
        rows = tx.all("version_behind", stream.id, stream.first)
        if rows and rows[0][1] <= tx.meta[CURSOR]:
            tx.set_meta(CURSOR, rows[0][1] - 1)
    if HAS_STREAM_LIMITS in tx.meta:
        tx.run("drop_stream_due", stream.id)


def schedule_appended(tx: Tx, commands: Sequence[Command]) -> None:
    """After an entry's rows are written, schedule the streams that may have had no event."""
    new_events = tx.state.position - tx.start_position
    for command in commands:
        for part in command.appends if isinstance(command, AppendEvents) else ():
            stream = tx.stream(part.stream)
            if (
                stream
                and stream.max_age is not None
                and 0 <= stream.last - stream.first < new_events
            ):
                schedule_expiry(tx, stream)


def restart_expiry(tx: Tx) -> None:
    """Let the next steps check every stream, after an upgrade or after a copy was cut."""
    if CURSOR in tx.meta:
        tx.drop_meta(CURSOR)
    if HAS_STREAM_LIMITS in tx.meta or tx.all("has_retention")[0][0]:
        _create_due_table(tx)
        tx.run("reset_stream_due")


def _create_due_table(tx: Tx) -> None:
    """Most stores never need the table, and each table slows the opening of a file."""
    if HAS_STREAM_LIMITS not in tx.meta:
        tx.run("create_stream_due")
        tx.set_meta(HAS_STREAM_LIMITS, 1)

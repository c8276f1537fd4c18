"""A consumer's poll: the subscription, deliveries that are due, and the next selected events.

A poll is one read transaction. The consumer then proposes a claim for the events that it found, and
the log decides which of these events the consumer gets.

Invariant: a poll examines a bounded part of the store.
"""

from msgspec import UNSET
from msgspec.structs import replace

from pyesdb.engine.log.clock import LogClock
from pyesdb.engine.machine.subscriptions import HISTORY, HISTORY_END, decode_rules
from pyesdb.engine.sqlite.statements import Row
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading.progress import state
from pyesdb.engine.store.reading.read import (
    AllRead,
    OneConnection,
    Source,
    build,
    position_at,
    visible_rows,
)
from pyesdb.model.calls import queries as q
from pyesdb.model.events import RecordedEvent
from pyesdb.model.limits import CLAIM_EVENTS_MAX
from pyesdb.model.selectors import find_schedule_stream
from pyesdb.model.subscriptions import GENERATION, Kept

PIECES = 16
"""One poll calls `next_piece` at most this many times. Each call reads up to a full page."""

_LONGEST_WAIT_US = 3_600_000_000
"""Caps a consumer's wait between polls, because a deferred event may be centuries away."""


def poll(reader: Reader, source: Source, clock: LogClock, query: q.Poll) -> q.PollResult | None:
    """Poll a subscription; None if it no longer exists. `clock` is the clock of the store's log."""
    row_id = query.number % GENERATION
    with reader.transaction():
        rows = reader.all("subscription_at", row_id)
        if not rows:
            return None
        rules, cursor = decode_rules(rows[0][2]), rows[0][3]
        if rules.number(row_id) != query.number:  # the subscription was replaced
            return None
        last_state = state(reader)
        now = clock.after(last_state.clock)
        in_flight = reader.all("deliveries_in_flight", row_id)
        free_slots = rules.window - len(in_flight) + query.settling
        next_due, next_late = reader.all("next_times", row_id, now)[0]
        rows = reader.all("due_deliveries", row_id, now, len(in_flight) + 1)
        next_deferred = reader.all("next_deferred", row_id)[0][0] if free_slots > 0 else None
        is_deferred_due = next_deferred is not None and next_deferred <= now  # a claim queues it
        can_claim = free_slots > 0 and _can_claim_any(rows, query, rules, in_flight)
        scanned = _choose_start(cursor, query)
        events: list[RecordedEvent] = []
        has_more = False
        if free_slots > 0 and query.most > 0 and scanned < last_state.position:
            limit = min(query.most, free_slots, CLAIM_EVENTS_MAX)
            read = _read_after(reader, scanned, query)
            same_connection = OneConnection(reader, source.origin, source.names)
            page = AllRead(same_connection, read, page=limit)
            events = page.begin()
            for _ in range(PIECES):
                if events or page.is_done:
                    break
                events = page.next_piece()
            if len(events) > limit:  # the pieces after the first are larger
                events = events[:limit]
                scanned, has_more = events[-1].position, True
            else:
                is_cut = read.before is not None and read.before <= last_state.position
                scanned, has_more = page.scanned_to, is_cut or not page.is_done
    times = [moment for moment in (next_due, next_late) if moment is not None]
    deferred_until = None if times else next_deferred
    if next_deferred is not None:
        times.append(min(next_deferred, now + _LONGEST_WAIT_US))
    return q.PollResult(
        kept=rules.to_consumer_settings(),
        cursor=cursor,
        scanned=scanned,
        events=events,
        more=has_more,
        due=is_deferred_due or can_claim,
        late=next_late is not None and next_late <= now,
        full=free_slots <= 0,
        idle=not (rows or events or has_more or is_deferred_due) and free_slots > 0,
        wait_s=clock.wait_us(now, min(times)) / 1_000_000 if times else None,
        deferred_until=deferred_until,
    )


def is_short_poll(reader: Reader, query: q.Poll, events_max: int) -> bool:
    """Whether a poll examines at most `events_max` events, and at most one claim's deliveries."""
    rows = reader.all("subscription_at", query.number % GENERATION)
    if not rows:
        return True
    _, _, rules, cursor, *_ = rows[0]
    if decode_rules(rules).window > CLAIM_EVENTS_MAX:
        return False
    return state(reader).position <= _choose_start(cursor, query) + events_max


def _choose_start(cursor: int, query: q.Poll) -> int:
    """A consumer's own progress counts only while the stored cursor is the one that it knows."""
    return max(cursor, query.scanned) if cursor == query.cursor else cursor


def _read_after(reader: Reader, position: int, query: q.Poll) -> q.ReadAll:
    """Return the read for the next events. It ends where the rule for hidden events changes."""
    is_schedule = query.select is not None and bool(find_schedule_stream(query.select.clauses))
    read = q.ReadAll(after=position, select=query.select, system=is_schedule, hidden=query.hidden)
    if position < (history_end := _find_history_end(reader, position, query)):
        return replace(read, before=history_end + 1, hidden=False)
    if query.shows_after is UNSET:
        return read
    if position < query.shows_after:
        return replace(read, before=query.shows_after + 1)
    return replace(read, hidden=UNSET)


def _find_history_end(reader: Reader, position: int, query: q.Poll) -> int:
    """Return the end of the subscription's hidden history, or 0 if a read has passed it."""
    if query.hides_history is False or query.hidden is False:
        return 0
    row_id = query.number % GENERATION
    heads = reader.all("meta_value", f"{HISTORY}{row_id}")
    if not heads or heads[0][0] <= position:
        return 0
    if query.hides_history:
        return heads[0][0]
    times = reader.all("meta_value", f"{HISTORY_END}{row_id}")
    return min(heads[0][0], position_at(reader, times[0][0])) if times else 0


def _can_claim_any(rows: list[Row], query: q.Poll, rules: Kept, in_flight: list[Row]) -> bool:
    if not rules.in_order:
        return bool(rows)
    blocked = {stream for _, stream, consumer, _ in in_flight if consumer != query.consumer}
    return any(row[1] not in blocked for row in rows)


def events_at(
    reader: Reader, source: Source, positions: list[int], *, hidden: bool = True
) -> list[RecordedEvent]:
    """Read the events at these positions, skipping removed events."""
    rows = reader.find("events_at", positions)
    return build(reader, source, rows if hidden else visible_rows(reader, rows))

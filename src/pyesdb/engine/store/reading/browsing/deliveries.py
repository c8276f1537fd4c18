"""The pending work of subscriptions: their lag in time, single deliveries, and parked events."""

from datetime import datetime
from functools import cache
from hashlib import blake2b

from pyesdb.engine.machine import deferring
from pyesdb.engine.machine.subscriptions import DEFERRED, PARKED, decode_rules
from pyesdb.engine.sqlite.statements import Row
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading.browsing.bounds import Deadline, check_limit, page_of
from pyesdb.engine.store.reading.browsing.previews import PreviewCollector, search
from pyesdb.engine.store.reading.browsing.schedules import read_schedule
from pyesdb.engine.store.reading.progress import head
from pyesdb.engine.store.reading.subscriptions import describe, subscription_row
from pyesdb.model.calls import browsing as b
from pyesdb.model.checks import check_int
from pyesdb.model.durations import to_datetime
from pyesdb.model.selectors import find_schedule_stream
from pyesdb.model.subscriptions import SubscriptionInfo

WAITING_S = 0.005
"""How long the search for a subscription's next event may take."""
DELIVERIES_MAX = 500
"""An answer has at most this many deliveries, because each reason may be several kilobytes."""
_STATES = ("due", "in_flight", "parked", "waiting", "waiting", "deferred")
"""State names, indexed by state number. OVERDUE shows as "waiting": the stream is blocked."""


def subscription_state(reader: Reader, name: str) -> b.SubscriptionState:
    """Describe a subscription, within the caller's transaction. Raises SubscriptionNotFound."""
    row = subscription_row(reader, name)
    info = describe(reader, name, row)
    reasons = reader.all("last_parked_reason", row.number) if info.parked else []
    since = _find_waiting_since(reader, row.number, info)
    blocked_count = 0
    if info.parked and info.settings.get("on_poison") == "park_stream":
        blocked_count = reader.all("count_all_blocked", row.number, b.BLOCKED_MAX)[0][0]
    unsettled = reader.all("first_unsettled", row.number)
    checkpoint = unsettled[0][0] - 1 if unsettled else info.position
    reason = reasons[0][0] if reasons else ""
    is_schedule = find_schedule_stream(info.select.clauses) is not None
    schedule = read_schedule(reader, row.number, info) if is_schedule else None
    return b.SubscriptionState(info, since, reason, row.number, blocked_count, checkpoint, schedule)


def _find_waiting_since(reader: Reader, number: int, info: SubscriptionInfo) -> datetime | None:
    """Return the creation time of the oldest in-flight, due or unclaimed event.

    A deferred event counts from its due time, which may be in the future, and not from its
    creation. While consumers handle such events, the oldest claim counts instead.
    """
    pending = [position for position in reader.all("first_owed", number)[0] if position is not None]
    first, times = min(pending, default=None), [info.next_deferred]
    if info.in_flight and reader.all("delivery_reason", number, first) == [(deferring.REASON,)]:
        first = None
        times.append(info.oldest_unacked)
    if position := first or _find_next_selected(reader, info):
        times += [to_datetime(row[0]) for row in reader.all("created_from", position)]
    return min(filter(None, times), default=None)


def _find_next_selected(reader: Reader, info: SubscriptionInfo) -> int | None:
    """Return the position of the next selected event, or the position at which time ran out."""
    last, deadline = head(reader), Deadline(WAITING_S)
    if info.position >= last:
        return None
    system = bool(find_schedule_stream(info.select.clauses))
    steps = search(reader, info.select, info.position, last + 1, backwards=False, system=system)
    for position, is_selected in steps:
        if is_selected or (position < last and deadline.has_passed):
            return position
    return None


def subscription_states(reader: Reader, query: b.SubscriptionStates) -> b.SubscriptionPage:
    """Answer `SubscriptionStates`."""
    deadline, limit = Deadline(), check_limit(query.limit)
    states: list[b.SubscriptionState] = []
    size = 0
    with reader.transaction():
        if query.name is not None:
            return b.SubscriptionPage([subscription_state(reader, query.name)], None)
        for name, selector_bytes in reader.all("subscriptions_after", query.after, limit + 1):
            size += selector_bytes
            if states and (len(states) == limit or size > 1 << 20 or deadline.has_passed):
                return b.SubscriptionPage(states, states[-1].info.name)
            states.append(subscription_state(reader, name))
            reasons = [retry.reason for retry in states[-1].info.retries]
            size += sum(len(reason.encode()) for reason in (states[-1].last_reason, *reasons))
    return b.SubscriptionPage(states, None)


def list_deliveries(reader: Reader, query: b.DeliveriesOf) -> list[b.Delivery]:
    """Answer `DeliveriesOf`."""
    check_int(len(query.positions), "The number of positions", most=b.ROWS_MAX)
    positions = sorted({check_int(position, "position") for position in query.positions})
    if not positions:
        return []
    with reader.transaction():
        rows = reader.all("deliveries_at", str(positions), positions[0], positions[-1])
        rows.sort(key=lambda row: (row[2] != PARKED, row[0], row[1]))
        return [_to_delivery(reader, row) for row in rows[:DELIVERIES_MAX]]


def _to_delivery(reader: Reader, row: Row) -> b.Delivery:
    position, name, state, attempts, reason, due, number, stream, settings = row
    blocked = 0
    if state == PARKED and decode_rules(settings).parks_streams:
        blocked = reader.all("count_blocked", number, stream, position, b.BLOCKED_MAX)[0][0]
    parked_at = to_datetime(due) if state == PARKED else None
    return b.Delivery(position, name, _STATES[int(state)], attempts, reason, parked_at, blocked)


def list_deadlines(reader: Reader, query: b.DeadlinesOf) -> b.DeadlineList:
    """Answer `DeadlinesOf`."""
    limit = check_limit(query.limit)
    with reader.transaction():
        rows = reader.all("deferred_in_stream", query.stream, b.DEADLINES_MAX)
        pending = sorted((due if state == DEFERRED else 0, *key) for state, due, *key in rows)
        deadlines = [
            b.PendingDeadline(position, type_, name, to_datetime(due) if due else None)
            for due, position, name in pending[:limit]
            for _, type_, *_ in reader.all("event_to_match", position, 0)
        ]
    return b.DeadlineList(deadlines, min(len(pending), b.DEADLINES_MAX))


# -- parked events


def _group_key(reason: str) -> str:
    return blake2b(reason.encode(), digest_size=8).hexdigest()


def parked_groups(reader: Reader, query: b.ParkedGroups) -> b.ParkedSummary:
    """Answer `ParkedGroups`."""
    deadline, limit = Deadline(), min(check_limit(query.limit), DELIVERIES_MAX)
    groups: dict[str, list[int]] = {}
    is_exact = True
    with reader.transaction():
        number = subscription_row(reader, query.name).number
        with reader.scan("parked_after", number, 0) as rows:
            for position, _, reason, parked_at in rows:
                if groups and deadline.has_passed:
                    is_exact = False
                    break
                count, first, _, newest = groups.get(reason) or (0, position, 0, 0)
                groups[reason] = [count + 1, first, position, max(newest, parked_at)]
    ordered = sorted(groups.items(), key=lambda group: -group[1][0])
    largest = [
        b.ParkedGroup(_group_key(reason), reason, count, first, last, to_datetime(parked_at))
        for reason, (count, first, last, parked_at) in ordered[:limit]
    ]
    return b.ParkedSummary(largest, sum(group[0] for _, group in ordered[limit:]), is_exact)


def _read_parked_page(
    reader: Reader, query: b.ParkedPositions | b.ParkedPreviews
) -> tuple[list[Row], int | None]:
    """Return a page of parked deliveries, filtered by reason, and the position to resume from."""
    key, number = cache(_group_key), subscription_row(reader, query.name).number
    scanned = reader.scan("parked_after", number, check_int(query.after, "after"))
    rows, last = page_of(
        scanned, lambda row: query.group is None or key(row[2]) == query.group, query.limit
    )
    return rows, last[0] if last else None


def parked_positions(reader: Reader, query: b.ParkedPositions) -> b.PositionPage:
    """Answer `ParkedPositions`."""
    with reader.transaction():
        rows, next_after = _read_parked_page(reader, query)
    return b.PositionPage([row[0] for row in rows], next_after)


def parked_previews(reader: Reader, query: b.ParkedPreviews) -> b.ParkedPage:
    """Answer `ParkedPreviews`."""
    deadline, page = Deadline(), PreviewCollector(query.data_bytes)
    previews: list[b.ParkedPreview] = []
    with reader.transaction():
        rows, next_after = _read_parked_page(reader, query)
        for position, attempts, reason, parked_at in rows:
            if previews and (page.is_full or deadline.has_passed):
                return b.ParkedPage(previews, previews[-1].event.position)
            if event := page.add(reader, position, len(reason.encode())):
                previews.append(b.ParkedPreview(event, attempts, reason, to_datetime(parked_at)))
    return b.ParkedPage(previews, next_after)

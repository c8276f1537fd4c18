"""Reads a store's summary and its statistics from its file, in one transaction."""

from __future__ import annotations

from math import inf

import msgspec

from pyesdb.engine.store import leftovers
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading import progress
from pyesdb.engine.store.reading.browsing.deliveries import subscription_state
from pyesdb.engine.store.reading.subscriptions import to_consume
from pyesdb.model.calls.browsing import SubscriptionState
from pyesdb.model.calls.monitoring import StoreSample, SubscriptionSample
from pyesdb.model.calls.store_summaries import StoreSummary, SubscriptionSummary, digest_selector
from pyesdb.model.durations import to_datetime
from pyesdb.model.results import StoreFigures, StoreStatus, SubscriptionFigures
from pyesdb.model.subscriptions import GENERATION, SubscriptionInfo

SUBSCRIPTIONS_MAX, EXAMINED_MAX = 100, 1_000
"""The maximum number of a store's subscriptions that are reported, and that are examined."""
TYPES_MAX = 100
"""A summary has the newest event of at most this many types."""


class StoreFacts(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Everything that a node caches about a store's content."""

    chain: bytes
    """The hash chain of the last entry, which identifies the content."""
    summary: StoreSummary
    sample: StoreSample
    """Lacks the store's id, its status and the size of its files, which the sampler adds."""


def read_facts(reader: Reader, incarnation: int) -> StoreFacts:
    """Read the facts of a store. Only the first read after a removal visits all its streams."""
    with reader.transaction():
        state = progress.state(reader)
        rows = reader.all("subscriptions_after", "", EXAMINED_MAX)
        count = len(rows) if len(rows) < EXAMINED_MAX else reader.all("row_counts")[0][1]
        states = [subscription_state(reader, name) for name, _ in rows]
        subscriptions = None
        if count <= SUBSCRIPTIONS_MAX:
            subscriptions = {s.info.name: _summarize_subscription(reader, s.info) for s in states}
        last = reader.all("created_at", state.position)
        last_ids = dict(reader.all("last_ids", TYPES_MAX))
        needs_rewrite = leftovers.needs_rewrite(reader, state)
    # Alerts need the subscriptions with parked events, and then those that have waited longest.
    states.sort(
        key=lambda s: (not s.info.parked, s.waiting_since.timestamp() if s.waiting_since else inf)
    )
    states = sorted(states[:SUBSCRIPTIONS_MAX], key=lambda s: s.info.name)
    summary = StoreSummary(
        incarnation=incarnation,
        entry=state.seq,
        clock=state.clock,
        position=state.position,
        removed=state.position - state.events,
        last_ids=last_ids,
        last_created=last[0][1] if last else 0,
        subscriptions=subscriptions,
    )
    counts = state.events, state.streams, state.bytes, state.position
    sample = StoreSample(
        incarnation=incarnation,
        figures=StoreFigures(
            "", StoreStatus.RUNNING, *counts, 0, tuple(map(_to_figures, states)), needs_rewrite
        ),
        is_read=True,
        last_event=to_datetime(last[0][1]) if last else None,
        subscription_count=count,
        subscriptions=tuple(
            SubscriptionSample(s.info.position, s.waiting_since, s.last_reason, s.blocked)
            for s in states
        ),
    )
    return StoreFacts(state.chain, summary, sample)


def _summarize_subscription(reader: Reader, info: SubscriptionInfo) -> SubscriptionSummary:
    row = to_consume(reader, info.name)
    row_id = row.number % GENERATION
    times = *reader.all("next_times", row_id, -1)[0], *reader.all("next_deferred", row_id)[0]
    return SubscriptionSummary(
        number=row.number,
        selector_digest=digest_selector(row.select),
        kept=row.kept,
        cursor=row.cursor,
        pending=info.lag + info.in_flight,
        parked=info.parked,
        due=min([moment for moment in times if moment is not None], default=None),
    )


def _to_figures(state: SubscriptionState) -> SubscriptionFigures:
    info = state.info
    counts = info.lag, info.in_flight, info.parked, info.consumers, info.deferred
    return SubscriptionFigures(info.name, *counts, info.next_deferred, state.waiting_since)

"""The events of a store: the chart, the list with its filter, subscriptions and types."""

import asyncio
from bisect import bisect
from contextlib import suppress
from datetime import date, datetime, timedelta
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

from pyesdb.model.calls import browsing as b
from pyesdb.model.calls import monitoring as m
from pyesdb.model.calls import queries as q
from pyesdb.model.durations import to_datetime, to_us
from pyesdb.model.errors import PyesdbError
from pyesdb.model.selectors import Clause, Selector, select
from pyesdb.model.ticks import EXTRA, IN_UTC, REGULAR
from pyesdb.model.wording import plural
from pyesdb.server.console import charts, filter_line, formats, panel, snippets
from pyesdb.server.console.charts import Column
from pyesdb.server.console.filter_hints import find_hints
from pyesdb.server.console.frame import load_store_work, store_view
from pyesdb.server.console.pages.go import SearchResult, search_store
from pyesdb.server.console.routes import View, page
from pyesdb.server.console.visit import PAGE_ROWS, Visit, attempt

SUBSCRIPTIONS_SHOWN, TYPES_SHOWN, OFFERS_SHOWN = 6, 20, 3
_US = 1_000_000
_TICKS = Selector((Clause(types=tuple(sorted([REGULAR, EXTRA, IN_UTC]))),))


class ChartPeriod(NamedTuple):
    """A chart's time range, divided into columns. `labelled` is the interval between labels."""

    columns: int
    step_s: int
    labelled: int


PERIODS = {
    "5m": ChartPeriod(60, 5, 12),
    "15m": ChartPeriod(60, 15, 12),
    "1h": ChartPeriod(60, 60, 10),
    "24h": ChartPeriod(96, 900, 16),
    "30d": ChartPeriod(60, 43_200, 10),
}


class Histogram(NamedTuple):
    """The events of a period. `rate` counts its last minute. `end` is None for the present."""

    period: str
    length_s: int
    columns: list[Column]
    total: int
    rate: int
    end: datetime | None


@page("/stores/{store}")
async def show_events(visit: Visit) -> View:
    """Show the newest events that match the filter."""
    previews, histogram, types, subscriptions, curves, store_work = await asyncio.gather(
        attempt(_read_page(visit)),
        attempt(_load_histogram(visit)),
        attempt(visit.ask(b.EventTypes(limit=b.ROWS_MAX))),
        attempt(visit.ask(b.SubscriptionStates(limit=100))),
        attempt(_load_curves(visit)),
        load_store_work(visit),
    )
    positions = [] if isinstance(previews, PyesdbError) else [e.position for e in previews.events]
    sample_rows, steps = ([], 0) if isinstance(curves, PyesdbError) else curves
    return await store_view(
        visit,
        "events.html",
        found=previews,
        offers=await _suggest_matches(visit, [] if isinstance(types, PyesdbError) else types.types),
        looser="" if isinstance(previews, PyesdbError) else _relax_filter(visit),
        hints=[]
        if isinstance(previews, PyesdbError)
        else await find_hints(visit, _build_query(visit), has_matches=bool(positions)),
        histogram=histogram,
        types=types,
        types_shown=b.ROWS_MAX if visit.text("types") == "all" else TYPES_SHOWN,
        subscriptions=subscriptions,
        subscriptions_shown=SUBSCRIPTIONS_SHOWN,
        sampled={row.name: row for row in sample_rows},
        steps=steps,
        store_work=store_work,
        parked=await panel.find_parked(visit, positions),
        panel=await panel.load_open_event(visit, positions),
        first_steps=snippets.append_snippets(visit),
    )


async def _load_curves(visit: Visit) -> tuple[list[m.SubscriptionListRow], int]:
    """Return the subscriptions with their curves, and how many steps of a curve to show."""
    rows: list[m.SubscriptionListRow] = []
    steps = 0
    for period in ("1h", "15m"):
        query = m.ListSubscriptionRows(store_id=visit.store_id, period=period)
        rows = (await visit.handle.administer(query)).subscriptions
        curves = [row.lag_curve.values for row in rows if row.lag_curve]
        steps = max(map(charts.known_steps, curves), default=0)
        if not 0 < steps <= charts.YOUNG_MINUTES:
            break
    return rows, steps


async def _read_page(visit: Visit) -> b.PreviewPage:
    return await visit.ask(filter_line.build_search(visit.trimmed("q"), _build_query(visit)))


def _build_query(visit: Visit) -> b.Previews:
    """The query without a filter. `before` is the cursor; `top` pins a page with an open event."""
    as_of, top = visit.position_or_time("as_of"), visit.number("top")
    ends = [visit.number("before"), *[last + 1 for last in (as_of, top) if isinstance(last, int)]]
    return b.Previews(
        before=min([end for end in ends if end is not None], default=None),
        until_time=to_us(as_of) if isinstance(as_of, datetime) else None,
        limit=PAGE_ROWS,
        hidden=visit.text("show") == "all",
    )


async def _suggest_matches(visit: Visit, types: list[b.TypeCount]) -> list[SearchResult]:
    """Suggest index matches for the filter's text. A text search may not reach old events."""
    text = visit.trimmed("q")
    if not text or visit.is_poll or text.startswith(("type:", "stream:", "tag:", "data.")):
        return []
    names = [row.type for row in types if row.events and text.casefold() in row.type.casefold()]
    lines = [filter_line.format_term("type", n) for n in sorted(names, key=len)[:OFFERS_SHOWN]]
    with suppress(PyesdbError):  # the text may be invalid as a tag
        tagged = b.Previews(select.tags(text), limit=1, hidden=visit.text("show") == "all")
        if (await visit.ask(tagged)).events:
            lines.append(filter_line.format_term("tag", text))
    return await search_store(visit, visit.store_id, text, OFFERS_SHOWN) + [
        SearchResult(
            "filter", line, "Filter", visit.here(q=line, before=None, event=None, top=None)
        )
        for line in lines
    ]


def _relax_filter(visit: Visit) -> str:
    """Return a filter that ignores letter case and JSON types, or "" if nothing would change."""
    terms = filter_line.parse(visit.trimmed("q"))
    return filter_line.to_text_search(terms) if filter_line.selector_terms(terms) else ""


async def _load_histogram(visit: Visit) -> Histogram:
    as_of = visit.position_or_time("as_of")
    now = formats.now()
    end = as_of if isinstance(as_of, datetime) and to_datetime(0) < as_of < now else None
    name = (
        visit.choice("period", *PERIODS)
        if visit.text("period")
        else await _choose_period(visit, end or now)
    )
    period, last = PERIODS[name], to_us(end or now)
    step = period.step_s * _US
    offset = (formats.to_zone(end or now, visit.zone).utcoffset() or timedelta()).total_seconds()
    local_us = int(offset) * _US
    first = last - (last + local_us) % step - (period.columns - 1) * step
    edges = range(first, last + 1, step)
    times = (*[edge - 1 for edge in edges], last, last - 60 * _US)
    *positions, minute_ago = await visit.ask(b.PositionsAt(times))
    query = q.ReadAll(positions[0], select=_TICKS, limit=b.ROWS_MAX, backwards=True, system=True)
    ticks = sorted(event.position for event in (await visit.ask(query)).events)
    gaps = await _find_gaps(visit, positions[0], positions[-1])
    counts: dict[int, int] = {}
    for position in *positions, minute_ago:
        skipped = sum(length for gap_end, length in gaps.items() if gap_end <= position)
        counts[position] = position - bisect(ticks, position) - skipped
    columns: list[Column] = []
    page_url = visit.here(as_of=None, period=name, before=None, event=None, top=None)
    for edge, (before, after) in zip(edges, pairwise(positions), strict=True):
        start = formats.to_zone(to_datetime(edge), visit.zone)
        day, time = _format_day(start.date()), start.time().isoformat("seconds")
        is_labelled = (edge + local_us) // step % period.labelled == 0
        label = (day if name == "30d" else time[:5]) if is_labelled else ""
        count = counts[after] - counts[before]
        title = f"{day} {time}: {plural(count, 'event')}"
        columns.append(Column(count, title, f"{page_url}&as_of={after}", label))
    total = counts[positions[-1]] - counts[positions[0]]
    rate = counts[positions[-1]] - counts[minute_ago]
    return Histogram(name, period.columns * period.step_s, columns, total, rate, end)


async def _find_gaps(visit: Visit, after: int, until: int) -> dict[int, int]:
    """Return the lengths of the gaps that set-backs have left in a range, by last position."""
    gaps: dict[int, int] = {}
    starts = {shared.position for shared in (await visit.store.info()).continues}
    for start in sorted(starts):
        if after <= start < until:
            query = b.Previews(after=start, before=until + 1, backwards=False, limit=1, system=True)
            events = (await visit.ask(query)).events
            end = events[0].position - 1 if events else until
            gaps.setdefault(end, end - start)
    return gaps


@lru_cache
def _format_day(day: date) -> str:
    return f"{day.day} {day:%b}"


async def _choose_period(visit: Visit, end: datetime) -> str:
    """Choose a period under an hour that covers all events, or else the shortest with events."""
    lengths = [0, *[period.columns * period.step_s * _US for period in PERIODS.values()]]
    times = tuple(to_us(end) - length for length in lengths)
    head, *starts = await visit.ask(b.PositionsAt(times))
    for name, start in zip(PERIODS, starts, strict=True):
        if start == 0 if name.endswith("m") else start < head:
            return name
    return "1h"


@page("/stores/{store}/code")
async def show_snippets(visit: Visit) -> View:
    """Show code snippets that read the listed events."""
    has_words = any(term.kind == "word" for term in filter_line.parse(visit.trimmed("q")))
    return View("code.html", snippets=snippets.read_snippets(visit), has_words=has_words)

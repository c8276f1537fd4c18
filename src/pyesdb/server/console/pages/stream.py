"""The page for one stream: a chart with a lane per event type, and a timeline."""

import asyncio
from datetime import datetime, timedelta, tzinfo
from itertools import groupby
from typing import NamedTuple

from pyesdb.model.calls import administration as a
from pyesdb.model.calls import browsing as b
from pyesdb.model.durations import to_datetime, to_us
from pyesdb.model.errors import PyesdbError
from pyesdb.model.selectors import select
from pyesdb.server.console import charts, filter_line, formats, panel
from pyesdb.server.console.filter_hints import find_hints
from pyesdb.server.console.frame import remember_store
from pyesdb.server.console.routes import View, page
from pyesdb.server.console.visit import PAGE_ROWS, Visit, attempt, parse_whole_number

LANES_MAX, TICKS_MAX = 8, 7
_DAY_S = 86_400
_TICK_STEPS_S = (1, 2, 5, 15, 30, 60, 120, 300, 900, 1800, 3600, 7200, 21_600, 43_200)


class TimelineRow(NamedTuple):
    """A row of the time line. `gap` is the time since the event below this row."""

    event: b.Preview
    when: datetime
    gap: str
    url: str


class LaneChart(NamedTuple):
    """The chart of a page: the label and colour of each lane, the events, and the time axis."""

    labels: list[tuple[str, str]]
    dots: list[charts.Dot]
    ticks: list[tuple[float, str]]


@page("/stores/{store}/stream")
async def show_stream(visit: Visit) -> View:
    """Show the newest events of a stream, or those up to a version."""
    name, clock = visit.required("name"), visit.choice("time", "happened", "recorded")
    info = await visit.store.stream_info(name)
    version = parse_whole_number(visit.trimmed("q").removeprefix("v"))
    if (parse_whole_number(visit.trimmed("q")) or 0) > info.version:
        version = None  # too high for a version, so search the data for the number
    last = visit.number("to") if version is None else version
    line = visit.trimmed("q") if version is None else ""
    store, previews, oldest, newest, pending = await asyncio.gather(
        visit.handle.administer(a.DescribeStore(visit.store_id)),
        attempt(_read_page(visit, name, line, last)),
        attempt(visit.ask(b.Previews(stream=name, limit=1, backwards=False))),
        attempt(visit.ask(b.Previews(stream=name, limit=1))),
        attempt(visit.ask(b.DeadlinesOf(name))),
    )
    remember_store(visit)

    def time_of(event: b.Preview) -> datetime:
        return formats.to_zone(event.time if clock == "happened" else event.created, visit.zone)

    events = [] if isinstance(previews, PyesdbError) else previews.events
    is_newest = not visit.text("before") and (last is None or last >= info.version)
    top = events[0].position if events and is_newest else None
    entries: list[TimelineRow] = []
    for event, older in zip(events[:PAGE_ROWS], [*events[1:], None], strict=False):
        first = "first" if event.version == info.first_version else ""
        gap = first if older is None else _format_gap(time_of(event) - time_of(older))
        is_open = event.position == visit.number("event")
        changes = {"event": None, "top": None} if is_open else {"event": event.position, "top": top}
        entries.append(TimelineRow(event, time_of(event), gap, visit.here(**changes)))
    positions = [entry.event.position for entry in entries]
    next_before = None if isinstance(previews, PyesdbError) else previews.next
    ends = [
        time_of(e) for p in (oldest, newest) if not isinstance(p, PyesdbError) for e in p.events
    ]
    bound: dict[str, object] = {"to": last}
    if positions and not is_newest:  # a read with a filter can end only at a position
        bound = {"before": positions[0] + 1} if line else {"to": events[0].version}
    lanes = _build_lanes(entries, visit.number("event"), visit.zone) if len(entries) > 1 else None
    return View(
        "stream.html",
        store=store,
        info=info,
        is_scavenged=info.state == "deleted" and not await _has_stored_events(visit, name),
        found=previews,
        hints=await find_hints(visit, b.Previews(stream=name), has_matches=bool(events)),
        following=positions[-1] if len(events) > PAGE_ROWS else next_before,
        is_newest=is_newest,
        days=[list(day) for _, day in groupby(entries, lambda entry: entry.when.date())],
        lanes=lanes,
        pending=pending,
        span=_format_span(sorted(ends), visit.zone),
        clock=clock,
        code=visit.url("/stores/{store}/code", name=name, q=line, **bound),
        parked=await panel.find_parked(visit, positions),
        panel=await panel.load_open_event(visit, positions),
    )


async def _has_stored_events(visit: Visit, name: str) -> bool:
    """True if the store's file has an event of the stream, even a hidden one."""
    query = b.Previews(select.stream(name), limit=1, data_bytes=0, system=True)
    return bool((await visit.ask(query)).events)


async def _read_page(visit: Visit, name: str, line: str, last: int | None) -> b.PreviewPage:
    """Read a page plus one event, which is needed to compute the last row's time gap."""
    top = visit.number("top")
    query = b.Previews(
        before=visit.number("before") if top is None else top + 1,
        limit=PAGE_ROWS + 1,
        stream=name,
        last=last,
    )
    return await visit.ask(filter_line.build_search(line, query))


def _format_gap(length: timedelta) -> str:
    sign = "+" if length > timedelta() else "\N{MINUS SIGN}"
    return sign + formats.duration(abs(length), 2) if length else "same time"


def _format_span(ends: list[datetime], zone: tzinfo) -> str:
    """Format the dates of the first and the last event: "3 to 27 Jan 2013"."""
    if not ends:
        return ""
    first, last = (formats.date(end, zone).split() for end in (ends[0], ends[-1]))
    while first and first[-1] == last[len(first) - 1]:
        first.pop()
    return " ".join([*first, "to", *last] if first else last)


def _build_lanes(entries: list[TimelineRow], open_position: int | None, zone: tzinfo) -> LaneChart:
    times = [to_us(entry.when) for entry in entries]
    start, length = min(times), max(times) - min(times)
    types = dict(sorted({(entry.event.type_number, entry.event.type) for entry in entries}))
    lane_of = {number: min(lane, LANES_MAX - 1) for lane, number in enumerate(types)}
    labels = [(name, formats.colour(number)) for number, name in types.items()]
    if len(labels) > LANES_MAX:
        labels[LANES_MAX - 1 :] = [(f"{len(labels) - LANES_MAX + 1} other types", "")]
    dots = [
        charts.Dot(
            (time - start) / length if length else 0.5,
            lane_of[event.type_number],
            formats.colour(event.type_number),
            f"{event.type}, version {event.version:,}, {formats.moment(when, zone)}",
            url,
            event.position == open_position,
        )
        for (event, when, _, url), time in zip(entries, times, strict=True)
    ]
    return LaneChart(labels, dots, _choose_ticks(start, length, zone))


def _choose_ticks(start: int, length: int, zone: tzinfo) -> list[tuple[float, str]]:
    """Return labelled ticks at round times. `start` and `length` are in microseconds."""
    min_step_s = length / 1e6 / TICKS_MAX
    days = int(min_step_s // _DAY_S) + 1
    step_s = next((step for step in _TICK_STEPS_S if step >= min_step_s), days * _DAY_S)
    step, begin = step_s * 1_000_000, formats.to_zone(to_datetime(start), zone)
    offset = (begin.utcoffset() or timedelta()) // timedelta(microseconds=1)
    ticks: list[tuple[float, str]] = []
    for time in range(start + -(start + offset) % step, start + length, step):
        local = formats.to_zone(to_datetime(time), zone)
        if step_s >= 60 * _DAY_S:
            label = f"{local:%b} {local.year}"
        elif step_s >= _DAY_S or (step_s >= 3600 and local.hour == 0):
            label = f"{local.day} {local:%b}"
        else:
            label = f"{local:%H:%M}" if step_s >= 60 else f"{local:%H:%M:%S}"
        ticks.append(((time - start) / length, label))
    return ticks or [(0.5, formats.time(begin, zone))]

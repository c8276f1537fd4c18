"""The lists of subscriptions, the page of one subscription, and the actions that change it."""

import asyncio
import json
import shlex
from contextlib import suppress
from datetime import datetime
from typing import Any, Literal, get_args

from msgspec.structs import replace

from pyesdb.api.aio.store import AsyncStore
from pyesdb.api.tick_moves import TickMoves
from pyesdb.model.calls import browsing as b
from pyesdb.model.calls import monitoring as m
from pyesdb.model.cron import Cron
from pyesdb.model.durations import parse_duration
from pyesdb.model.errors import PyesdbError
from pyesdb.model.formats.encoding import encode, key_to_scalar
from pyesdb.model.selectors import Clause, select
from pyesdb.model.subscriptions import Rules, ScheduleState
from pyesdb.model.wording import plural
from pyesdb.server.console import audit_log, filter_line, formats, panel
from pyesdb.server.console.frame import load_store_work, store_view
from pyesdb.server.console.routes import ActionForm, ActionResult, Field, Form, View, action, page
from pyesdb.server.console.setting_fields import format_duration_input
from pyesdb.server.console.visit import PAGE_ROWS, Visit, attempt

_ASCENDING = ("attention", "store", "name")
"""The columns whose first click sorts in ascending order."""
_CLAUSES_SHOWN, _NAMES_SHOWN = 10, 20
_SAMPLED_MAX = 100
"""The maximum number of subscriptions that are sampled in each store."""


def page_url(visit: Visit) -> str:
    """Return the page URL for the subscription in the parameter `name`."""
    return visit.url("/stores/{store}/subscription", name=visit.text("name"))


async def load_state(visit: Visit) -> b.SubscriptionState:
    """Return the subscription in the parameter `name`."""
    (state,) = (await visit.ask(b.SubscriptionStates(visit.required("name")))).subscriptions
    return state


@page("/subscriptions")
async def list_all_subscriptions(visit: Visit) -> View:
    """Show the subscriptions of all stores, from the last sample."""
    show: Literal["all", "attention"] = visit.choice("show", "all", "attention")
    sort: m.SubscriptionOrder = visit.choice("sort", *get_args(m.SubscriptionOrder))
    is_reversed = visit.choice("order", "usual", "reversed") == "reversed"
    query = m.ListSubscriptionRows(
        search=visit.text("q"),
        show=show,
        sort=sort,
        descending=(sort in _ASCENDING) == is_reversed,
        after=visit.text("after"),
        limit=PAGE_ROWS,
        period=visit.period,
    )
    listing = await attempt(visit.handle.administer(query))
    if not isinstance(listing, PyesdbError) and listing.subscriptions:
        store_ids = tuple({row.store_id for row in listing.subscriptions})
        work = await attempt(visit.handle.administer(m.DescribeWorkers(store_ids, limit=1)))
        rows = [await _correct_next_run(visit, row, work) for row in listing.subscriptions]
        listing = replace(listing, subscriptions=_count_workers(rows, work))
    return View("subscriptions.html", listed=listing, wanted=query, sampled_max=_SAMPLED_MAX)


def _count_workers(
    rows: list[m.SubscriptionListRow], work: m.WorkerOverview | PyesdbError
) -> list[m.SubscriptionListRow]:
    """Add the losses, and the idle workers. A store counts only consumers that hold events."""
    if isinstance(work, PyesdbError):
        return rows
    incomplete = {(store_id, loss.name) for loss in work.losses for store_id in loss.store_ids}
    return [
        replace(
            row,
            consumers=max(row.consumers, work.consumers.get(row.store_id, {}).get(row.name, 0)),
            has_loss=(row.store_id, row.name) in incomplete,
        )
        for row in rows
    ]


def _sort_workers(work: m.WorkerOverview | PyesdbError) -> list[m.WorkerRow]:
    """Put the newest running worker last. Its declarations override all others."""
    workers = [] if isinstance(work, PyesdbError) else work.workers
    return sorted(workers, key=lambda worker: (worker.state == "running", worker.started))


def _find_expressions(work: m.WorkerOverview | PyesdbError) -> dict[str, tuple[str, str]]:
    """Return each schedule's expression and zone."""
    return {name: cron for row in _sort_workers(work) for name, cron in row.schedules.items()}


async def _with_next_run(
    store: AsyncStore, state: b.SubscriptionState, work: m.WorkerOverview | PyesdbError
) -> b.SubscriptionState:
    """Show when a changed schedule runs next. The store keeps the old time until it has come."""
    info = state.info
    if state.schedule is None or not (declared := _find_expressions(work).get(info.name)):
        return state
    with suppress(PyesdbError):  # this server may lack the worker's zone
        moves = TickMoves(info.name, Cron(info.name, *declared))
        schedule = await moves.correct(store, state.schedule)
        if info.next_deferred and info.next_deferred == state.schedule.next_due:
            info = replace(info, next_deferred=schedule.next_due)
        return replace(state, info=info, schedule=schedule)
    return state


async def _correct_next_run(
    visit: Visit, row: m.SubscriptionListRow, work: m.WorkerOverview | PyesdbError
) -> m.SubscriptionListRow:
    """Like `_with_next_run`, but read the store only if any worker's expression has moved it."""
    name = row.name
    stored = ScheduleState(next_due=row.next_deferred)
    crons = {worker.schedules[name] for worker in _sort_workers(work) if name in worker.schedules}
    with suppress(PyesdbError):
        if any(TickMoves(name, Cron(name, *cron)).has_moved(stored) for cron in crons):
            states = await visit.handle.ask(row.store_id, b.SubscriptionStates(name))
            own_work = await load_store_work(visit, row.store_id)
            store = visit.handle.store(row.store_id)
            state = await _with_next_run(store, states.subscriptions[0], own_work)
            return replace(row, next_deferred=state.info.next_deferred)
    return row


async def _to_rows(visit: Visit, states: list[b.SubscriptionState]) -> list[m.SubscriptionListRow]:
    """Combine the current state of subscriptions with their sampled curves."""
    query = m.ListSubscriptionRows(store_id=visit.store_id, limit=_SAMPLED_MAX)
    name = states[0].info.name if len(states) == 1 else None
    listing = await attempt(visit.handle.administer(replace(query, name=name, period=visit.period)))
    samples = {} if isinstance(listing, PyesdbError) else {r.name: r for r in listing.subscriptions}

    def to_row(state: b.SubscriptionState) -> m.SubscriptionListRow:
        info, sample = state.info, samples.get(state.info.name)
        return m.SubscriptionListRow(
            store_id=visit.store_id,
            name=info.name,
            position=info.position,
            lag=info.lag,
            lag_s=formats.age_s(state.waiting_since),
            in_flight=info.in_flight,
            parked=info.parked,
            blocked=state.blocked,
            deferred=info.deferred,
            next_deferred=info.next_deferred,
            consumers=info.consumers,
            last_reason=state.last_reason,
            attention=sample.attention if sample else [],
            lag_curve=sample and sample.lag_curve,
            lag_s_curve=sample and sample.lag_s_curve,
            in_flight_curve=sample and sample.in_flight_curve,
            parked_curve=sample and sample.parked_curve,
        )

    return [to_row(state) for state in states]


@page("/stores/{store}/subscriptions")
async def list_subscriptions(visit: Visit) -> View:
    """Show one page of a store's subscriptions, by name."""
    states = await attempt(visit.ask(b.SubscriptionStates(None, visit.text("after"), PAGE_ROWS)))
    work = await load_store_work(visit)
    rows: list[m.SubscriptionListRow] = []
    if not isinstance(states, PyesdbError):
        shown = [await _with_next_run(visit.store, each, work) for each in states.subscriptions]
        states = replace(states, subscriptions=shown)
        rows = _count_workers(await _to_rows(visit, shown), work)
    return await store_view(
        visit,
        "store-subscriptions.html",
        found=states,
        rows=rows,
        store_work=work,
        expressions=_find_expressions(work),
    )


@page("/stores/{store}/subscription")
async def show_subscription(visit: Visit) -> View:
    """Show a subscription with its parked events: their reasons, and one page of the events."""
    work = await load_store_work(visit)
    state = await _with_next_run(visit.store, await load_state(visit), work)
    name = visit.text("name")
    query = b.ParkedPreviews(name, visit.text("group") or None, visit.number("after") or 0)
    groups = b.ParkedGroups(name)
    rows, summary, parked = await asyncio.gather(
        _to_rows(visit, [state]), attempt(visit.ask(groups)), attempt(visit.ask(query))
    )
    positions = [] if isinstance(parked, PyesdbError) else [p.event.position for p in parked.events]
    clauses = state.info.select.clauses
    return await store_view(
        visit,
        "subscription.html",
        sub=state.info,
        state=state,
        expressions=_find_expressions(work),
        run_now=f"pyesdb work MODULE:NAME --run-now {shlex.quote(name)} --store {visit.store_id}",
        custom=encode(state.info.custom, "custom"),
        row=_count_workers(rows, work)[0],
        store_work=work,
        summary=summary,
        parked=parked,
        panel=await panel.load_open_event(visit, positions),
        clauses=[_to_filter_terms(clause) for clause in clauses[:_CLAUSES_SHOWN]],
        more_clauses=len(clauses[_CLAUSES_SHOWN:]),
    )


def _to_filter_terms(clause: Clause) -> list[list[str]]:
    """Convert a clause to lists of filter terms. An event must match one term in each list."""

    def format_names(kind: str, names: tuple[str, ...]) -> list[str]:
        overflow = [f"{len(names) - _NAMES_SHOWN:,} more"] if names[_NAMES_SHOWN:] else []
        return [filter_line.format_term(kind, name) for name in names[:_NAMES_SHOWN]] + overflow

    def format_value(key: str) -> str:
        return json.dumps(key_to_scalar(key), ensure_ascii=False)

    conditions = [
        format_names("type", clause.types or ()),
        format_names("stream", clause.streams or ()),
        *([f"type:{pattern}"] for pattern in clause.type_patterns),
        *([f"stream:{pattern}"] for pattern in clause.stream_patterns),
        *([filter_line.format_term("tag", tag)] for tag in clause.tags),
        *([f"data.{path}:{format_value(key)}"] for path, key in clause.payload),
    ]
    return [terms for terms in conditions if terms]


# -- actions


def _build_fields(settings: Any, declared: tuple[str, ...] = ()) -> list[Field]:
    orders = {"stream": "In order within each stream", "none": "In any order"}
    policies = {"park_stream": "Park it, and hold its stream", "park_event": "Park only the event"}
    timeout = format_duration_input(settings["ack_timeout"])
    fields = [
        Field("max_retries", "Retries", settings["max_retries"], "After the first attempt."),
        Field("ack_timeout", "Ack timeout", timeout, "Then the event is delivered again."),
        Field("order", "Deliver", settings["order"], choices=orders),
        Field("on_poison", "After the last retry", settings["on_poison"], choices=policies),
        Field("window", "Window", settings["window"], "The most events in flight at once."),
    ]
    return [field._replace(is_half=True, is_fixed=field.name in declared) for field in fields]


def _parse_settings(form: Form) -> Any:
    """Return the settings of a form. Empty inputs are left out."""
    timeout = form.text("ack_timeout").strip()
    values = {
        "max_retries": form.number("max_retries"),
        "window": form.number("window"),
        "ack_timeout": parse_duration(timeout, "The ack timeout") if timeout else None,
        "order": form.text("order") or None,
        "on_poison": form.text("on_poison") or None,
    }
    return {name: value for name, value in values.items() if value is not None}


def _build_start_field(label: str) -> Field:
    hint = "A position or a time. With 0 it delivers all events, and with end only new events."
    return Field("after", label, "0", hint, required=True)


def _parse_start(form: Form) -> int | datetime | Literal["end"]:
    is_end = form.required("after").strip().lower() == "end"
    return "end" if is_end else form.position_or_time("after") or 0


@action("/new-subscription", needs="write")
@action("/stores/{store}/new-subscription", needs="write")
async def create_subscription(visit: Visit) -> ActionForm:
    """Create a subscription. Outside a store, the form asks for the store."""

    async def submit(form: Form) -> ActionResult:
        store_id, name = visit.store_id or form.required("store").strip(), form.trimmed("name")
        selector = filter_line.selector(filter_line.parse(form.text("q")))
        if selector is None:
            selector = select.everything
        store = visit.handle.store(store_id)
        await store.save_subscription(
            name, selector, after=_parse_start(form), **_parse_settings(form)
        )
        address = visit.url("/stores/{store}/subscription", store=store_id, name=name)
        return ActionResult(f"Created the subscription {name}.", address)

    rules = Rules()
    defaults = {
        "max_retries": rules.max_retries,
        "ack_timeout": rules.ack_timeout / 1e6,
        "window": rules.window,
        "order": rules.order,
        "on_poison": "park_stream",
    }
    hint = "For example type:OrderPlaced stream:order-*. An empty filter selects all events."
    fields = [
        *([] if visit.store_id else [Field("store", "Store", required=True)]),
        Field("name", "Name", required=True, placeholder="send-receipts"),
        Field("q", "Filter", visit.text("q"), hint),
        _build_start_field("Start after"),
        *_build_fields(defaults),
    ]
    about = "A subscription delivers each selected event to one of its consumers."
    back = visit.url("/stores/{store}/subscriptions" if visit.store_id else "/subscriptions")
    return ActionForm("New subscription", about, "Create subscription", submit, back, fields)


@action("/stores/{store}/subscription/edit", needs="write")
async def edit_subscription(visit: Visit) -> ActionForm:
    """Change the settings of a subscription."""
    state = await load_state(visit)
    info = state.info

    async def submit(form: Form) -> ActionResult:
        await visit.store.update_subscription(info.name, **_parse_settings(form))
        return ActionResult("Saved the settings.", page_url(visit))

    about = "The settings apply at once. The selector cannot be changed."
    workers = reversed(_sort_workers(await load_store_work(visit)))
    declared = next((row.settings[info.name] for row in workers if info.name in row.settings), ())
    fields = _build_fields(info.settings, declared)
    title = f"Settings of {info.name}"
    subject = state.number, info.settings, declared
    return ActionForm(title, about, "Save", submit, page_url(visit), fields, subject=subject)


@action("/stores/{store}/subscription/reset", needs="write")
async def reset_subscription(visit: Visit) -> ActionForm:
    """Move a subscription to another position."""
    state = await load_state(visit)
    info = state.info

    async def submit(form: Form) -> ActionResult:
        result = await visit.store.reset_subscription(info.name, after=_parse_start(form))
        entry = "SubscriptionReset", audit_log.subscription(state, new_position=result.position)
        return ActionResult(
            f"Reset {info.name} to position {result.position:,}.", page_url(visit), audit=entry
        )

    return ActionForm(
        f"Reset {info.name}?",
        f"It is at position {info.position:,}. An earlier position delivers events again, and a "
        f"later one skips events. The reset drops {plural(info.parked, 'parked event')}, "
        f"{plural(info.deferred, 'deferred event')} and "
        f"{plural(info.in_flight, 'event')} in flight.",
        "Reset subscription",
        submit,
        page_url(visit),
        [_build_start_field("Continue after")._replace(value="")],
        is_dangerous=True,
        name_to_type=info.name,
        subject=state.number,
    )


@action("/stores/{store}/subscription/remove", needs="write")
async def remove_subscription(visit: Visit) -> ActionForm:
    """Remove a subscription."""
    state = await load_state(visit)
    info = state.info

    async def submit(_: Form) -> ActionResult:
        await visit.store.remove_subscription(info.name)
        back = visit.url("/stores/{store}/subscriptions")
        entry = "SubscriptionRemoved", audit_log.subscription(state)
        return ActionResult(f"Removed the subscription {info.name}.", back, audit=entry)

    return ActionForm(
        f"Remove {info.name}?",
        f"Its consumers stop. It loses its position ({info.position:,}), "
        f"{plural(info.parked, 'parked event')} and {plural(info.deferred, 'deferred event')}. "
        "The events stay in the store.",
        "Remove subscription",
        submit,
        page_url(visit),
        is_dangerous=True,
        subject=state.number,
    )

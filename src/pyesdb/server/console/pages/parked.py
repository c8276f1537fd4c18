"""Replays or discards parked events: one event, all with the same reason, or all."""

from collections.abc import AsyncIterator
from typing import NamedTuple

from pyesdb.model.calls import browsing as b
from pyesdb.model.errors import ConflictError, NotFound
from pyesdb.model.subscriptions import SubscriptionInfo
from pyesdb.model.wording import plural
from pyesdb.server.console import audit_log
from pyesdb.server.console.pages.subscriptions import load_state, page_url
from pyesdb.server.console.routes import ActionForm, ActionResult, Field, Form, action
from pyesdb.server.console.visit import Visit

_REASON_CHARACTERS_MAX = 300


class _ParkedSelection(NamedTuple):
    """The parked events that the parameters `position` or `group` select."""

    events: int
    last: int
    """The form sends this position back, so that events that were parked later are not affected."""
    reason: str = ""


async def _select_parked(visit: Visit, info: SubscriptionInfo) -> _ParkedSelection:
    name, position, key = info.name, visit.number("position"), visit.text("group")
    if position is not None:
        for delivery in await visit.ask(b.DeliveriesOf((position,))):
            if (delivery.subscription, delivery.state) == (name, "parked"):
                return _ParkedSelection(1, position, delivery.reason)
    else:
        summary = await visit.ask(b.ParkedGroups(name, b.ROWS_MAX))
        for group in summary.groups:
            if group.key == key:
                return _ParkedSelection(group.count, group.last, group.reason)
        if info.parked and not key:
            is_whole = summary.exact and not summary.others
            last_positions = [group.last for group in summary.groups] if is_whole else []
            return _ParkedSelection(info.parked, max(last_positions, default=info.position))
    raise NotFound(
        "These events are not parked, so nothing was changed. They may have been replayed or "
        "discarded already."
    )


async def _iter_positions(visit: Visit, last: int) -> AsyncIterator[list[int]]:
    """Yield the positions of the chosen events up to `last`, page by page."""
    name, position = visit.text("name"), visit.number("position")
    if position is not None:
        yield [position]
        return
    after = 0
    while after is not None and after < last:
        page = await visit.ask(b.ParkedPositions(name, visit.text("group") or None, after))
        yield [parked for parked in page.positions if parked <= last]
        after = page.next


async def _build_form(visit: Visit, *, is_replay: bool) -> ActionForm:
    state, name, position = await load_state(visit), visit.text("name"), visit.number("position")
    selection = await _select_parked(visit, state.info)
    description = plural(selection.events, "event") if position is None else f"event {position:,}"
    back = visit.local(visit.text("back")) if visit.text("back") else page_url(visit)

    async def submit(form: Form) -> ActionResult:
        unpark = visit.store.replay_parked if is_replay else visit.store.discard_parked
        last = form.number("last") or selection.last
        pages = [page async for page in _iter_positions(visit, last)]
        if not is_replay and sum(map(len, pages)) > (form.number("events") or selection.events):
            raise ConflictError(  # events are not parked in the order of their positions
                "More events were parked after you opened the form, so nothing was discarded. "
                "Check the new count before you confirm it."
            )
        count = sum([await unpark(name, page) for page in pages])
        verb = "Replayed" if is_replay else "Discarded"
        entry = f"ParkedEvents{verb}", audit_log.subscription(state, events=count)
        return ActionResult(f"{verb} {plural(count, 'event')}.", back, audit=entry)

    if is_replay:
        title, button = f"Replay {description} to {name}?", "Replay"
        about = "The subscription delivers each event again, in order, from the first attempt."
    else:
        title, button = f"Discard {description} of {name}?", "Discard"
        about = (
            "The subscription never delivers a discarded event again, and continues with the "
            "events that wait for it. The event stays in the store."
        )
    if selection.reason:
        about += f" The reason for parking: {selection.reason[:_REASON_CHARACTERS_MAX]}"
    fields = [
        Field("last", "", selection.last, kind="hidden"),
        Field("events", "", selection.events, kind="hidden"),
    ]
    return ActionForm(
        title, about, button, submit, back, fields, is_dangerous=not is_replay, subject=state.number
    )


@action("/stores/{store}/subscription/replay", needs="write")
async def replay_parked(visit: Visit) -> ActionForm:
    """Deliver parked events again."""
    return await _build_form(visit, is_replay=True)


@action("/stores/{store}/subscription/discard", needs="write")
async def discard_parked(visit: Visit) -> ActionForm:
    """Discard parked events."""
    return await _build_form(visit, is_replay=False)

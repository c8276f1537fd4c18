"""Replays or discards parked events: one, those with the same reason, or all."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from pyesdb.model import browsing as b
from pyesdb.model.errors import NotFound
from pyesdb.model.wording import counted
from pyesdb.server.console.pages.subscriptions import page_of
from pyesdb.server.console.routes import Done, Field, Form, Question, action
from pyesdb.server.console.visit import Visit

_REASON_CHARACTERS_MAX = 300


class _Chosen(NamedTuple):
    """The parked events that the parameters `position` or `group` select."""

    words: str
    last: int
    """The form sends this position back, so that it spares events that were parked later."""
    reason: str = ""


async def _chosen(visit: Visit) -> _Chosen:
    name, position, key = visit.required("name"), visit.number("position"), visit.text("group")
    info = await visit.store.subscription_info(name)
    if position is not None:
        for each in await visit.ask(b.DeliveriesOf((position,))):
            if (each.subscription, each.state) == (name, "parked"):
                return _Chosen(f"event {position:,}", position, each.reason)
    else:
        summary = await visit.ask(b.ParkedGroups(name, b.ROWS_MAX))
        for group in summary.groups:
            if group.key == key:
                return _Chosen(counted(group.count, "event"), group.last, group.reason)
        if info.parked and not key:
            is_whole = summary.exact and not summary.others
            lasts = [group.last for group in summary.groups] if is_whole else []
            return _Chosen(counted(info.parked, "event"), max(lasts, default=info.position))
    raise NotFound(
        "These events are not parked, so nothing was changed. They may have been replayed or "
        "discarded already."
    )


async def _unpark(
    visit: Visit, last: int, unpark: Callable[[str, list[int]], Awaitable[int]]
) -> int:
    """Replay or discard the chosen events up to a position, page by page. Return their number."""
    name, position = visit.text("name"), visit.number("position")
    if position is not None:
        return await unpark(name, [position])
    count, after = 0, 0
    while after is not None and after < last:
        found = await visit.ask(b.ParkedPositions(name, visit.text("group") or None, after))
        count += await unpark(name, [each for each in found.positions if each <= last])
        after = found.next
    return count


async def _question(visit: Visit, *, is_replay: bool) -> Question:
    chosen, name = await _chosen(visit), visit.text("name")
    back = visit.local(visit.text("back")) if visit.text("back") else page_of(visit)

    async def submit(form: Form) -> Done:
        unpark = visit.store.replay_parked if is_replay else visit.store.discard_parked
        count = await _unpark(visit, form.number("last") or chosen.last, unpark)
        return Done(f"{'Replayed' if is_replay else 'Discarded'} {counted(count, 'event')}.", back)

    if is_replay:
        title, button = f"Replay {chosen.words} to {name}?", "Replay"
        about = "The subscription delivers each event again, in order, from the first attempt."
    else:
        title, button = f"Discard {chosen.words} of {name}?", "Discard"
        about = (
            "The subscription never delivers a discarded event again, and continues with the "
            "events that wait for it. The event stays in the store."
        )
    if chosen.reason:
        about += f" The reason for parking: {chosen.reason[:_REASON_CHARACTERS_MAX]}"
    fields = [Field("last", "", chosen.last, kind="hidden")]
    return Question(title, about, button, submit, back, fields, is_dangerous=not is_replay)


@action("/stores/{store}/subscription/replay", needs="write")
async def replay(visit: Visit) -> Question:
    """Deliver parked events again."""
    return await _question(visit, is_replay=True)


@action("/stores/{store}/subscription/discard", needs="write")
async def discard(visit: Visit) -> Question:
    """Give parked events up."""
    return await _question(visit, is_replay=False)

"""The routes that manage persistent subscriptions and their parked events."""

from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from pyesdb.api import requests
from pyesdb.api.empty_selections import FAR, warn_of_far_start
from pyesdb.model import errors as e
from pyesdb.model import limits
from pyesdb.model import subscriptions as model
from pyesdb.model.calls import browsing as b
from pyesdb.model.calls import queries as q
from pyesdb.model.checks import check_not_unix_time
from pyesdb.model.formats import encoding
from pyesdb.model.subscriptions import REPLACES_MAX, SubscriptionInfo
from pyesdb.model.views import view_of
from pyesdb.server.http import paging
from pyesdb.server.http.events import Answer, Event, Time, metadata_json, to_api_event
from pyesdb.server.http.fields import (
    JsonObject,
    JsonObjectOrNull,
    Label,
    Number,
    Parameters,
    Position,
    Reading,
    Strict,
    Warnings,
    absent,
    doc,
    rule,
    sent_fields,
)
from pyesdb.server.http.request import Request
from pyesdb.server.http.routing import STORE, Failure, Routes
from pyesdb.server.http.selectors import Alternative, Select, selector_to_json, to_selector

routes = Routes("Subscriptions")
PATH = f"{STORE}/subscription"
_MISSING: list[Failure] = [e.SubscriptionNotFound]
_Name = Annotated[Label, doc("The name of the subscription.")]
_TIME_TEXT = {"type": "string", "pattern": "^[0-9]{4}-[0-9]{2}-[0-9]{2}[Tt ][0-9].*$"}
_After = Annotated[
    Number | Annotated[str, rule(anyOf=[{"enum": ["end"]}, _TIME_TEXT])],
    doc("Deliver the events after this position or past time. `end`: only new events."),
]
_Retries = Annotated[
    int,
    Meta(ge=0, le=limits.SUBSCRIPTION_RETRIES_MAX),
    doc("Deliveries after the first one, before an event is parked. By default 10."),
]
_AckTimeout = Annotated[
    float,
    Meta(ge=limits.ACK_TIMEOUT_MIN_US / 1e6, le=limits.ACK_TIMEOUT_MAX_US / 1e6),
    doc("The seconds that a lease lasts. By default 30."),
]
_Window = Annotated[
    int,
    Meta(ge=1, le=limits.SUBSCRIPTION_WINDOW_MAX),
    doc("Events in flight, over all consumers. By default 512."),
]
_Order = Annotated[
    Literal["stream", "none"], doc("`stream` (the default): a stream's events wait for each other.")
]
_OnPoison = Annotated[
    Literal["park_stream", "park_event"],
    doc("`park_stream` (the default of the order `stream`): a parked event blocks its stream."),
]


class OfSubscription(Parameters, kw_only=True):
    """The query of a change to one subscription."""

    name: _Name


class SubscriptionQuery(Reading, kw_only=True):
    """The query of a read of one subscription."""

    name: _Name


class SubscriptionSettings(msgspec.Struct):
    """The effective settings of a subscription."""

    max_retries: _Retries
    ack_timeout: _AckTimeout
    window: _Window
    order: _Order
    on_poison: _OnPoison


@view_of(model.Retry)
class Retry(Answer):
    """An event that has failed, and that its subscription delivers again."""

    attempt = doc("The number of the running or next attempt.")
    reason = doc("Why the last attempt failed, with tokens and passwords masked.")
    in_flight = doc("Whether a consumer holds the event now.")
    due = doc("When the delay ends. Null in flight, or without a delay.")


@view_of(SubscriptionInfo)
class Subscription(Answer):
    """A persistent subscription."""

    select: list[Alternative]
    settings: SubscriptionSettings
    position = doc("The selected events up to here were delivered or are queued.")
    lag = doc("The positions after `position`, plus the queued events.")
    in_flight = doc("The events that are claimed and not settled.")
    next_deferred = doc("When the first deferred event is due.")
    consumers = doc("How many consumers and leases hold events.")
    oldest_unacked = doc("When the oldest event in flight was claimed.")
    custom: JsonObject
    retrying = doc("The events that are being retried, up to 1,000.")
    retries: Annotated[list[Retry], doc("The first 20 of the counted events, by position.")]
    warnings: Warnings = UNSET


def _to_api_subscription(info: SubscriptionInfo) -> Subscription:
    return Subscription.of(
        info,
        select=selector_to_json(info.select),
        settings=msgspec.convert(info.settings, SubscriptionSettings),
        custom=metadata_json(encoding.encode(info.custom, "custom")),
        retries=[*map(Retry.of, info.retries)],
    )


class SubscriptionList(msgspec.Struct):
    """A page of subscriptions, by name."""

    subscriptions: list[Subscription]
    next: paging.Next


@routes.add("GET", f"{STORE}/subscriptions", right="read")
async def list_subscriptions(request: Request, query: paging.StoreListing) -> SubscriptionList:
    """List the persistent subscriptions of a store."""
    pages = paging.CursorCodec("subscriptions", request.store_id)
    after = pages.after(query.page, str) or ""
    page = await request.ask(b.SubscriptionStates(None, after, query.limit))
    items = [_to_api_subscription(state.info) for state in page.subscriptions]
    return SubscriptionList(items, pages.next(page.next))


@routes.add("GET", PATH, right="read", errors=_MISSING)
async def get_subscription(request: Request, query: SubscriptionQuery) -> Subscription:
    """Return the settings and the progress of a subscription."""
    return _to_api_subscription(await request.store.subscription_info(query.name))


class SubscriptionChanges(Strict, kw_only=True):
    """Settings of a subscription. An omitted setting stays unchanged."""

    max_retries: _Retries | UnsetType = UNSET
    ack_timeout: _AckTimeout | UnsetType = UNSET
    window: _Window | UnsetType = UNSET
    order: _Order | UnsetType = UNSET
    on_poison: _OnPoison | UnsetType = UNSET
    custom: JsonObjectOrNull = absent()

    def to_arguments(self) -> dict[str, Any]:
        """Return the fields that were sent. Null clears the custom metadata."""
        fields = sent_fields(self)
        if custom := fields.pop("custom"):
            fields["custom"] = None if bytes(custom) == b"null" else custom
        return fields


class NewSubscription(SubscriptionChanges, kw_only=True):
    """A new subscription. By default, it delivers all events from the beginning."""

    select: Select = ()
    after: _After = 0
    exclusive: Annotated[bool, doc("Fail even if an identical subscription exists.")] = False
    replaces: Annotated[
        tuple[Label, ...],
        rule(maxItems=REPLACES_MAX),
        doc("Previous names. Such a subscription is continued, with its unacknowledged events."),
    ] = ()


async def _describe_started(request: Request, name: str) -> Subscription:
    info = await request.store.subscription_info(name)
    if info.position > FAR:
        warn_of_far_start(request.store_id, info.position, await request.ask(q.Head()), name)
    return _to_api_subscription(info)


async def _resolve_start(request: Request, after: object) -> object:
    """Convert a time to its position. The request's reads are linearizable."""
    if type(after) is int and after > FAR:
        check_not_unix_time(after, await request.ask(q.Head()))
    if not isinstance(after, str) or after == "end":
        return after
    try:
        moment = msgspec.convert(after, Time)
    except msgspec.ValidationError:
        raise e.RequestError(
            f"`after` must be a position, `end`, or a time like 2030-01-31T12:00:00Z, "
            f"not {after!r:.60}."
        ) from None
    return (await request.ask(requests.position_at(moment)))[0]


@routes.add(
    "PUT",
    PATH,
    right="read and write",
    statuses=[201, 200],
    errors=[e.InvalidSelector, e.InvalidConfig, e.InvalidEvent, e.SubscriptionAlreadyExists],
)
async def create_subscription(
    request: Request, query: OfSubscription, body: NewSubscription | None
) -> Subscription:
    """Create a persistent subscription.

    The status is 200 if it already exists with this selector and these settings. It then keeps its
    position.
    """
    fields = (body or NewSubscription()).to_arguments()
    selector = to_selector(fields.pop("select"))
    try:
        await request.store.subscription_info(query.name)
        request.status = 200
    except e.SubscriptionNotFound:
        request.status = 201
    after, exclusive, custom = (fields.pop(name, None) for name in ("after", "exclusive", "custom"))
    replaces = fields.pop("replaces", None)
    command = requests.save_subscription(
        query.name,
        selector,
        await _resolve_start(request, after),
        exist_ok=False,
        settings=fields,
        exclusive=exclusive,
        custom=custom,
        replaces=replaces,
    )
    await request.submit(command)
    return await _describe_started(request, query.name)


@routes.add(
    "PATCH", PATH, right="read and write", errors=[*_MISSING, e.InvalidConfig, e.InvalidEvent]
)
async def update_subscription(
    request: Request, query: OfSubscription, body: SubscriptionChanges
) -> Subscription:
    """Change the settings of a subscription. They also apply to the events in flight."""
    settings = body.to_arguments()
    custom = settings.pop("custom", requests.UNCHANGED)
    await request.submit(requests.update_subscription(query.name, settings, custom))
    return _to_api_subscription(await request.store.subscription_info(query.name))


@routes.add("DELETE", PATH, right="read and write", errors=_MISSING)
async def delete_subscription(request: Request, query: OfSubscription) -> None:
    """Remove a subscription. Its events stay in the store."""
    await request.submit(requests.remove_subscription(query.name))


class Reset(Strict):
    """Where a subscription starts again."""

    after: _After


@routes.add("POST", f"{PATH}/reset", right="read and write", errors=[*_MISSING, e.CommandMismatch])
async def reset_subscription(request: Request, query: OfSubscription, body: Reset) -> Subscription:
    """Restart a subscription after a position or a time.

    Its parked and deferred events are dropped, and all leases end.
    """
    after = await _resolve_start(request, body.after)
    await request.submit(requests.reset_subscription(query.name, after))
    return await _describe_started(request, query.name)


class ParkedQuery(paging.StoreListing, kw_only=True):
    """The query for parked events."""

    name: _Name


class ParkedEvent(Event, kw_only=True):
    """An event that a subscription has parked."""

    attempts: int
    reason: str
    parked: Time


class ParkedList(msgspec.Struct):
    """A page of parked events, by position."""

    events: list[ParkedEvent]
    next: paging.Next


@routes.add("GET", f"{PATH}/parked", right="read", errors=_MISSING)
async def list_parked(request: Request, query: ParkedQuery) -> ParkedList:
    """List the parked events of a subscription, with their reasons."""
    pages = paging.CursorCodec("parked", request.store_id, query.name)
    name_and_after = requests.check_parked(query.name, pages.after(query.page, int) or 0, None)[:2]
    rows = await request.ask(q.ParkedEvents(*name_and_after, query.limit))
    events: list[ParkedEvent] = []
    remaining_bytes = paging.PAGE_BYTES_MAX
    async for row in request.in_steps(rows):
        fields = msgspec.structs.astuple(to_api_event(row.event))
        event = ParkedEvent(*fields, attempts=row.attempts, reason=row.reason, parked=row.parked)
        remaining_bytes -= len(msgspec.json.encode(event)) + 1
        if remaining_bytes < 0 and events:
            break
        events.append(event)
    # The server also truncates by size, so a short answer is not always the last one.
    last = events[-1].position if events else None
    if last is not None:
        later = await request.ask(b.ParkedPositions(query.name, None, last, 1))
        last = last if later.positions or later.next is not None else None
    return ParkedList(events, pages.next(last))


class ParkedChoice(Strict):
    """Parked events: either `positions`, or `all`."""

    positions: Annotated[tuple[Position, ...], Meta(max_length=10_000)] | None = None
    all: bool = False


class Unparked(msgspec.Struct):
    """The result of a replay or a discard."""

    count: Annotated[int, doc("How many of the events were parked.")]


async def _unpark(request: Request, name: str, choice: ParkedChoice, *, replay: bool) -> Unparked:
    if choice.all == (choice.positions is not None):
        raise e.RequestError('Send either `positions` or `"all": true`. Nothing was changed.')
    unparking = requests.UnparkSteps(name, choice.positions, replay=replay)
    for step, command in enumerate(iter(unparking.next, None)):
        unparking.done(await request.submit(command, step))
    return Unparked(unparking.count)


@routes.add("POST", f"{PATH}/replay", right="read and write", errors=_MISSING)
async def replay_parked(request: Request, query: OfSubscription, body: ParkedChoice) -> Unparked:
    """Deliver parked events again, from the first attempt."""
    return await _unpark(request, query.name, body, replay=True)


@routes.add("POST", f"{PATH}/discard", right="read and write", errors=_MISSING)
async def discard_parked(request: Request, query: OfSubscription, body: ParkedChoice) -> Unparked:
    """Discard parked events, so that their streams continue. They stay in the store."""
    return await _unpark(request, query.name, body, replay=False)

"""The routes that claim and settle the events of a persistent subscription.

Consumers are stateless. A lease has every field of a `Settle` command, so any node accepts it.
"""

from collections import Counter
from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from pyesdb.api import requests
from pyesdb.api.aio import batch
from pyesdb.api.consuming.in_flight import REASONS_MAX
from pyesdb.model import commands as c
from pyesdb.model import errors as e
from pyesdb.model import limits
from pyesdb.model.calls import queries as q
from pyesdb.model.calls.outcomes import Done
from pyesdb.model.durations import delay_us, to_us
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.server.http import paging
from pyesdb.server.http.events import Event, Time, to_api_event
from pyesdb.server.http.fields import Position, Strict, doc
from pyesdb.server.http.request import Request
from pyesdb.server.http.routes.subscriptions import PATH, OfSubscription
from pyesdb.server.http.routing import Failure, Routes

routes = Routes("Subscriptions")
WAIT_MAX_S = 55
"""The longest long poll. It stays below the usual proxy timeout of 60 seconds."""
_BATCH = Meta(max_length=limits.CLAIM_EVENTS_MAX)
_ERRORS: list[Failure] = [e.SubscriptionNotFound, e.SubscriptionRemoved, e.HistoryChanged]


class _Lease(msgspec.Struct, array_like=True):
    """The content of a lease.

    A lease has a checksum but no signature. Signing would need a shared key, and a forged lease
    allows nothing beyond `reset` and `discard`.
    """

    incarnation: int
    subscription: int
    epoch: int
    consumer: bytes
    positions: list[int]


def _to_scope(request: Request, name: str) -> object:
    return "lease", request.store_id, name


class Nack(Strict, kw_only=True):
    """An event that was not handled."""

    position: Position
    action: Annotated[
        Literal["retry", "park", "skip", "defer", "return"],
        doc(
            "`retry` (the default) parks the event after `max_retries`. `skip` drops it. "
            "`defer` delivers it again at `until`, and does not block its stream. `return` is for "
            "an event that was not tried. The last two do not count as attempts."
        ),
    ] = "retry"
    reason: Annotated[str, doc("Shown with the next delivery, or with the parked event.")] = ""
    delay: Annotated[
        Annotated[float, Meta(ge=0, le=365 * 86_400)] | None, doc("For `retry`: seconds to wait.")
    ] = None
    until: Annotated[Time | None, doc("Required for `defer`.")] = None

    def to_command_nack(self, characters: int) -> c.Nack:
        """Convert this nack for a command, and truncate its reason. Raises RequestError."""
        if self.delay is not None and self.action != "retry":
            raise e.RequestError(f"Only a retry can have a `delay`, not {self.action!r}.")
        if (self.until is None) == (self.action == "defer"):
            raise e.RequestError("The action 'defer' needs `until`, and no other action takes it.")
        due = delay_us(self.delay) if self.until is None else max(0, to_us(self.until, "until"))
        return c.Nack(self.position, self.action, self.reason[:characters], due)


class Settlement(Strict):
    """Acks and nacks for claimed events. Events that are omitted stay in flight."""

    lease: Annotated[str, Meta(min_length=1, max_length=16_384), doc("The `lease` of the claim.")]
    ack: Annotated[tuple[Position, ...], _BATCH, doc("The events that were handled.")] = ()
    nack: Annotated[tuple[Nack, ...], _BATCH] = ()

    def to_nacks(self) -> tuple[c.Nack, ...]:
        """Convert the nacks, and truncate their reasons to fit into one command."""
        characters = min(limits.REASON_CHARACTERS_MAX, REASONS_MAX // max(1, len(self.nack)))
        return tuple(nack.to_command_nack(characters) for nack in self.nack)

    def check_positions(self, lease: _Lease) -> None:
        """Refuse events of other claims, because their late acks could drop a parked event."""
        counts = Counter([*self.ack, *(nack.position for nack in self.nack)])
        if unclaimed := counts.keys() - set(lease.positions):
            raise e.RequestError(
                f"Event {min(unclaimed)} was not claimed with this lease, so nothing was settled. "
                "Send each event with the `lease` of its claim."
            )
        if repeated := [position for position, count in counts.items() if count > 1]:
            raise e.RequestError(
                f"Event {repeated[0]} occurs twice in `ack` and `nack`, so nothing was settled."
            )


async def _settle(request: Request, name: str, settlement: Settlement) -> int:
    nacks = settlement.to_nacks()
    lease = paging.try_decode_cursor(_to_scope(request, name), settlement.lease, _Lease)
    if lease is None:
        raise e.RequestError(
            "This is not a lease of this subscription, so nothing was settled. Send the `lease` "
            "of the claim unchanged."
        )
    settlement.check_positions(lease)
    store = await request.handle.backend(request.store_id)  # the same backend for all steps
    row = await store.ask(q.SubscriptionToConsume(name), request.timeout)
    if lease.incarnation != store.incarnation:
        raise e.HistoryChanged(
            "The lease belongs to an earlier store with this id, so nothing was settled. Claim "
            "again without it."
        )
    if lease.subscription != row.number:
        raise e.SubscriptionRemoved(
            "The lease belongs to an earlier subscription with this name, so nothing was settled. "
            "Claim again without it."
        )
    holder = row.number, lease.epoch, lease.consumer
    command = c.with_digest(c.Settle, request.command_id().bytes, *holder, settlement.ack, nacks)
    outcome = await store.submit(command, request.timeout)
    return outcome.value if isinstance(outcome, Done) else 0


class ClaimRequest(Strict, kw_only=True):
    """What a consumer asks for."""

    limit: Annotated[
        int,
        Meta(ge=1, le=limits.CLAIM_EVENTS_MAX),
        doc("The maximum number of events, by default 10. Handle them within `ack_timeout`."),
    ] = 10
    wait: Annotated[
        float,
        Meta(ge=0, le=WAIT_MAX_S),
        doc("How many seconds to wait for the first event, by default 0."),
    ] = 0
    hidden: Annotated[
        bool | None,
        doc(
            "Whether deleted, truncated and expired events are delivered, or count as handled. By "
            "default, only those stored after the subscription's creation are."
        ),
    ] = None
    settle: Annotated[Settlement | None, doc("Settle an earlier claim first.")] = None


class ClaimedEvent(Event, kw_only=True):
    """An event that a consumer holds."""

    attempt: Annotated[int, doc("1 at the first delivery. An expired lease counts as an attempt.")]
    last_reason: Annotated[str, doc('Why the previous attempt failed, "deferred", or empty.')]


class Claimed(msgspec.Struct):
    """The result of a claim."""

    events: list[ClaimedEvent]
    lease: Annotated[str | None, doc("Settle the events with it. Null if there are none.")]
    expires: Annotated[Time | None, doc("When unsettled events are delivered again.")]
    settled: Annotated[
        int | UnsetType, doc("The result of `settle`, as in `/subscription/settle`.")
    ] = UNSET


@routes.add("POST", f"{PATH}/claim", right="read and write", errors=_ERRORS)
async def claim_events(
    request: Request, query: OfSubscription, body: ClaimRequest | None
) -> Claimed:
    """Claim the next events of a subscription, and wait for them if necessary.

    With the order `stream`, no other claim gets events of the same streams until these are settled.
    A claim of large events has fewer than `limit`. If its answer is lost, repeat it with the same
    `Idempotency-Key` on the same node; otherwise the events are delivered again after
    `ack_timeout`.
    """
    request.handle.require(request.store_id, "read", "write")  # an empty claim sends no command
    name, options = requests.check_subscription(query.name), body or ClaimRequest()
    return await request.run_once(
        ("claim", name, options), lambda: _claim(request, name, options), _get_lease_left_s
    )


def _get_lease_left_s(claimed: Claimed) -> float:
    """Return how long a claim is valid. Afterwards, its events may belong to another consumer."""
    return 0 if claimed.expires is None else claimed.expires.timestamp() - now_us() / 1e6


async def _claim(request: Request, name: str, options: ClaimRequest) -> Claimed:
    settled = UNSET if options.settle is None else await _settle(request, name, options.settle)
    store = await request.handle.backend(request.store_id)
    wait_s = min(options.wait, request.timeout / 2) if request.timeout else options.wait
    async with request.handle.health.cancel_on_outage():
        claim = await batch.claim_batch(store, name, options.limit, wait_s, hidden=options.hidden)
    if claim is None:
        return Claimed([], None, None, settled)
    events: list[ClaimedEvent] = []
    async for event in request.in_steps(claim.events):
        fields = msgspec.structs.astuple(to_api_event(event))
        events.append(ClaimedEvent(*fields, attempt=event.attempt, last_reason=event.last_reason))
    holder = claim.number, claim.lease.epoch, claim.lease.consumer
    lease = _Lease(store.incarnation, *holder, [event.position for event in events])
    encoded_lease = paging.encode_cursor(_to_scope(request, name), lease)
    return Claimed(events, encoded_lease, claim.expires, settled)


class Settled(msgspec.Struct):
    """The result of a settlement."""

    settled: Annotated[int, doc("How many of the events were still in flight under the lease.")]


@routes.add("POST", f"{PATH}/settle", right="read and write", errors=_ERRORS)
async def settle_events(request: Request, query: OfSubscription, body: Settlement) -> Settled:
    """Ack or nack claimed events.

    A repetition changes nothing. After the event was delivered again, a nack is ignored, and an ack
    only prevents further deliveries. After a reset, both are ignored. With the order `stream`,
    retrying or parking an event also releases the unsettled later events of its stream, so do not
    handle them.
    """
    request.handle.require(request.store_id, "read", "write")
    return Settled(await _settle(request, requests.check_subscription(query.name), body))

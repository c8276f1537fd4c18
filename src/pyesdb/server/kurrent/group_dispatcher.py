"""Spreads the events of one consumer over the connections to a group.

The log decides which consumer has an event, so dispatchers of several nodes or tokens share a group
without knowing each other. The methods that change members or events never wait.

Invariants:
- Each event that the consumer has delivered is settled, or belongs to exactly one member.
- An event that was not sent to a client uses none of its retries.
"""

from __future__ import annotations

import asyncio
import time
from contextvars import Context
from typing import TYPE_CHECKING, Literal
from weakref import ref

from pyesdb.model import limits
from pyesdb.model.errors import (
    InvalidEvent,
    PyesdbError,
    RateLimited,
    SubscriptionRemoved,
    Unavailable,
    WindowFull,
)
from pyesdb.model.queries import from_any_copy
from pyesdb.server.calls.shares import SMALL_BYTES, STEP_S
from pyesdb.server.kurrent.group import ALL, dropped, load, missing
from pyesdb.server.kurrent.status import Failure, failure_of
from pyesdb.server.web.exchange import EXCHANGE, SCOPE_KEY, BaseExchange

if TYPE_CHECKING:
    from collections.abc import Iterable

    from pyesdb.model.subscriptions import DeliveredEvent
    from pyesdb.server.kurrent.group import Group
    from pyesdb.server.kurrent.group_member import Member
    from pyesdb.server.kurrent.request import Request
    from pyesdb.server.web.handles import Handles
    from pyesdb.server.web.traffic import Traffic

Action = Literal["ack", "retry", "park", "skip"]
CHECK_S = 1.0
"""How often timeouts are checked. Clients send acks in batches, and rely on this delay."""
RELOAD_S = 5.0
"""How often the group is read again, because another node may have updated it."""
QUEUED_S = 2.0
"""How long an event may wait for its member. It is then returned, before its lease runs short."""
QUEUED_BYTES_MAX = 4 << 20
"""No more events are claimed while this much waits to be sent."""
_AHEAD_MAX = 1000
"""How many events are claimed beyond the buffers, for a filter that rejects most events."""


class Dispatcher(BaseExchange):
    """The consumer of one token on one group. It lasts as long as it has members.

    It outlives the call that has started it, so it holds the token's handle like a request.
    """

    def __init__(
        self, handles: Handles, first: Request, group: Group, closing: Iterable[asyncio.Task[None]]
    ) -> None:
        """`closing` are the tasks of earlier dispatchers, whose events must be delivered first."""
        super().__init__()
        self.group, self.members = group, list["Member"]()
        self.has_ended = False
        self.sent_before = 0
        """The number of events that were sent to members that have left."""
        self.traffic = first.call.traffic
        self.handle = handles.use({SCOPE_KEY: self}, first.handle.identity)
        self._store = self.handle.db.store(first.store_id)
        self._consumer = self._store.consume(group.name, window=1, hidden=group.source == ALL)
        self._owners: dict[int, Member] = {}
        """The member of each unsettled event, by position."""
        self._changed = asyncio.Event()
        self._turn = self._answer_bytes = self._accepted = self._rejected = 0
        self.task = asyncio.create_task(self._run(list(closing)), context=Context())

    def admit(self, traffic: Traffic) -> None:
        """See `BaseExchange`."""
        self.traffic = traffic

    def hold_answer(self, size: int, *, is_poll: bool) -> None:
        """Count the answer of a query instead of the previous answer. Raises RateLimited."""
        self.release(self._answer_bytes)
        self._answer_bytes = 0
        if size > SMALL_BYTES and not self._is_over:
            self.hold(size)
            self._answer_bytes = size

    # -- members

    def join(self, member: Member) -> None:
        """Add a member."""
        self.members.append(member)
        self._resize()

    def leave(self, member: Member) -> None:
        """Remove a member. The events that were sent to it count as retried."""
        self.members.remove(member)
        self.sent_before += member.sent_total
        self._return_queued(member)
        for position in list(member.sent):
            self.settle(member, position, "retry", "the connection was closed")
        if self.members:
            self._resize()
        else:
            self.end(dropped(self.group))

    def end(self, why: Failure) -> None:
        """End the calls of all members. Their events are released, and use no retry."""
        self.has_ended = True
        for member in self.members:
            member.request.call.fail(why)
        self._consumer.stop()
        self.wake()

    def wake(self) -> None:
        """Check again whether more events may be claimed."""
        self._changed.set()

    def _resize(self) -> None:
        """Claim only what the members can take, because new events would overtake retries."""
        size = sum(member.buffer_size for member in self.members)
        ahead = min(_AHEAD_MAX, size * (self._rejected // (self._accepted + 1)))
        self._consumer.set_window(max(1, min(size + ahead, limits.SUBSCRIPTION_WINDOW_MAX)))
        self.wake()

    # -- settling

    def settle(self, member: Member, position: int, action: Action, reason: str = "") -> None:
        """Acknowledge or reject an event that was sent to a member."""
        event = self._take_from(member, position)
        if event is not None and action == "ack":
            self._consumer.ack(event)
        elif event is not None and action != "ack":
            self._consumer.nack(event, action, reason=reason)

    def _return_queued(self, member: Member) -> None:
        for position in list(member.queued):
            if event := self._take_from(member, position):
                self._give_back(event)

    def _give_back(self, event: DeliveredEvent) -> None:
        self._consumer._started().give_back(event, "", 0)  # pyright: ignore[reportPrivateUsage]

    def _take_from(self, member: Member, position: int) -> DeliveredEvent | None:
        """Take an event from its member. Return None if it can no longer be settled."""
        del self._owners[position]
        event = member.remove(position)
        self.wake()
        return event if self.handle.is_open and not self.has_ended else None

    # -- delivering

    async def _run(self, closing: list[asyncio.Task[None]]) -> None:
        EXCHANGE.set(ref(self))
        checking = asyncio.create_task(self._check())
        try:
            async with self._limit:
                if closing:
                    await asyncio.wait(closing)
                async with self._consumer:
                    await self._deliver()
        except Exception as error:  # noqa: BLE001  (the members' status has it)
            self._fail(error)
        finally:
            checking.cancel()
            self._end()

    def _fail(self, error: Exception) -> None:
        if isinstance(error, SubscriptionRemoved):
            self.end(missing(self.group.source, self.group.group))
        else:
            self.end(failure_of(self.handle.ended.result() if self.handle.ended.done() else error))

    async def _deliver(self) -> None:
        spent_s = 0.0
        try:
            while not self.has_ended:
                self._changed.clear()
                event = await self._next_event()
                if event is None:
                    await self._changed.wait()
                elif not self.has_ended:
                    began = time.perf_counter()
                    self._dispatch(event)
                    spent_s += time.perf_counter() - began
                    if spent_s > STEP_S:
                        await self.handle.give_way(spent_s)
                        spent_s = 0.0
        except Exception as error:
            self._fail(error)  # at once, because members cannot settle while the consumer closes
            raise

    async def _next_event(self) -> DeliveredEvent | None:
        """Wait for an event. Return None at once if the members cannot take one."""
        members = self.members
        if sum(member.queued_bytes for member in members) >= QUEUED_BYTES_MAX:
            return None
        if sum(member.room for member in members) <= 0:
            return None
        try:
            return await self._consumer.get()
        except WindowFull:
            return None

    def _dispatch(self, event: DeliveredEvent) -> None:
        if before := self._owners.pop(event.position, None):  # the engine has taken it back
            before.remove(event.position)
        if not self._is_selected(event):
            self._consumer.ack(event)
            return
        key = self._key_of(event)
        member = self._pinned(key) if key else self._next_member()
        try:
            member.add(event, key)
        except RateLimited as error:
            self.end(failure_of(error))
        else:
            self._owners[event.position] = member

    def _is_selected(self, event: DeliveredEvent) -> bool:
        group = self.group
        if not group.has_positions:  # a position up to `after` is delivered only after a reset
            return event.version >= group.first_version or event.position <= group.after
        if not group.selection.needs_test:
            return True
        is_selected = group.selection.matches(event)
        self._accepted += is_selected
        self._rejected += not is_selected
        if not (self._accepted + self._rejected) % 32:
            self._resize()
        if self._accepted + self._rejected >= 4 * _AHEAD_MAX:  # recent events count more
            self._accepted, self._rejected = self._accepted // 2, self._rejected // 2
        return is_selected

    def _key_of(self, event: DeliveredEvent) -> str:
        """Return what events of one member have in common, or "" if the strategy pins nothing."""
        match self.group.settings.strategy:
            case "Pinned":
                return event.stream
            case "PinnedByCorrelation":
                try:
                    return str(event.metadata.get("$correlationId") or event.stream)[:200]
                except InvalidEvent:
                    return event.stream
            case _:
                return ""

    def _pinned(self, key: str) -> Member:
        """Choose by a hash that moves few keys when members change, and none with open events."""
        return max(self.members, key=lambda member: (key in member.keys, hash((key, id(member)))))

    def _next_member(self) -> Member:
        """Return the first member with room. Round robin begins after the last one chosen."""
        count = len(self.members)
        first = self._turn if self.group.settings.strategy == "RoundRobin" else 0
        indexes = [(first + step) % count for step in range(count)]
        index = next((index for index in indexes if self.members[index].room > 0), indexes[0])
        self._turn = index + 1
        return self.members[index]

    # -- timeouts and updates

    async def _check(self) -> None:
        """Check the timeouts, and meanwhile watch the group, which may have to wait for a node."""
        watching = asyncio.create_task(self._watch())
        try:
            while True:
                await asyncio.sleep(CHECK_S)
                for member in self.members:
                    self._check_member(member, time.monotonic())
        finally:
            watching.cancel()

    def _check_member(self, member: Member, now: float) -> None:
        oldest = next(iter(member.queued.values()), None)
        if oldest is not None and now - oldest.since > QUEUED_S:
            member.is_stalled = member.is_sending
            self._return_queued(member)
        timeout_s = self.group.settings.timeout_ms / 1000
        if timeout_s > 0:
            for position in [at for at, one in member.sent.items() if now - one.since > timeout_s]:
                self.settle(member, position, "retry", "not acknowledged in time")

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(RELOAD_S)
            try:
                with from_any_copy():
                    is_current = await self._is_current()
                if not (is_current or await self._is_current()):  # that copy may have lagged
                    self.end(dropped(self.group))
            except Failure as failure:
                self.end(failure)
            except Unavailable:
                continue  # the consumer waits, too
            except PyesdbError as error:
                self._fail(error)

    async def _is_current(self) -> bool:
        group, _ = await load(self._store, self.group.source, self.group.group)
        return group.generation == self.group.generation

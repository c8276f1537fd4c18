"""Finds the time that a changed schedule's tick stands for, for workers and the console."""

from collections.abc import Iterable
from datetime import datetime, timedelta

from pyesdb.api.for_workers import EitherBackend, EitherStore, store_backend
from pyesdb.model.calls import queries as q
from pyesdb.model.cron import SECOND, Cron
from pyesdb.model.durations import to_datetime, to_us
from pyesdb.model.events import RecordedEvent
from pyesdb.model.names import SCHEDULE_PREFIX
from pyesdb.model.selectors import Clause, Selector
from pyesdb.model.subscriptions import ScheduleState
from pyesdb.model.ticks import EXTRA, IN_UTC, REGULAR, ScheduledTick, decode_last_run, decode_tick
from pyesdb.runtime.concurrency.blocking import result_of

_EARLIER_EVENTS = 20
"""The search for the previous tick reads this many events. Some are extra or replaced ticks."""


class TickMoves:
    """Compares stored ticks with a schedule's declaration. `replaces` has its previous names."""

    def __init__(
        self, name: str, cron: Cron, after: datetime | None = None, replaces: Iterable[str] = ()
    ) -> None:
        self._name = name
        self._cron = cron
        self._after = after
        self.streams = [SCHEDULE_PREFIX + each for each in (name, *replaces)]

    def is_current(self, tick: ScheduledTick) -> bool:
        """Whether this declaration could have appended a tick. Then it needs no queries."""
        due = self._cron.find_next(tick.due - SECOND)
        has_offset = tick.kind != REGULAR or due.utcoffset() == tick.due.utcoffset()
        has_begun = self._after is None or self._after < tick.due
        return to_us(due) == to_us(tick.due) and has_offset and has_begun

    def find_in_period(self, tick: ScheduledTick) -> datetime | None:
        """Return the only due time in a tick's local period. None if the tick has no offset."""
        return self._cron.find_in_period(tick.due.date()) if tick.kind == REGULAR else None

    def move(self, tick: ScheduledTick) -> datetime:
        """Return the due time that a tick stands for, regardless of the other ticks."""
        if due := self.find_in_period(tick):
            return due
        nearest = self._cron.find_nearest(tick.due)
        if tick.kind != IN_UTC or abs(nearest - tick.due) < timedelta(days=1):
            return nearest
        # No change of the zone explains this distance, so assume that the tick has today's zone.
        return self._cron.find_in_period(tick.due.astimezone(self._cron.zone).date()) or nearest

    async def find_moved_time(
        self, store: EitherStore, event: RecordedEvent, tick: ScheduledTick
    ) -> datetime:
        """Return the due time that a tick stands for, between the previous tick and the next."""
        backend = await result_of(store_backend(store))
        first_allowed = self._cron.find_next(await self._find_lower_bound(store, event, tick))
        due = max(self.move(tick), first_allowed, key=to_us)
        if successor := await self.read_successor(backend, event):  # a retry or a replay
            next_due = self.move(decode_tick(successor.data, successor.type))
            if to_us(next_due) <= to_us(due):  # a later tick runs that time
                return tick.due.astimezone(self._cron.zone)
        return due

    async def _find_lower_bound(
        self, store: EitherStore, event: RecordedEvent, tick: ScheduledTick
    ) -> datetime:
        """Return the time of the previous tick, or else the schedule's beginning in this store."""
        backend = await result_of(store_backend(store))
        beginning = to_datetime(await result_of(backend.ask(q.SubscriptionCreated(self._name))))
        if self._after:  # a restored store is newer than its subscription
            created = (await result_of(store.info())).created
            beginning = max(self._after, min(created, beginning))
        for previous in await self.read_earlier(backend, event):
            if previous.due <= beginning:
                continue
            if previous.kind == REGULAR and self.find_in_period(tick):
                # After a move to the east, the next day may begin before the previous tick.
                return previous.due.replace(tzinfo=self._cron.zone)
            return previous.due
        return beginning

    async def read_earlier(
        self, backend: EitherBackend, event: RecordedEvent
    ) -> list[ScheduledTick]:
        """Return the regular ticks that precede an event and its time, the newest first.

        Runs on request may have displaced these ticks, so the times that they record follow.
        """
        select = _select(self.streams)
        query = q.ReadAll(0, event.position, select, _EARLIER_EVENTS, backwards=True, system=True)
        events = (await result_of(backend.ask(query))).events
        due = decode_tick(event.data).due
        ticks: list[ScheduledTick] = []
        displaced: list[ScheduledTick] = []
        for each in events:
            tick = decode_tick(each.data, each.type)
            last_run = decode_last_run(each.id.bytes, each.type)
            if last_run and tick.kind == EXTRA:
                displaced.append(ScheduledTick(last_run, "", IN_UTC))
            elif last_run and tick.due > due:  # it was replaced, and that run may have been moved
                ticks.append(ScheduledTick(last_run, "", IN_UTC))
            elif tick.kind != EXTRA:
                ticks.append(tick)
        return [tick for tick in ticks + displaced if tick.due < due]

    def has_moved(self, state: ScheduleState) -> bool:
        """Whether a store's next time is no due time of this declaration."""
        due = state.next_due
        return due is not None and not self.is_current(ScheduledTick(due, "", IN_UTC))

    async def correct(self, store: EitherStore, state: ScheduleState) -> ScheduleState:
        """Set the next time to when the pending tick runs. Its delivery may defer it again."""
        pending = await read_newest(await result_of(store_backend(store)), self.streams)
        if pending is None or state.next_due is None or not self.has_moved(state):
            return state
        due = await self.find_moved_time(store, pending, decode_tick(pending.data, pending.type))
        return ScheduleState(state.last_due, state.outcome, max(state.next_due, due, key=to_us))

    async def read_successor(
        self, backend: EitherBackend, event: RecordedEvent
    ) -> RecordedEvent | None:
        """Return the schedule's next event."""
        query = q.ReadAll(event.position, select=_select(self.streams), limit=1, system=True)
        return next(iter((await result_of(backend.ask(query))).events), None)


def _select(streams: Iterable[str]) -> Selector:
    return Selector((Clause(streams=tuple(sorted(streams))),))


async def read_newest(backend: EitherBackend, streams: Iterable[str]) -> RecordedEvent | None:
    """Return the newest event of a schedule's streams."""
    query = q.ReadAll(select=_select(streams), limit=1, backwards=True, system=True)
    with q.allow_stale_reads():  # a linearizable read commits an entry
        return next(iter((await result_of(backend.ask(query))).events), None)

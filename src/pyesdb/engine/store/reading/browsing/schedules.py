"""Derives a schedule's last run and its next time from its newest ticks and their deliveries."""

from datetime import datetime
from typing import NamedTuple

from pyesdb.engine.machine import deferring
from pyesdb.engine.machine.subscriptions import (
    DEFERRED,
    DISCARDED,
    IN_FLIGHT,
    PARKED,
    RETIRED,
    START,
)
from pyesdb.engine.store.reader import Reader
from pyesdb.model.durations import to_us
from pyesdb.model.names import SCHEDULE_PREFIX
from pyesdb.model.subscriptions import ScheduleState, SubscriptionInfo, TickOutcome
from pyesdb.model.ticks import EXTRA, REGULAR, decode_last_run, decode_tick

_TICKS_READ = 8
"""The last run is usually the second tick from the end. Replaced ticks may come between."""


class _Tick(NamedTuple):
    position: int
    created: int
    id: bytes
    kind: str
    data: bytes
    state: int | None
    """None if the tick has no delivery."""
    reason: str | None

    @property
    def due(self) -> datetime:
        return decode_tick(self.data).due


def read_schedule(reader: Reader, number: int, info: SubscriptionInfo) -> ScheduleState:
    """Describe the schedule of a subscription, within the caller's transaction."""
    meta = dict(reader.all("meta"))
    previous = [key for key in meta if key.startswith(RETIRED) and meta[key] == number]
    ticks: list[_Tick] = []
    for name in info.name, *[key.removeprefix(RETIRED) for key in previous]:
        rows = reader.all("newest_ticks", number, SCHEDULE_PREFIX + name, _TICKS_READ)
        ticks += [_Tick(*row) for row in rows]
    start = meta.get(f"{START}{number}", 0)  # earlier ticks are another store's, or were reset
    ticks = sorted([tick for tick in ticks if tick.position > start], reverse=True)
    next_due = None
    later = None
    for tick in ticks:
        is_discarded = tick.position == meta.get(f"{DISCARDED}{number}")
        outcome = "discarded" if is_discarded else _find_outcome(tick, later, info.position)
        if outcome is not None:
            last_run = decode_last_run(later.id, later.kind) if later else None
            return ScheduleState(last_run or tick.due, outcome, next_due)
        if later is None:  # a changed schedule may have deferred the tick to another time
            is_only_deferred = tick.state == DEFERRED and info.deferred == 1
            next_due = info.next_deferred if is_only_deferred else tick.due
        later = tick
    return ScheduleState(next_due=next_due)


def _find_outcome(tick: _Tick, later: _Tick | None, cursor: int) -> TickOutcome | None:
    """Return None for a tick that has not begun, or that was replaced or skipped."""
    if tick.state == PARKED:
        return "parked"
    if tick.reason not in (None, "", deferring.REASON):
        return "retrying"
    if tick.kind != EXTRA and not _has_begun(tick, later):
        return None
    if tick.state == IN_FLIGHT:
        return "running"
    if tick.state == DEFERRED:
        return "deferred"
    return "succeeded" if tick.state is None and tick.position <= cursor else "queued"


def _has_begun(tick: _Tick, later: _Tick | None) -> bool:
    """A delivery first appends the next time. A replacement comes early, or repeats the time."""
    if later is None or later.kind == EXTRA:
        return False
    if later.kind == REGULAR:
        return decode_last_run(later.id, later.kind) is not None
    return to_us(tick.due) <= later.created and later.due != tick.due

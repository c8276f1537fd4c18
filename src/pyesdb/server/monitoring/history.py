"""Keeps recent time series in memory.

A series is sampled at irregular times. A ring buffer holds its interpolated value at each step
boundary of each period. A series that has never changed needs no ring buffer.
"""

from array import array
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable
from itertools import pairwise
from math import ceil

from pyesdb.model.calls.monitoring import Curve, Period
from pyesdb.model.durations import to_datetime

PERIODS: dict[Period, tuple[int, int]] = {"15m": (15, 60), "1h": (60, 60), "24h": (900, 96)}
"""For each period: the step length in seconds, and the number of steps."""
RINGS_MAX = 10_000
"""At most this many ring buffers are kept. Each takes about 2 KiB."""
KEPT_S = 900.0
"""A ring that changed this recently is not dropped for a new ring.

Otherwise each sample would replace all rings when more than RINGS_MAX series keep changing.
"""


def _to_step(time: float, step: int) -> int:
    """Return the index of the last step boundary before `time`."""
    return ceil(time / step) - 1


class _RingBuffer:
    """A ring buffer with the values of one series, up to its last change."""

    __slots__ = ("changed_at", "since", "values")

    def __init__(self, value: float, changed_at: float, since: float) -> None:
        self.changed_at = changed_at
        self.since = since
        """The series is unknown before this time."""
        self.values = {name: array("d", [value]) * steps for name, (_, steps) in PERIODS.items()}

    def change(self, old: float, new: float, before: float, now: float) -> None:
        """Record that the series was `old` up to time `before`, and is `new` now."""
        slope = (new - old) / (now - before)
        for name, (step, steps) in PERIODS.items():
            last_step = _to_step(now, step)
            count = min(steps, last_step - _to_step(self.changed_at, step))
            if count:
                times = range((last_step - count + 1) * step, last_step * step + 1, step)
                added = [old + slope * max(0.0, time - before) for time in times]
                self.values[name] = self.values[name][count:] + array("d", added)
        self.changed_at = now


class SeriesHistory:
    """Holds series that are sampled together. Times are Unix times. Not thread-safe."""

    def __init__(self, now: float) -> None:
        self.began = self.now = self._previous = now
        """The times of the first, the latest and the previous sample."""
        self._rings: OrderedDict[Hashable, _RingBuffer] = OrderedDict()
        """The ring buffers, least recently changed first."""
        self._lost_until = now
        """A series without a ring has been constant since this time."""

    def advance(self, now: float) -> None:
        """Begin a new sample. `now` must be later than the previous sample."""
        self._previous, self.now = self.now, now

    def record(self, key: Hashable, old: float, new: float) -> None:
        """Record the value of a series in this sample. `old` is its previous value."""
        if old == new or self.now == self._previous:
            return
        ring = self._rings.get(key)
        if ring is None:
            since = min(self._lost_until, self._previous)
            if not self._make_room():
                self._lost_until = self.now
                return
            ring = self._rings[key] = _RingBuffer(old, self._previous, since)
        ring.change(old, new, self._previous, self.now)
        self._rings.move_to_end(key)

    def to_rate(self, growth: float) -> float | None:
        """Convert the growth since the last sample into a rate."""
        return growth * 60 / (self.now - self._previous) if self.now > self._previous else None

    def _make_room(self) -> bool:
        if len(self._rings) < RINGS_MAX:
            return True
        key, oldest = next(iter(self._rings.items()))
        if oldest.changed_at > self.now - KEPT_S:
            return False
        del self._rings[key]
        self._lost_until = max(self._lost_until, oldest.changed_at)
        return True

    def window(
        self,
        series: Iterable[tuple[Hashable, float]],
        period: Period,
        combine: Callable[[Iterable[float]], float] = sum,
        since: float = 0.0,
    ) -> SeriesWindow:
        """Combine series over a period. Pass each series as (key, last value)."""
        step, steps = PERIODS[period]
        last_step = _to_step(self.now, step)
        constants: list[float] = []
        arrays: list[array[float]] = []
        since = max(since, self.began)
        for key, value in series:
            ring = self._rings.get(key)
            since = max(since, self._lost_until if ring is None else ring.since)
            unchanged_steps = steps if ring is None else last_step - _to_step(ring.changed_at, step)
            if ring is None or unchanged_steps >= steps:
                constants.append(value)
            else:
                padding = array("d", [value]) * (unchanged_steps + 1)
                arrays.append(ring.values[period][unchanged_steps:] + padding)
        if constants or not arrays:
            arrays.append(array("d", [combine(constants or [0.0])]) * (steps + 1))
        values = list(arrays[0] if len(arrays) == 1 else map(combine, zip(*arrays, strict=True)))
        return SeriesWindow((last_step - steps + 1) * step, step, values, since, self.now)


class SeriesWindow:
    """The values of a series at the start of a period, and at the end of each of its steps."""

    def __init__(
        self, start: int, step: int, values: list[float], since: float, now: float
    ) -> None:
        self._start, self._step, self._since, self._now = start, step, since, now
        self.values = values

    @property
    def growth(self) -> float:
        """How much the series has grown in the period."""
        return self.values[-1] - self.values[0]

    def curve(self, values: list[float | None]) -> Curve:
        """Return a curve over this period."""
        return Curve(to_datetime(self._start * 1_000_000), self._step, values)

    def levels(self, offset: float = 0.0) -> Curve:
        """Return the value at the end of each step."""
        step_values = enumerate(self.values[1:], 1)
        start, step = self._start, self._step
        return self.curve(
            [v + offset if start + step * n >= self._since else None for n, v in step_values]
        )

    def rates(self) -> Curve:
        """Return the growth per minute during each step."""
        return self.curve([self._rate_between(*step) for step in pairwise(range(len(self.values)))])

    def last_rate(self) -> float | None:
        """Return the growth per minute over the last four steps and the current step."""
        return self._rate_between(len(self.values) - 6, len(self.values) - 1)

    def _time_at(self, index: int) -> float:
        """Return the time of the value at `index`, clamped to the series' known range."""
        return min(self._now, max(self._since, self._start + self._step * index))

    def _rate_between(self, first: int, last: int) -> float | None:
        seconds = self._time_at(last) - self._time_at(first)
        if seconds <= 0:
            return None
        return max(0.0, self.values[last] - self.values[first]) * 60 / seconds

"""The due times of a cron expression in a time zone.

Python compares two times of one zone by their wall clock, which is wrong in a repeated hour. So
the comparisons here use `to_us`.
"""

import re
from collections.abc import Iterator
from datetime import UTC, date, datetime, time, timedelta
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from pyesdb.model.durations import to_us
from pyesdb.model.errors import RequestError
from pyesdb.model.time_zones import find_time_zone

SECOND = timedelta(seconds=1)
_ALIASES = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_RANGE_TO_SUNDAY = re.compile(r"(?<!SUN)(?<!0)-SUN", re.IGNORECASE)
"""cronsim reads SUN as 0, and refuses a range that descends. 7 is Sunday, too."""


class Cron:
    """The expression and the zone of the schedule `name`. Raises RequestError."""

    def __init__(self, name: str, expression: str, tz: str | ZoneInfo) -> None:
        zone = tz if isinstance(tz, ZoneInfo) else find_time_zone(tz)
        if zone is None:
            raise RequestError(
                f"The time zone {tz!r:.60} is unknown. Pass a name such as 'Europe/Berlin'."
            )
        self.zone = zone
        self.expression = str(expression)
        self._fields = _RANGE_TO_SUNDAY.sub("-7", _ALIASES.get(self.expression, self.expression))
        problem = f"Schedule {name!r} cannot use the cron expression {expression!r:.80}."
        advice = "Write minute, hour, day, month and weekday, as in '0 3 1 * *'."
        # other tools disagree about whether a sixth field is the second or the year
        if len(self._fields.split()) != 5:
            raise RequestError(f"{problem} It must have five fields. {advice}")
        try:
            self.find_next(datetime(2000, 1, 1, tzinfo=UTC))
        except CronSimError as error:
            raise RequestError(f"{problem} {error}. {advice}") from None

    def find_next(self, after: datetime) -> datetime:
        """Return the first due time after a time."""
        for due in CronSim(self._fields, after.astimezone(self.zone)):
            if to_us(due) > to_us(after):  # in a repeated hour, the first result may have passed
                return due
        raise RequestError(f"The cron expression {self._fields!r} is never due. Check its days.")

    def find_last(self, until: datetime) -> datetime:
        """Return the last due time up to a time."""
        # start later, because cronsim searches by the wall clock, which may repeat an hour
        start = (until.astimezone(UTC) + timedelta(hours=2)).astimezone(self.zone)
        earlier = CronSim(self._fields, start, reverse=True)
        return next(due for due in earlier if to_us(due) <= to_us(until))

    def find_nearest(self, moment: datetime) -> datetime:
        """Return the due time that is nearest to a time. The later one wins a tie."""
        candidates = self.find_next(moment), self.find_last(moment)
        return min(candidates, key=lambda due: abs(to_us(due) - to_us(moment)))

    def find_in_period(self, day: date) -> datetime | None:
        """Return the only due time of a local day, or else of a longer period around it."""
        for first_day, end_day in _iter_periods(day):
            before = datetime.combine(first_day, time(), self.zone).astimezone(UTC) - SECOND
            due = self.find_next(before)
            if due.date() < end_day <= self.find_next(due).date():
                return due
        return None


def _iter_periods(day: date) -> Iterator[tuple[date, date]]:
    """Yield the first day of each period around a day, and the first day of the next period."""
    yield day, day + timedelta(days=1)
    month = day.replace(day=1)
    yield month, (month + timedelta(days=31)).replace(day=1)
    yield date(day.year, 1, 1), date(day.year + 1, 1, 1)
    yield month, (month + timedelta(days=62)).replace(day=1)  # this month may lack a 31st
    # The week is last, because it may have the due time of another month or year.
    monday = day - timedelta(days=day.weekday())
    yield monday, monday + timedelta(weeks=1)

"""In SQL, the columns `created` and `time` compare as times, whatever the other value's form."""

from datetime import UTC, datetime
from typing import Any

import pytest

from pyesdb import InvalidSql, NewEvent

pytestmark = pytest.mark.slow

CONDITIONS = {
    "time > '2021-01-05 23:00'": "3",
    "time >= '2021-01-05 23:00'": "2,3",
    "'2021-01-05 23:00' > time": "1",
    "time = '2021-01-05T23:00:00Z'": "2",
    "time > '2021-01-05T18:00-05:00'": "3",
    "time BETWEEN '2021-01-05 09:00' AND '2021-01-05 23:00'": "1,2",
    "time > datetime('2021-01-06', '-1 hour')": "3",
    "time > :moment": "3",
    "time >= '2021-01-05' AND time < '2021-01-06'": "1,2,3",
    "time > '2021-01' AND time LIKE '2021-01-05T23%'": "2,3",
    "datetime(time) > '2021-01-05 22:00'": "2,3",
    "created > datetime('now', '+1 hour')": None,
    "created > datetime('now', '-1 hour')": "1,2,3",
    "(SELECT min(e.time) < '2021-01-05 11:00' FROM events e)": "1,2,3",
    "stream IN (SELECT stream FROM events GROUP BY 1 HAVING max(time) < '2021-01-05 23:00')": "1",
    "stream IN (SELECT stream FROM streams WHERE created > datetime('now', '+1 hour'))": None,
    "position = (SELECT position FROM events ORDER BY type, time DESC LIMIT 1)": "3",
    "time = (SELECT time FROM events UNION SELECT '2022' ORDER BY time LIMIT 1)": "1",
    "time > '2021' AND time < 2022 AND time >= 20210105": "1,2,3",
    "substr(time, 12, 2) = '23' AND unixepoch(time) > 1600000000": "2,3",
    "(SELECT strftime('%s', max(time)) < strftime('%s', 'now') FROM events)": "1,2,3",
    "length('max(time)') = 9": "1,2,3",
}


def test_conditions_on_times_select_the_right_rows(store: Any) -> None:
    for number, (hour, microsecond) in enumerate([(10, 0), (23, 0), (23, 500_000)]):
        time = datetime(2021, 1, 5, hour, microsecond=microsecond, tzinfo=UTC)
        store.append(f"s-{number}", NewEvent("Happened", time=time))
    columns = [
        f"(SELECT group_concat(position ORDER BY position) FROM events WHERE {condition})"
        for condition in CONDITIONS
    ]
    result = store.sql(f"SELECT {', '.join(columns)}", {"moment": "2021-01-05 23:00"})
    assert dict(zip(CONDITIONS, result.rows[0], strict=True)) == CONDITIONS
    newest = store.sql("SELECT max(time) FROM events")
    assert (newest.columns, newest.rows) == (("max(time)",), [("2021-01-05T23:00:00.500000Z",)])


@pytest.mark.parametrize(
    "condition",
    [
        "created > 1800000000",
        "1701011212345 < time",
        "created BETWEEN :number AND unixepoch()",
        "time < julianday('now')",
        "created > strftime('%s', 'now')",
        "created > '2027-01-05 23:00 UTC'",
        "created > '05.01.2028'",
        "created < '2027-1-5'",
        "created > '20:00Z'",
    ],
)
def test_a_comparison_with_anything_but_a_time_is_refused(store: Any, condition: str) -> None:
    store.append("s", NewEvent("Happened"))
    with pytest.raises(InvalidSql, match=r"unixepoch\(created\)"):
        store.sql(f"SELECT :number FROM events WHERE {condition}", {"number": 1.7e9})

"""`Store.sql`. Each statement starts a process; tests/engine/sqlite tests the sandbox."""

from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent

pytestmark = [pytest.mark.smoke, pytest.mark.slow]


def test_a_statement_reads_the_visible_events(store: Any) -> None:
    store.append("a", [NewEvent("Paid", {"sum": 1.5}), NewEvent("Paid", {"sum": 2})])
    store.append("a", NewEvent("Scanned", b"\x00\xff"))
    store.append("b", NewEvent("Paid", {"sum": 100}))
    store.delete_stream("b")
    found = store.sql(
        "SELECT stream, sum(data->>'sum') AS total, NULL AS none,"
        " (SELECT data FROM events WHERE type = 'Scanned') AS scan"
        " FROM events WHERE type = :type GROUP BY stream",
        {"type": "Paid"},
        consistency="linearizable",
    )
    columns, rows = ("stream", "total", "none", "scan"), [("a", 3.5, None, b"\x00\xff")]
    assert found == pyesdb.SqlResult(columns, rows, truncated=False, head=4)


def test_a_refusal_is_typed_and_the_store_stays_usable(store: Any) -> None:
    with pytest.raises(pyesdb.InvalidSql, match="no such table: command"):
        store.sql("SELECT * FROM command")
    with pytest.raises(pyesdb.InvalidSql, match="must be a list"):
        store.sql("SELECT ?", "text")
    assert store.sql("SELECT ?, ?, ?", [True, b"x", "\0"]).rows == [(1, b"x", "\0")]


def test_a_result_over_the_size_limit_is_truncated_only_with_max_rows(store: Any) -> None:
    store.append("a", [NewEvent("E", bytes(1_000_000)) for _ in range(3)])
    with pytest.raises(pyesdb.LimitExceeded, match="after 4 rows"):
        store.sql("SELECT e.data FROM events e, events")
    found = store.sql("SELECT e.data FROM events e, events", max_rows=9)
    assert (found.rows, found.truncated) == ([(bytes(1_000_000),)] * 4, True)


def test_a_result_that_would_lack_rows_raises(store: Any) -> None:
    numbers = "WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r) SELECT n FROM r"
    assert len(store.sql(f"{numbers} LIMIT 1000").rows) == 1000
    with pytest.raises(pyesdb.LimitExceeded, match=r"after 1,000 rows.*max_rows"):
        store.sql(f"{numbers} LIMIT 1001", cpu_time=2)


def test_the_owner_sets_the_limits(store: Any) -> None:
    numbers = "WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r) "
    result = store.sql(numbers + "SELECT n FROM r", max_rows=1500, cpu_time=60)
    assert (len(result.rows), result.truncated) == (1500, True)
    with pytest.raises(pyesdb.DeadlineExceeded, match=r"after 0\.05 s of CPU"):
        store.sql(numbers + "SELECT count(*) FROM r", cpu_time=0.05, timeout=120)
    for limit in {"max_rows": 0}, {"max_rows": 10**7}, {"cpu_time": 121}, {"cpu_time": -1}:
        with pytest.raises(pyesdb.RequestError, match="must be"):
            store.sql("SELECT 1", **limit)


def test_a_statement_runs_in_each_matching_store(db: Any) -> None:
    for name, count in ("t-a", 2), ("t-b", 1), ("other", 1):
        db.create_store(name).append("s", [NewEvent("E") for _ in range(count)])
    statement, errors = "SELECT version FROM events", {}
    rows = db.sql(statement, prefix="t-", max_rows=1, on_error=errors.__setitem__)
    assert list(rows) == [{"store": "t-a", "version": 0}, {"store": "t-b", "version": 0}]
    assert {name: error.code for name, error in errors.items()} == {"t-a": "limit_exceeded"}
    with pytest.raises(pyesdb.LimitExceeded, match="store t-a was cut short"):
        list(db.sql(statement, prefix="t-", max_rows=1))
    for wrong, reason in ("SELEC 1", "syntax"), ("SELECT 1 AS store", "two columns"):
        with pytest.raises(pyesdb.InvalidSql, match=reason):
            list(db.sql(wrong, on_error=errors.__setitem__))


def test_an_event_as_a_dict_has_the_columns_of_the_view(store: Any) -> None:
    store.append("a", [NewEvent("E", {"n": 1}, metadata={"m": 2}, tags=["t"]), NewEvent("E", b"1")])
    first, binary = store.read("a").to_list()
    result = store.sql("SELECT * FROM events WHERE position = 1")
    row = dict(zip(result.columns, result.rows[0], strict=True))
    row |= {"store": store.id, "created": first.created, "time": first.time}
    assert first.to_dict() == row | {"data": {"n": 1}, "metadata": {"m": 2}, "tags": ["t"]}
    assert binary.to_dict()["data"] == b"1"

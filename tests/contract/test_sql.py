"""`Store.sql`. Each statement starts a process; tests/engine/sqlite tests the sandbox."""

from __future__ import annotations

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


def test_a_result_over_the_size_limit_is_returned_truncated(store: Any) -> None:
    store.append("a", [NewEvent("E", bytes(1_000_000)) for _ in range(3)])
    found = store.sql("SELECT e.data FROM events e, events")
    assert (found.rows, found.truncated) == ([(bytes(1_000_000),)] * 4, True)

"""What a user's statement can read. The sandbox runs in this process here, without its limits."""

import os
import sqlite3
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import InvalidSql, NewEvent, SqlResult
from pyesdb.engine.sqlite import sandbox
from pyesdb.model.sql import VIEWS, check_statement, to_csv_lines, to_json_rows
from pyesdb.testing import frozen_clock

Run = Callable[..., SqlResult]
NUMBERS = "WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r) "


def secret() -> NewEvent:
    return NewEvent("E", {"a": "SECRET"}, metadata={"a": "SECRET"}, tags=["SECRET"])


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A store whose only visible events are `kept`@0, `revived`@1, `cut`@1 and `counted`@1."""
    folder = tmp_path_factory.mktemp("sql") / "data"
    start = datetime(2030, 1, 1, tzinfo=UTC)
    with frozen_clock(start) as clock, pyesdb.open(folder, durability="os") as db:
        store = db.store()
        for name in ("expired", "erased-SECRET"):
            store.append(name, secret())
        store.set_stream_metadata("expired", max_age=60)
        store.tombstone_stream("erased-SECRET")
        clock.move(seconds=120)
        assert store.scavenge().events == 2
        for name in ("deleted", "tombstoned", "revived", "cut", "counted"):
            store.append(name, secret())
        store.delete_stream("deleted")
        store.tombstone_stream("tombstoned")
        store.delete_stream("revived")
        for name in ("kept", "revived", "cut", "counted"):
            store.append(name, NewEvent("E", {"a": 1}))
        store.truncate_stream("cut", before_version=1)
        store.set_stream_metadata("counted", max_count=1)
    return folder / "stores" / "default" / "store.db"


@pytest.fixture
def run(file: Path) -> Run:
    def run(sql: str, parameters: Any = (), identity: Any = None) -> SqlResult:
        checked = check_statement(sql, parameters)
        return sandbox.run(
            sandbox.SqlRequest(os.fsencode(file), None, identity or {}, *checked, 2.0)
        )

    return run


def test_hidden_events_are_not_in_the_view(run: Run) -> None:
    found = run("SELECT stream, version FROM events ORDER BY position")
    assert found.rows == [("kept", 0), ("revived", 1), ("cut", 1), ("counted", 1)]
    assert run("SELECT count(*) FROM events").rows == [(4,)]


def test_an_unfiltered_statement_reads_in_position_order(run: Run) -> None:
    by_stream = run("SELECT * FROM events WHERE stream > ''").rows
    assert run("SELECT * FROM events").rows == sorted(by_stream) != by_stream


def test_streams_have_their_state_and_erased_names_are_left_out(run: Run) -> None:
    found = {name: rest for name, *rest in run("SELECT stream, state, version FROM streams").rows}
    assert set(found) == {"expired", "deleted", "tombstoned", "revived", "cut", "counted", "kept"}
    assert found["deleted"] == ["deleted", 0]


@pytest.mark.parametrize("view", VIEWS)
def test_the_listed_columns_match_the_file(run: Run, view: str) -> None:
    assert len(run(f"SELECT * FROM {view}").rows[0]) == len(VIEWS[view])
    assert (
        run(f"SELECT * FROM {view}").rows == run(f"SELECT {','.join(VIEWS[view])} FROM {view}").rows
    )


@pytest.mark.parametrize("column", ["data", "metadata", "tags"])
@pytest.mark.parametrize("also", ["1", "version = 1", "stream = 'kept'"])
def test_an_error_quotes_no_hidden_event(run: Run, column: str, also: str) -> None:
    fails = f"iif({column} LIKE '%SECRET%', json_extract('1', {column}), 0)"
    assert run(f"SELECT 1 FROM events WHERE position = 6 AND {fails} AND {also}").rows == []


@pytest.mark.parametrize(
    ("column", "hidden"), [("type", "type LIKE 'secret%'"), ("stream", "unicode(stream) < 32")]
)
def test_an_error_quotes_no_hidden_name(tmp_path: Path, column: str, hidden: str) -> None:
    with pyesdb.open(tmp_path, durability="os") as db:
        store = db.store()
        store.append("kept", NewEvent("Kept"))
        store.append("erased", NewEvent("SecretErased"))
        store.tombstone_stream("erased")
        store.scavenge()
        store.append("deleted", NewEvent("SecretDeleted"))
        store.delete_stream("deleted")
    file = os.fsencode(tmp_path / "stores/default/store.db")
    sql = f"SELECT 1 FROM events WHERE iif({hidden}, json_extract('1', {column}), 0)"
    for also in "", f" AND {column} BETWEEN '' AND 'z'":
        assert sandbox.run(sandbox.SqlRequest(file, None, {}, sql + also, [], 2.0)).rows == []


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT * FROM event",
        "SELECT count(*) FROM command",
        "SELECT * FROM main.events",
        "SELECT * FROM main.streams",
        "SELECT * FROM temp.event",
        "SELECT 1 WHERE 'x' IN meta",
        "WITH events AS (SELECT * FROM command) SELECT * FROM events",
        "SELECT 1 FROM (SELECT 'deleted' AS name) NATURAL JOIN stream",
        "SELECT * FROM dbstat",
    ],
)
def test_internal_tables_do_not_exist(run: Run, sql: str) -> None:
    with pytest.raises(InvalidSql, match="no such table"):
        run(sql)


@pytest.mark.parametrize(
    "sql",
    [
        "",
        "-- nothing",
        "SELECT 1; SELECT 2",
        "SELECT 1; /* a */ DROP VIEW events /* b */",
        "EXPLAIN SELECT 1",
        "SELECT sql FROM sqlite_schema",
        "SELECT file FROM pragma_database_list",
        "PRAGMA database_list",
        "ATTACH ':memory:' AS other",
        "CREATE TEMP TABLE t (a)",
        "DROP VIEW events",
        "BEGIN",
        "VACUUM",
    ],
)
def test_only_one_select_is_allowed(run: Run, sql: str) -> None:
    with pytest.raises(InvalidSql, match="Only one SELECT"):
        run(sql)


@pytest.mark.parametrize(
    ("sql", "parameters", "said"),
    [
        ("SELEC 1", (), "syntax error"),
        ("DELETE FROM events", (), "cannot modify"),
        ('SELECT "tpye" FROM events', (), "no such column"),
        ("SELECT load_extension('x')", (), r"load_extension\(\) is not allowed"),
        ("SELECT fts3_tokenizer('simple')", (), "is not allowed"),
        ("SELECT json('{')", (), "malformed JSON"),
        ("SELECT 1 LIMIT 'x'", (), "mismatch"),
        ("SELECT CAST(x'ff' AS TEXT)", (), "not UTF-8"),
        ("SELECT length(zeroblob(5e6) || 'x')", (), "more than 4,194,304 bytes"),
        ("SELECT zeroblob(3e6), zeroblob(3e6)", (), "more than 4,194,304 bytes"),
        ("SELECT 1" + ", 1" * 100, (), "too many columns"),
        ("SELECT ?", (), "0 supplied"),
        ("SELECT :a", {"b": 1}, "parameter 'a', but no value"),
        ("SELECT ?", {"a": 1}, "no name"),
        ("SELECT ?", [2**63], "64 bits"),
        ("SELECT ?", [[1]], "must be a number"),
        ("SELECT ?", ["\ud800"], "cannot be encoded"),
        ("SELECT ?", ["x" * 70_000], "Shorten"),
        ("SELECT :a", {1: 1}, "name of a parameter"),
        ("SELECT 1\0", (), "NUL"),
        (b"SELECT 1", (), "must be a str"),
    ],
    ids=lambda value: ascii(value)[:30],
)
def test_a_bad_statement_gets_a_clear_error(run: Run, sql: str, parameters: Any, said: str) -> None:
    with pytest.raises(InvalidSql, match=said):
        run(sql, parameters)


def test_comments_table_functions_and_empty_results_work(run: Run) -> None:
    assert run("-- é\nSELECT 'é' AS a WHERE 0; -- end\n; /* open").columns == ("a",)
    assert run("SELECT DISTINCT j.key FROM events, json_each(data) j").rows == [("a",)]
    assert run("SELECT stream FROM events WHERE version = ?", ["0"]).rows == [("kept",)]


def test_a_result_ends_at_the_limits(run: Run) -> None:
    whole, endless = run(NUMBERS + "SELECT n FROM r LIMIT 1000"), run(NUMBERS + "SELECT n FROM r")
    assert (whole.truncated, endless.truncated, endless.rows) == (False, True, whole.rows)
    large = run(NUMBERS + "SELECT zeroblob(1e6) FROM r LIMIT 9")
    assert (len(large.rows), large.truncated) == (4, True)


def test_the_file_of_another_store_is_not_read(run: Run) -> None:
    with pytest.raises(pyesdb.Unavailable, match="was replaced"):
        run("SELECT * FROM events", identity={"incarnation": -1})


@pytest.mark.parametrize(
    "text", ["=1+1", "+1", "-1+1", "@A1", "\tx", "\rx", " =1", "\n=1", "\uff1d1"]
)
def test_no_cell_of_csv_is_a_formula(text: str) -> None:
    assert to_csv_lines([text], [[text]]) == [f'"\'{text}"'] * 2


def test_a_negative_number_stays_a_number_in_csv() -> None:
    row = "-12.50", "-1E+3", "-1+1", "-1\n", "+4930123"
    assert to_csv_lines("a", [row])[1] == '"-12.50","-1E+3","\'-1+1","\'-1\n","\'+4930123"'


def test_values_are_encoded_for_csv_and_json() -> None:
    row = (-1, -0.5, None, "", 'a,"b"', b"\xfb\xff", float("-inf"))
    assert to_csv_lines("a", [row])[1] == '-1,-0.5,,"","a,""b""","\'+/8=","\'-Infinity"'
    found = to_json_rows(SqlResult((), [row], truncated=False, head=0))
    assert found == [[-1, -0.5, None, "", 'a,"b"', {"base64": "+/8="}, "-Infinity"]]


def test_the_data_of_every_json_type_is_text(tmp_path: Path) -> None:
    texts = ["application/json; charset=utf-8", "Application/JSON", "a/b+json ;v=2", "text/json"]
    others = ["application/json-seq", "application/octet-stream; was=a+json"]
    with pyesdb.open(tmp_path, durability="os") as db:
        db.store().append("s", [NewEvent("E", b"[1]", content_type=t) for t in texts + others])
    path = os.fsencode(tmp_path / "stores" / "default" / "store.db")
    statement = "SELECT data FROM events ORDER BY position"
    expected = [("[1]",)] * len(texts) + [(b"[1]",)] * len(others)
    assert sandbox.run(sandbox.SqlRequest(path, None, {}, statement, [], 2.0)).rows == expected
    with closing(sqlite3.connect(f"file:{path.decode()}?mode=ro", uri=True)) as other_program:
        assert other_program.execute(statement).fetchall() == expected

"""`pyesdb sql`. Each statement starts a process."""

import csv

import pytest

import pyesdb
from pyesdb import operations
from tests.support.cli.fixtures import Shell, run_here, shell
from tests.support.server.tools import serving

pytestmark = pytest.mark.slow

__all__ = ["shell"]
NUMBERS = "WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r) SELECT n FROM r"


@pytest.fixture(autouse=True)
def one_event(shell: Shell) -> None:
    shell("append", "=cmd", "T", '{"a": "x\\u001b[2J\\ny"}')


def test_a_table_cannot_control_the_terminal(shell: Shell) -> None:
    answer = shell("sql", "-", stdin="SELECT data->>'a' AS \"h\x1b\", x'00' AS b FROM events;\n")
    assert answer.out.split() == ["H\\U001B", "B", "x\\u001b[2J\\u000ay", "<1", "byte>"]


def test_csv_output_keeps_text_and_escapes_formulas(shell: Shell) -> None:
    answer = shell("sql", "SELECT stream, data->>'a' AS a, -1 AS n FROM events", "--csv")
    rows = list(csv.reader(answer.out.splitlines(keepends=True)))
    assert rows == [["stream", "a", "n"], ["'=cmd", "x\x1b[2J\ny", "-1"]]


def test_parameters_are_bound_and_rows_are_printed_as_json(shell: Shell) -> None:
    pairs = "--param", "a=1", "--param", "b=NaN", "--param", 'c="1"', "--param", "d=[1]"
    (found,) = shell("sql", "SELECT :a, :b, :c, :d, x'ff', 1e999", *pairs, "--json").documents
    assert found["rows"] == [[1, "NaN", "1", "[1]", {"base64": "/w=="}, "Infinity"]]


@pytest.mark.parametrize("form", [["--csv"], []], ids=["csv", "table"])
def test_a_report_has_all_rows(shell: Shell, form: list[str]) -> None:
    answer = shell("sql", f"{NUMBERS} LIMIT 1500", *form)
    assert (len(answer.lines), answer.err) == (1501, "")


@pytest.mark.parametrize(
    "words",
    [
        (NUMBERS, "--csv", "--max-rows", "1200"),
        (f"SELECT zeroblob(1000000) FROM ({NUMBERS})", "--json"),
    ],
    ids=["rows", "size"],
)
def test_a_report_that_would_lack_rows_fails(shell: Shell, words: tuple[str, ...]) -> None:
    answer = shell("sql", *words, code=2)
    assert (answer.out, "was cut short" in answer.err) == ("", True)


def test_a_table_with_max_rows_says_that_rows_are_missing(shell: Shell) -> None:
    answer = shell("sql", NUMBERS, "--max-rows", "2")
    assert (len(answer.lines), "ends after 2 rows" in answer.err) == (3, True)


def test_a_tenant_gets_a_whole_report_or_an_error(shell: Shell) -> None:
    with pyesdb.open(shell.data) as db, serving(db) as server:
        url = server.url(operations.add_token(db, "tenant", stores=["default"], may=["manage"]))
        whole = run_here("sql", f"{NUMBERS} LIMIT 1000", "--csv", "--url", url)
        partial = run_here("sql", f"{NUMBERS} LIMIT 1001", "--csv", "--url", url)
    assert (whole.code, len(whole.lines)) == (0, 1001)
    assert (partial.code, partial.out, "was cut short" in partial.err) == (2, "", True)
    assert "`admin`" in partial.err  # this token may not raise --max-rows


def test_bad_input_is_a_usage_error(shell: Shell) -> None:
    assert "no such table" in shell("sql", "SELECT * FROM event", code=2).err
    assert "not both" in shell("sql", "SELECT 1", "--csv", "--json", code=2).err
    assert "NAME=VALUE" in shell("sql", "SELECT 1", "--param", "a", code=2).err
    assert "cannot be encoded" in shell("sql", "-", stdin=b"\xff", code=2).err
    assert "Shorten" in shell("sql", "-", stdin="SELECT 1" + " " * 70_000, code=2).err

"""`pyesdb sql`. Each statement starts a process."""

from __future__ import annotations

import csv

import pytest

from tests.support.cli.fixtures import Shell, shell

pytestmark = pytest.mark.slow

__all__ = ["shell"]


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


@pytest.mark.filterwarnings("default")
def test_a_truncated_result_has_a_warning(shell: Shell) -> None:
    numbers = "WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r) SELECT n FROM r"
    answer = shell("sql", numbers, "--csv")
    assert (len(answer.lines), "Only the first 1,000 rows" in answer.err) == (1001, True)
    assert "--max-rows" in answer.err
    too_large = shell("sql", f"SELECT zeroblob(1000000) FROM ({numbers})").err
    assert ("smaller values" in too_large, "--max-rows" in too_large) == (True, False)


def test_bad_input_is_a_usage_error(shell: Shell) -> None:
    assert "no such table" in shell("sql", "SELECT * FROM event", code=2).err
    assert "not both" in shell("sql", "SELECT 1", "--csv", "--json", code=2).err
    assert "NAME=VALUE" in shell("sql", "SELECT 1", "--param", "a", code=2).err
    assert "cannot be encoded" in shell("sql", "-", stdin=b"\xff", code=2).err
    assert "Shorten" in shell("sql", "-", stdin="SELECT 1" + " " * 70_000, code=2).err

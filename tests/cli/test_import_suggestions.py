"""A refused import speaks of the file's own columns, and suggests a command that works."""

import shlex
from pathlib import Path

import pytest

from tests.support.cli.fixtures import run_here

TIME = "2024-05-01T10:00:00Z"


def refuse(folder: Path, *lines: str, options: str = "") -> tuple[str, str]:
    """Return the error of an import, and the words of its suggested command."""
    (file := folder / "c.csv").write_text("".join(f"{line}\n" for line in lines))
    words = "import", str(file), "--create", "--data", str(folder / "data"), "--store", "c"
    answer = run_here(*words, *options.split())
    assert answer.code != 0
    error, _, command = answer.err.partition("Check and run: pyesdb ")
    return " ".join(error.split()), command


@pytest.mark.parametrize("options", ["", "--json"])
def test_an_error_names_options_instead_of_arguments(tmp_path: Path, options: str) -> None:
    error, _ = refuse(tmp_path, "stream,type,data,time", "s,A,{},1/2/2024 14:30Z", options=options)
    assert ("--date-order" in error, "date_order" in error) == (True, False)


def test_a_table_with_only_a_type_and_a_time_gets_a_command(tmp_path: Path) -> None:
    error, command = refuse(tmp_path, "id,eventType,customerId,note,createdAt", f"1,A,7,hi,{TIME}")
    assert "replace COLUMN" in error
    answer = run_here(*shlex.split(command.replace("COLUMN", "customerId")))
    assert answer.code == 0, answer.err


@pytest.mark.parametrize(
    ("header", "row", "options"),
    [
        ("aggregateId,eventType,payload,userId,createdAt", "a,T,{},7,2024-05-01 10:00", ""),
        ("stream,type,data,createdAt", "a,T,{},never", "--column time=createdAt --time-zone UTC"),
        ("stream,type,data,createdAt", f"a,T,{{}},{TIME}", "--column time=mistyped"),
        ("stream,type,data,createdAt", f"a,T,{{}},{TIME}", ""),
        ("stream,type,createdAt,createdAt", f"a,T,{TIME},{TIME}", ""),
        ("streamId,eventType,data,createdAt", "a,T,{},1", ""),
    ],
)
def test_columns_are_spelled_as_in_the_file(
    tmp_path: Path, header: str, row: str, options: str
) -> None:
    error, command = refuse(tmp_path, header, row, options=options)
    assert "createdAt" in error
    for renamed in "created_at", "aggregate_id", "event_type", "user_id":
        assert renamed not in error + command


@pytest.mark.parametrize("column", ["version", "streamVersion"])
def test_the_command_for_a_repeated_version_ignores_that_column(
    tmp_path: Path, column: str
) -> None:
    error, command = refuse(tmp_path, f"aggregateId,type,data,{column}", "a,T,{},1", "a,U,{},1")
    assert "Check for rows that occur twice" in error
    assert "ignore_columns" not in error
    answer = run_here(*shlex.split(command))
    assert answer.code == 0, answer.err
    assert "2 events" in answer.out + answer.err

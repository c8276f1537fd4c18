"""Command lines as people type them: units, repeated options, data in the wrong place."""

import io
import warnings
from pathlib import Path

import pytest

import pyesdb
from pyesdb.cli.output import show
from tests.support.cli.fixtures import Shell, run_here


def config(shell: Shell, store_id: str) -> pyesdb.StoreConfig:
    with pyesdb.open(shell.data) as db:
        return db.get_store_config(store_id)


@pytest.mark.parametrize("place", ['{"total": 30}', '{"a":{"b":1}}', "[1, 2]", '"text"', "null"])
def test_event_data_given_as_the_directory_creates_no_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str
) -> None:
    monkeypatch.chdir(tmp_path)
    answer = run_here("append", "order-1", "OrderPaid", "--data", place)
    assert (answer.code, list(tmp_path.iterdir())) == (2, [])
    assert "append STREAM TYPE" in answer.err


def test_a_negative_number_is_data_after_two_dashes(shell: Shell) -> None:
    assert "STREAM TYPE -- -5" in shell("append", "room-1", "Read", "-5.5", code=2).err
    run_here("append", "room-1", "Read", "--data", str(shell.data), "--", "-5.5")
    assert shell("read", "room-1", "--json").documents[0]["data"] == -5.5


def test_the_directory_option_has_two_names(shell: Shell) -> None:
    assert run_here("append", "s", "T", "--dir", str(shell.data)).code == 0
    assert shell("streams").lines == ["s"]


@pytest.mark.parametrize("option", ["--older-than", "--idle-for"])
def test_a_cleanup_that_removes_stores_needs_a_duration_with_a_unit(
    shell: Shell, option: str
) -> None:
    shell("store", "create", "a")
    assert "30d" in shell("store", "clean", "--action", "remove", option, "30", code=2).err
    shell("store", "clean", "--action", "remove", option, "30d")
    shell("store", "clean", "--action", "remove", option, "PT1S", "--dry-run")
    assert "a" in shell("store", "list").out


def test_a_list_option_accepts_commas_or_repetition(shell: Shell) -> None:
    shell("store", "create", "a", "--tags", "eu", "--tags", "gold,vip", "--max-bytes", "10 MB")
    found = config(shell, "a")
    assert (found.tags, found.max_bytes) == (("eu", "gold", "vip"), 10_000_000)
    shell("store", "update", "a", "--max-bytes", "2KiB")
    assert config(shell, "a").max_bytes == 2048
    shell("store", "update", "a", "--max-bytes", "none", "--description", "none")
    assert (config(shell, "a").max_bytes, config(shell, "a").description) == (None, "none")
    shell("store", "create", "b", "--max-bytes", "none", "--set", "max_count=null")
    assert (config(shell, "b").max_bytes, config(shell, "b").max_count) == (None, None)
    assert "twice" in shell("store", "update", "a", "--timeout", "1", "--timeout", "2", code=2).err
    assert "10MB" in shell("store", "update", "a", "--max-bytes", "10 apples", code=2).err


def test_a_position_that_may_be_a_date_is_refused_unless_the_store_has_it(shell: Shell) -> None:
    shell("append", "s", "T")
    assert "2024-01-01" in shell("read", "s", "--as-of", "2024", code=2).err
    assert "20240305 is a position" in shell("read", "--all", "--as-of", "20240305", code=2).err
    copy = "store", "copy", "default", "b", "--as-of", "2024"
    assert "last position is 1" in shell(*copy, code=2).err
    assert shell("read", "s", "--as-of", "5000").err == ""
    with pyesdb.open(shell.data) as db:
        db.store().append("s", [pyesdb.NewEvent("T") for _ in range(2023)])
    assert "2,024 events" in shell(*copy).out


def test_the_time_option_sets_the_time_of_the_event(shell: Shell) -> None:
    shell("append", "s", "T", "--time", "2024-01-02T00:00Z")
    (event,) = shell("read", "s", "--json").documents
    assert event["time"] == "2024-01-02T00:00:00+00:00"
    assert "Invalid time" in shell("append", "s", "T", "--time", "yesterday", code=2).err


def test_common_spellings_of_help_version_and_completion_work(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert run_here("store", "create", "-h").out == run_here("store", "create", "--help").out
    assert run_here("version").out == f"pyesdb {pyesdb.__version__}\n"
    assert run_here("version", "--json").documents == [{"version": pyesdb.__version__}]
    monkeypatch.setenv("SHELL", "/usr/bin/zsh")
    assert "compdef" in run_here("completion").out
    monkeypatch.setenv("SHELL", "/bin/tcsh")
    assert "bash, zsh, fish" in run_here("completion").err


def test_the_catalog_is_listed_with_its_last_write(shell: Shell) -> None:
    shell("store", "create", "a")
    listed = shell("store", "list", "--system", "--idle-for", "1ms", "--json").documents
    assert [row["store"] for row in listed] == ["$system", "a", "default"]


def test_a_table_that_is_too_wide_is_printed_as_labelled_rows() -> None:
    from rich.console import Console

    headers = ("store", "events", "streams", "subscriptions")
    for width, lines in ((100, 2), (30, 4)):
        console = Console(file=io.StringIO(), width=width)
        show._draw_table(
            console, headers, [["acme", "12,345", "1,234", "17"]], [False, True, True, True]
        )
        text = console.file.getvalue()  # type: ignore[attr-defined]
        assert len(text.splitlines()) == lines
        assert all(word in text for word in (*headers[1:], "12,345", "1,234", "17"))


def test_a_warning_is_one_line_of_text_or_json(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "house"))
    pyesdb.open(tmp_path / "~" / "shop").close()
    with warnings.catch_warnings():
        warnings.simplefilter("always")
        answer = run_here("store", "list", "--data", "~/shop")
        described = run_here("store", "list", "--data", "~/shop", "--json").error
    assert answer.err.startswith("warning: ~/shop is a database")
    assert (described["code"], described["kind"]) == ("warning", "UserWarning")


def test_the_error_for_a_time_or_duration_in_words_suggests_a_valid_form(shell: Shell) -> None:
    assert "'1d ago'" in shell("append", "s", "T", "--time", "yesterday", code=2).err
    shell("append", "s", "T", "--time", "1d ago")
    assert "365d" in shell("store", "create", "a", "--max-age", "2 years", code=2).err

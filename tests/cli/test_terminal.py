"""What a person sees: questions, colours, lines that fit; and what a terminal must never get."""

import os
import pty
import re
import subprocess
import sys
from datetime import UTC, datetime

import click
import pytest

import pyesdb
from pyesdb.cli import failures, main
from pyesdb.cli.options.settings import Settings
from pyesdb.cli.output import show
from pyesdb.cli.output import text as formats
from tests.support.cli.fixtures import Shell, run_here


def at_a_terminal(*words: str, keys: str) -> tuple[int, str]:
    """Run a command whose stdin, stdout and stderr are a terminal, and type."""
    control, terminal = pty.openpty()
    try:
        os.write(control, keys.encode())
        done = subprocess.run(
            [sys.executable, "-m", "pyesdb.cli", *words],
            stdin=terminal, stdout=terminal, stderr=terminal, timeout=60, check=False,
        )  # fmt: skip
        return done.returncode, os.read(control, 100_000).decode()
    finally:
        os.close(control)
        os.close(terminal)


@pytest.mark.slow
def test_a_terminal_prompts_for_confirmation_before_a_store_is_erased(shell: Shell) -> None:
    shell("store", "create", "acme", "--durability", "os")
    words = ("store", "remove", "acme", "--purge", "--data", str(shell.data))
    code, text = at_a_terminal(*words, keys="n\n")
    assert code == 130
    assert "Erase store acme permanently?" in text
    assert "nothing was changed" in text
    assert shell("store", "status", "acme").out == "running\n"
    code, text = at_a_terminal(*words, keys="y\n")
    assert (code, "acme is erased" in text) == (0, True)


@pytest.mark.slow
def test_a_terminal_says_what_a_replacement_undoes(shell: Shell) -> None:
    file = str(shell.data.with_name("acme.backup"))
    shell("store", "create", "acme", "--durability", "os")
    shell("store", "backup", "acme", file)
    shell("store", "update", "acme", "--max-count", "7")
    words = ("store", "restore", file, "--replace", "--data", str(shell.data))
    code, text = at_a_terminal(*words, keys="n\n")
    assert (code, "consumers" in text) == (130, True)
    assert "This undoes 0 events. The setting max_count goes back from 7 to none." in text
    assert shell("store", "trash", "--json").documents == []
    code, text = at_a_terminal(*words, keys="y\n")
    assert (code, "acme is running" in text) == (0, True)


def test_there_is_no_prompt_without_a_terminal_or_with_yes(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    with click.Context(click.Command("x"), obj=Settings()):
        show.confirm("Sure?", yes=False)
        monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
        monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
        show.confirm("Sure?", yes=True)
    with click.Context(click.Command("x"), obj=Settings(json=True)):
        show.confirm("Sure?", yes=False)


@pytest.mark.parametrize("colour", [True, False])
def test_an_error_fits_the_width_of_the_terminal(
    colour: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "50")
    monkeypatch.setenv("NO_COLOR", "" if colour else "1")
    code = failures.report(pyesdb.StoreNotFound(" ".join(["wordy"] * 20)), as_json=False)
    told = capsys.readouterr().err
    assert (code, "\x1b[31m" in told) == (3, colour)
    plain = re.sub(r"\x1b\[\d*m", "", told).splitlines()
    assert plain[0].startswith("StoreNotFound: wordy wordy")
    assert plain[-1] == "Next: `pyesdb store list` shows the stores"
    assert max(map(len, plain)) <= 50
    assert set(" ".join(plain[:-1]).split()[1:]) == {"wordy"}


def test_a_terminal_gets_a_formatted_table(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.delenv("NO_COLOR", raising=False)
    show.print_table(
        ("store", "status", "events"), [("a", "running", 1234567), ("b[x]", "failed", 3)]
    )
    text = capsys.readouterr().out
    assert "\x1b[32mrunning" in text
    plain = [line.rstrip() for line in re.sub(r"\x1b\[[\d;]*m", "", text).splitlines()]
    assert plain == [
        "store  status      events",
        "a      running  1,234,567",
        "b[x]   failed           3",
    ]
    show.print_table(("store", "status"), [])
    assert re.sub(r"\x1b\[[\d;]*m", "", capsys.readouterr().out) == "none\n"


def test_a_narrow_table_wraps_long_values(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("COLUMNS", "50")
    moment = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
    show.print_table(("when", "with"), [(moment, {"text": "wordy " * 20})])
    text = capsys.readouterr().out
    assert "2026-01-02 03:04:05Z" in text
    assert text.count("wordy") == 20
    assert text.count("\n") > 2


def test_status_words_are_coloured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NO_COLOR", raising=False)
    assert formats.colourise("problem", 8) == "\x1b[31m\x1b[1mproblem \x1b[0m"
    assert formats.colourise("else", 6) == "else  "
    monkeypatch.setenv("NO_COLOR", "1")
    assert formats.colourise("ok", 3) == "ok "


def test_a_pipe_gets_a_plain_table(capsys: pytest.CaptureFixture[str]) -> None:
    moment = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
    show.print_table(("store", "events", "when"), [("a", 1234, moment), ("b", None, moment)])
    show.print_table(("store", "events"), [])
    assert capsys.readouterr().out.splitlines() == [
        "STORE  EVENTS  WHEN",
        "a       1,234  2026-01-02 03:04:05Z",
        "b              2026-01-02 03:04:05Z",
        "STORE  EVENTS",
    ]


def test_settings_are_printed_in_the_form_that_options_accept() -> None:
    spelled = [formats.setting("max_age", 2592000.0), formats.setting("timeout", 1.5)]
    assert spelled == ["30d", "1.5s"]
    assert formats.setting("max_events", None) == "none"
    assert formats.setting("tags", ["eu"]) == '["eu"]'


def test_control_characters_in_events_are_escaped(shell: Shell) -> None:
    """U+009B starts an escape sequence; U+202E turns the line around."""
    shell("append", "s\u202e", "T", '"\u009b31m\u202e"')
    for words in (("read", "s\u202e"), ("read", "--all", "--json"), ("read", "x\u202e")):
        answer = shell(*words, code=3 if "x" in words[1] else 0)
        assert not {"\u009b", "\u202e"} & {*answer.out, *answer.err}
    assert shell("read", "--all", "--json").documents[0]["data"] == "\u009b31m\u202e"


def test_a_system_error_is_one_line(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise PermissionError(13, "Permission denied", "/srv/shop")

    monkeypatch.setattr(pyesdb, "open", fail)
    told = shell("store", "list", code=1).err
    assert told == "system error: [Errno 13] Permission denied: '/srv/shop'\n"
    assert shell("store", "list", "--json", code=1).error["code"] == "system"


def test_the_version_needs_no_database() -> None:
    assert run_here("--version").out == f"pyesdb {pyesdb.__version__}\n"


def test_running_without_a_command_shows_the_help() -> None:
    answer = run_here()
    assert answer.code == 2
    assert "\nEvents:\n  append " in answer.err
    assert run_here("--help").code == 0


def test_json_never_has_colours(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"FORCE_COLOR": "1", "TERM": "xterm-256color", "COLUMNS": "200"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("NO_COLOR", raising=False)
    shell("append", "[red]", "T", '{"text": "[bold]not markup[/bold]"}')
    for words in (("read", "[red]"), ("store", "list")):
        assert "\x1b[" in shell(*words).out
        assert "\x1b[" not in shell(*words, "--json").out
    assert "[bold]not markup[/bold]" in shell("read", "[red]").out


def test_lists_of_commands_fit_eighty_columns() -> None:
    """A summary that ends in dots says less than a shorter one."""

    def cut(command: click.Command, path: str) -> list[str]:
        context = click.Context(command, info_name=path, terminal_width=80)
        if not isinstance(command, click.Group):
            return []
        command.format_commands(context, formatter := context.make_formatter())
        listed = formatter.getvalue().splitlines()
        found = [f"{path}: {line.strip()}" for line in listed if line.endswith("...")]
        below = [(name, command.get_command(context, name)) for name in command.commands]
        return found + [each for name, one in below if one for each in cut(one, f"{path} {name}")]

    assert cut(main, "pyesdb") == []

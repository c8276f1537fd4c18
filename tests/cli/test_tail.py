"""`pyesdb tail`."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Sequence

import pytest

import pyesdb
from pyesdb.cli.commands import tail
from pyesdb.cli.output import show
from tests.support.cli.fixtures import Shell, run_here


@pytest.fixture
def filled(shell: Shell) -> Shell:
    """Positions 1-30: a@0 b@0 a@1 ..., types Odd and Even by position."""
    with pyesdb.open(shell.data, durability="os") as db:
        for number in range(1, 31):
            stream, event_type = ("a", "Odd") if number % 2 else ("b", "Even")
            db.store().append(stream, pyesdb.NewEvent(event_type, {"n": number}))
    return shell


def numbers(shell: Shell, *words: str) -> Sequence[int]:
    return [event["data"]["n"] for event in shell("tail", *words, "--json").documents]


@pytest.mark.parametrize(
    ("words", "found"),
    [
        (("--limit", "10"), list(range(21, 31))),
        (("--limit", "4"), [21, 22, 23, 24]),
        (("-n", "3", "--limit", "3"), [28, 29, 30]),
        (("--lines", "100", "--limit", "30"), list(range(1, 31))),
        (("--after", "26", "--limit", "4"), [27, 28, 29, 30]),
        (("--after", "0", "--type", "Even", "--limit", "2"), [2, 4]),
        (("a", "-n", "2", "--limit", "2"), [27, 29]),
        (("a", "--type", "Odd", "-n", "1", "--limit", "1"), [29]),
    ],
)
def test_the_options_select_the_stored_events(
    filled: Shell, words: tuple[str, ...], found: list[int]
) -> None:
    assert numbers(filled, *words) == found


def test_an_event_is_printed_as_one_readable_line(filled: Shell) -> None:
    (line,) = filled("tail", "-n", "1", "--limit", "1").lines
    assert "b@14" in line


@pytest.mark.parametrize(
    "words",
    [("--lines", "3", "--after", "2"), ("--limit", "0"), ("--after", "-1"), ("--lines", "x")],
)
def test_bad_arguments_exit_2(filled: Shell, words: tuple[str, ...]) -> None:
    assert filled("tail", *words, code=2).err


def test_tail_creates_no_database(shell: Shell) -> None:
    shell("tail", code=3)
    assert not shell.data.exists()


@pytest.mark.slow
def test_tail_runs_until_it_is_interrupted(filled: Shell) -> None:
    """As a process of its own: what others append comes, a line each, at once."""
    words = ["tail", "--after", "28", "--json", "--data", str(filled.data)]
    following = subprocess.Popen(
        [sys.executable, "-W", "error", "-m", "pyesdb.cli", *words],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=os.environ,
    )
    assert following.stdout is not None
    assert [json.loads(following.stdout.readline())["data"]["n"] for _ in range(2)] == [29, 30]
    filled("append", "a", "Late", '{"n": 31}')
    assert json.loads(following.stdout.readline())["type"] == "Late"
    following.send_signal(signal.SIGINT)
    out, err = following.communicate(timeout=60)
    assert (out, err, following.returncode) == ("", "", 0)


def test_removing_the_store_ends_tail_with_an_error(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    shell("store", "create", "going")
    shell("append", "s", "E", "--store", "going")
    printed: list[str] = []

    def remove(event: pyesdb.RecordedEvent) -> None:
        printed.append(event.stream)
        with pyesdb.open(shell.data) as db:
            db.remove_store("going")

    monkeypatch.setattr(show, "print_event", remove)
    answer = run_here("tail", "--store", "going", "--json", "--data", str(shell.data))
    assert (answer.code, answer.error["code"], printed) == (8, "store_removed", ["s"])


def test_tail_warns_before_it_waits_for_a_missing_stream(
    filled: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    note = tail._warn_if_no_stream

    def append_after_the_note(source: pyesdb.Store, name: str) -> None:
        note(source, name)
        with pyesdb.open(filled.data) as db:
            db.store().append(name, pyesdb.NewEvent("E"))

    monkeypatch.setattr(tail, "_warn_if_no_stream", append_after_the_note)
    answer = filled("tail", "typo", "--limit", "1")
    assert answer.err == "stream 'typo' has no events yet; waiting for one\n"
    assert "typo@0" in answer.out
    assert filled("tail", "a", "-n", "1", "--limit", "1").err == ""


def test_the_python_names_of_commands_are_hidden_aliases(filled: Shell) -> None:
    (line,) = filled("follow", "-n", "1", "--limit", "1").lines
    assert "b@14" in line
    assert filled("subscription", "list", "--json").documents == []
    assert not {"follow", "subscription"} & set(run_here("--help").out.split())

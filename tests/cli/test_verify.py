"""`pyesdb store verify`, `pyesdb store stats`."""

import sys
from pathlib import Path

import pytest

from pyesdb.cli import main
from tests.support.cli.fixtures import Shell
from tests.support.verify.tools import change, checkpoint, flip


@pytest.fixture
def filled(shell: Shell) -> Shell:
    shell("store", "create", "acme", "--durability", "os")
    shell("append", "order-1", "Placed", '{"n": 1}', "--tag", "eu", "--store", "acme")
    shell("append", "order-1", "Paid", "--store", "acme")
    return shell


def file_of(shell: Shell, store_id: str) -> Path:
    return shell.data / "stores" / store_id / "store.db"


def test_stats_work_for_one_store_and_for_all(filled: Shell) -> None:
    (row,) = filled("store", "stats", "acme", "--json").documents
    assert row.pop("bytes") > 0
    assert row == {
        "store": "acme", "events": 2, "streams": 1, "position": 2, "snapshots": 0,
        "needs_rewrite": False, "subscriptions": 0,
    }  # fmt: skip
    rows = filled("store", "stats", "--json").documents
    assert [(row["store"], row["events"]) for row in rows] == [("acme", 2), ("default", 0)]
    table = filled("store", "stats").lines
    assert table[0].split()[:2] == ["STORE", "EVENTS"]
    assert table[1].split()[:3] == ["acme", "2", "1"]
    assert filled("store", "stats", "never", "--json", code=3).error["code"] == "store_not_found"


def test_an_intact_store_verifies(filled: Shell) -> None:
    assert filled("store", "verify", "acme").out.startswith("acme: ok (2 events, 1 streams, ")
    rows = filled("store", "verify", "--all", "--json").documents
    assert [(row["store"], row["ok"], row["problems"]) for row in rows] == [
        ("$system", True, []), ("acme", True, []), ("default", True, []),
    ]  # fmt: skip


def test_damage_is_reported_and_exits_1(filled: Shell) -> None:
    path = file_of(filled, "acme")
    change(path, "DELETE FROM recent_tag")
    said = filled("store", "verify", "acme", code=1).out
    assert said.startswith("acme: 1 problems (2 events")
    assert f"{path}: position 1, index event_tag: the event is not found by its tag 'eu'" in said
    assert said.splitlines()[-1].startswith("  what to do: the events are intact")
    rows = filled("store", "verify", "--all", "--json", code=1).documents
    assert [row["ok"] for row in rows] == [True, False, True]
    (problem,) = rows[1]["problems"]
    assert set(problem) == {"where", "what", "advice"}


def test_a_repaired_store_is_running_again_after_verify(filled: Shell) -> None:
    path = file_of(filled, "acme")
    checkpoint(path)
    whole = path.read_bytes()
    path.write_bytes(whole[:4096] + bytes(len(whole) - 4096))
    filled("append", "order-1", "Paid", "--store", "acme", code=9)
    assert filled("store", "status", "acme").lines == ["failed"]
    path.write_bytes(whole)
    filled("store", "verify", "acme")
    assert filled("store", "status", "acme").lines == ["running"]


def test_a_flipped_byte_is_reported_with_its_page(filled: Shell) -> None:
    path = file_of(filled, "acme")
    checkpoint(path)
    flip(path, path.stat().st_size - 2000)
    page = path.stat().st_size // 4096
    assert (
        f"page {page}: it does not match its checksum"
        in filled("store", "verify", "acme", code=1).out
    )


@pytest.mark.parametrize("words", [(), ("acme", "--all")])
def test_verify_needs_store_ids_or_all(filled: Shell, words: tuple[str, ...]) -> None:
    assert "store ids, or --all" in filled("store", "verify", *words, code=2).err


def test_progress_is_silent_without_a_terminal(filled: Shell) -> None:
    assert filled("store", "verify", "acme").err == ""


@pytest.mark.parametrize("flags", [(), ("--json",)])
def test_progress_is_shown_on_a_terminal_unless_json(
    filled: Shell,
    flags: tuple[str, ...],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """stderr is a terminal, stdout is not: what is piped on stays clean."""
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with pytest.raises(SystemExit) as end:
        main(["store", "verify", "acme", *flags, "--data", str(filled.data)], prog_name="pyesdb")
    out, shown = capsys.readouterr()
    assert (end.value.code, "acme" in out, "\r" in out) == (0, True, False)
    assert bool(shown) == (flags == ())

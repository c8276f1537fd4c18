"""Numbers keep their digits and texts their characters, on every path of the command line."""

import io
import json
import re
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.cli.output import show
from pyesdb.cli.output.documents import Setting
from tests.support.cli.fixtures import Shell

NUMBERS = '{"n": [1.10, 0.1234567890123456789, 1e-400, 1E+2, 123456789012345678901234567890]}'
COMPACT = NUMBERS.replace(" ", "")


def written(document: str | bytes) -> Any:
    return json.loads(document, parse_float=str)


def test_events_are_printed_with_their_digits(shell: Shell) -> None:
    shell("append", "s", "T", NUMBERS, "--metadata", NUMBERS)
    for words in (("read", "s"), ("tail", "--after", "0", "--limit", "1")):
        assert NUMBERS in shell(*words).out
        event = written(shell(*words, "--json").out)
        assert event["data"] == event["metadata"] == written(NUMBERS)


@pytest.mark.parametrize("data", [NUMBERS, COMPACT, "null", '{"a":1,"a":2}', '"\\u00e9 é"'])
def test_a_stream_is_copied_byte_by_byte(shell: Shell, data: str) -> None:
    shell("append", "s", "T", data)
    shell("append", "copy", "-", stdin=shell("read", "s", "--json").out)
    with pyesdb.open(shell.data) as db:
        assert db.store().read("copy").first().data == data.encode()


def test_data_with_line_breaks_is_printed_on_one_line(shell: Shell) -> None:
    shell("append", "s", "T", '{\r\n\t"by": "Zo\\u00eb",\n\t"total": 1.10\n}')
    (line,) = shell("read", "s", "--json").lines
    assert written(line)["data"] == {"by": "Zoë", "total": "1.10"}
    assert shell("read", "s").out.endswith('{"by": "Zoë", "total": 1.10}\n')


def test_stored_json_is_escaped_for_an_output_that_is_not_utf_8(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(io.BytesIO(), "ascii"))
    found = show.to_json(Setting(msgspec.Raw('"ë😀"'), "é"))
    assert found.isascii()
    assert json.loads(found) == {"value": "ë😀", "origin": "é"}


def test_snapshots_and_streams_are_printed_with_their_digits(shell: Shell) -> None:
    shell("append", "s", "T")
    record = ("snapshot", "record", "cart", "s", "0", NUMBERS, "--metadata", NUMBERS)
    for words in (record, ("snapshot", "show", "cart", "s"), ("snapshot", "list")):
        snapshot = written(shell(*words, "--json").out)
        assert snapshot["data"] == snapshot["metadata"] == written(NUMBERS)
    assert shell("snapshot", "show", "cart", "s").out.count(NUMBERS) == 2
    shell("stream", "metadata", "s", "--custom", NUMBERS)
    assert written(shell("stream", "info", "s", "--json").out)["custom"] == written(NUMBERS)
    assert NUMBERS in shell("stream", "info", "s").out


@pytest.mark.parametrize("form", ["jsonl", "cloudevents"])
def test_export_and_import_keep_digits(shell: Shell, tmp_path: Path, form: str) -> None:
    with pyesdb.open(shell.data) as db:
        data = NUMBERS.replace(" ", "\n").encode()
        metadata = msgspec.json.decode(NUMBERS, type=dict[str, msgspec.Raw])
        event = NewEvent("T", data, content_type="application/json", metadata=metadata)
        db.store().append("s", event)
    shell("export", str(tmp_path / "file"), "--format", form)
    shell("import", str(tmp_path / "file"), "--store", "other", "--create")
    found = written(shell("read", "s", "--store", "other", "--json").out)
    assert found["data"] == found["metadata"] == written(NUMBERS)


@pytest.mark.parametrize("columns", ["200", "12"])
@pytest.mark.parametrize(
    "word", ["order:100:paid", "00:ab:cd", "[bold]x[/bold]", "[/]", "a\\[b]", "ends\\\\", ":x:\\"]
)
def test_a_terminal_shows_text_as_stored(
    shell: Shell, monkeypatch: pytest.MonkeyPatch, word: str, columns: str
) -> None:
    for name, value in {"FORCE_COLOR": "1", "TERM": "xterm", "COLUMNS": columns}.items():
        monkeypatch.setenv(name, value)
    with pyesdb.open(shell.data) as db:
        db.store().append(word, NewEvent(word, word, tags=[word]))
        db.store().record_snapshot(word, word, 0, {})

    def shown(*words: str) -> str:
        out = shell(*words).out
        assert "\x1b[" in out
        return re.sub(r"\x1b\[[\d;]*m", "", out)

    assert shown("read", "--all").endswith(f"  {word}@0  {word}  {json.dumps(word)} #{word}\n")
    assert shown("snapshot", "list").split().count(word) == 2

"""`pyesdb export` and `pyesdb import`."""

import gzip
import json
import shlex
import sys
from pathlib import Path
from typing import Any

import click
import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.cli.commands import export_import as words
from pyesdb.cli.options.settings import Settings
from pyesdb.cli.output import progress
from pyesdb.transfer import export_events, exporting
from tests.support.cli.fixtures import Shell, run_here


@pytest.fixture
def filled(shell: Shell) -> Shell:
    with pyesdb.open(shell.data, durability="os") as db:
        db.create_store("b")
        for n in range(4):
            db.store().append(f"s-{n % 2}", NewEvent("T" if n else "U", {"n": n}, tags=[f"n:{n}"]))
        db.store().append("other", NewEvent("T"))
    return shell


def positions(path: Path) -> list[int]:
    return [json.loads(line)["position"] for line in path.read_bytes().splitlines()[1:-1]]


def test_an_import_prints_its_warnings_once(shell: Shell, tmp_path: Path) -> None:
    content = "position,stream,type,version\n1,a,T,1\n3,a,T,1\n2,b,T,1\n"
    warning = "2 comes after 3"
    file = tmp_path / "table"
    file.write_text(content)
    assert (
        shell("import", str(file), "--create", "--ignore-column", "version").err.count(warning) == 1
    )


def test_a_repeated_import_of_an_export_stores_nothing_twice(filled: Shell, tmp_path: Path) -> None:
    file = str(tmp_path / "all.jsonl.gz")
    assert filled("export", file).out == f"5 events up to position 5 to {file}\n"
    assert filled("import", file, "--store", "b").out.startswith("5 events stored (source store:")
    again = filled("import", file, "--store", "b", "--json").documents
    assert [(d["events"], d["skipped"], d["duplicates"]) for d in again] == [(0, 5, 0)]
    assert "5 were there already" in filled("import", file, "--store", "b").out
    filled("export", file, "--stream", "other", "--force")
    assert "0 events stored, 1 duplicate left out" in filled("import", file, "--store", "b").out
    assert gzip.decompress(Path(file).read_bytes()).startswith(b'{"pyesdb_export":1')


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--stream", "s-0"], [1, 3]),
        (["--prefix", "s-"], [1, 2, 3, 4]),
        (["--type", "T", "--type", "U", "--prefix", "s-1"], [2, 4]),
        (["--tag", "n:2"], [3]),
        (["--after", "1", "--before", "4"], [2, 3]),
    ],
)
def test_export_applies_the_selector_options(
    filled: Shell, tmp_path: Path, options: list[str], expected: list[int]
) -> None:
    (answer,) = filled("export", str(tmp_path / "x"), *options, "--json").documents
    assert positions(tmp_path / "x") == expected
    assert answer["events"] == len(expected)
    assert set(answer) == {"events", "bytes", "digest", "head", "source"}


def test_export_can_be_piped_into_import(filled: Shell) -> None:
    for form in ("jsonl", "cloudevents"):
        out = filled("export", "-", "--format", form, "--json")
        assert json.loads(out.err)["events"] == 5
        taken = filled("import", "-", "--store", form, "--create", stdin=out.out)
        assert taken.out.startswith("5 events stored"), taken
        assert len(filled("read", "--all", "--store", form).lines) == 5
    people = filled("export", "-")
    assert people.out.count("\n") == 7
    assert people.err == "5 events up to position 5 to -\n"


def test_the_output_of_read_can_be_imported(filled: Shell) -> None:
    printed = filled("read", "--all", "--json").out
    assert filled("import", "-", "--store", "b", stdin=printed).out.startswith("5 events stored")
    assert "5 were there" in filled("import", "-", "--store", "b", stdin=printed).out


def test_a_missing_store_is_created_only_on_request(tmp_path: Path) -> None:
    file = tmp_path / "x.jsonl"
    file.write_text('{"stream": "s", "type": "T"}\n', "utf-8")
    new = Shell(tmp_path / "new")
    assert new("import", str(file), "--json", code=3).error["code"] == "database_not_found"
    assert not new.data.exists()
    new("import", str(file), "--create")
    assert new("import", str(file), "--store", "c", "--json", code=3).error["code"] == (
        "store_not_found"
    )
    new("import", str(file), "--store", "c", "--create")
    assert len(new("read", "s", "--store", "c").lines) == 1


def test_file_errors_are_explained(filled: Shell, tmp_path: Path) -> None:
    file = tmp_path / "x.jsonl"
    filled("export", str(file))
    assert "exists" in filled("export", str(file), code=2).err
    filled("export", str(file), "--force")
    whole = file.read_bytes()
    file.write_bytes(b"".join(whole.splitlines(keepends=True)[:3]))
    cut = filled("import", str(file), "--store", "b", "--json", code=2).error
    assert (cut["code"], cut["file"], cut["line"]) == ("truncated_export", str(file), 4)
    assert (cut["stored"], "--allow-partial" in cut["next"]) == (0, True)
    filled("import", str(file), "--store", "b", "--allow-partial")
    file.write_bytes(whole.replace(b'"n":3', b'"n":4'))
    assert filled("import", str(file), "--store", "b", "--json", code=2).error["code"] == (
        "invalid_export"
    )
    file.write_text('{"stream": "s", "type": "T"}\n', "utf-8")
    filled("import", str(file), "--source", "x")
    file.write_text('{"stream": "s", "type": "U"}\n', "utf-8")
    other = filled("import", str(file), "--source", "x", "--json", code=4).error
    assert other["code"] == "source_conflict"
    assert other["next"] == "import into a new store; another --source NAME stores all events again"
    assert "No such file" in filled("export", str(tmp_path / "none" / "x"), code=2).err
    filled("import", str(tmp_path / "none"), code=2)
    filled("export", str(tmp_path / "y"), "--format", "csv", code=2)


def test_an_unsorted_dump_or_a_damaged_one_stores_nothing(shell: Shell, tmp_path: Path) -> None:
    file, start = tmp_path / "dump.csv", "seq_id,stream_id,type,data\n7,a,T,{}\n"
    file.write_text(f"{start}3,a,T,{{}}\n", "utf-8")
    assert "Nothing was stored" in shell("import", str(file), "--create", code=2).err
    unsorted = shell("import", "-", "--json", stdin=file.read_bytes(), code=2).error
    assert (unsorted["code"], unsorted["stored"]) == ("invalid_export", 0)
    assert "ORDER BY seq_id" in unsorted["message"]
    assert unsorted["next"] == "sort the file, then import it"
    file.write_text(f"{start}x,a,T,{{}}\n", "utf-8")
    damaged = shell("import", str(file), "--json", code=2).error
    assert "line 3: seq_id must be an integer" in damaged["message"]
    assert damaged["next"].endswith("then repeat the import")


def test_a_terminal_shows_a_progress_bar(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    for as_json in (False, True):
        with (
            click.Context(click.Command("x"), obj=Settings(json=as_json)),
            progress.progress("importing") as bar,
        ):
            bar.at(0, 0)
            bar.at(50, 100)
            bar.at(100, 100)
            bar.wait("finishing")
        captured = capsys.readouterr()
        assert captured.out == ""
        assert ("importing" in captured.err) is not as_json
        assert ("finishing" in captured.err) is not as_json


def test_there_is_no_progress_bar_without_a_terminal(filled: Shell, tmp_path: Path) -> None:
    answer: Any = filled("export", str(tmp_path / "x"))
    assert answer.err == ""


def test_the_command_line_offers_every_export_format() -> None:
    assert words.FORMATS == exporting.FORMATS


TABLE = """tenant_id,aggregate_id,event_type,doc,created_at,it's $(x)
17,a,T,{},2021-03-04 12:00:00,1
18,a,T,{},2021-03-04 12:00:00,1
"""


def test_a_first_attempt_prints_the_command_that_works(shell: Shell, tmp_path: Path) -> None:
    (file := tmp_path / "my events.csv").write_text(TABLE, "utf-8")
    attempt = "import", str(file), "--create", "--store", "shop"
    command = shell(*attempt, code=2).err.partition("Check and run: ")[2]
    assert "--column data=doc" in shell(*attempt, "--json", code=2).error["command"]
    answer = run_here(*shlex.split(command)[1:])
    assert (answer.out, answer.err) == ("2 events stored in 2 stores (source table)\n", "")
    words = shlex.split(command)[1:]
    words[words.index("--prefix") + 1] = "new-"
    today = run_here(*words, "--no-keep-created", "--json")
    assert [store["store_id"] for store in today.documents[0]["stores"]] == ["new-17", "new-18"]
    assert today.documents[0]["redated"] == 2


def test_a_stream_with_a_limit_needs_a_choice(shell: Shell, tmp_path: Path) -> None:
    file = str(tmp_path / "export.jsonl")
    with pyesdb.open(":memory:") as db:
        db.store().append("s", [pyesdb.NewEvent("T") for _ in range(3)])
        db.store().set_stream_metadata("s", max_count=2)
        export_events(db.store(), file)
    attempt = "import", file, "--create", "--store"
    assert "--limits keep" in " ".join(shell(*attempt, "kept", code=2).err.split())
    shell(*attempt, "kept", "--limits", "keep")
    shell(*attempt, "dropped", "--limits", "drop", "--no-keep-versions")
    for store, version in ("kept", 1), ("dropped", 0):
        assert shell("read", "s", "--store", store, "--json").documents[0]["version"] == version


@pytest.mark.parametrize(
    "words",
    [
        "- --prefix t-",
        "- --store-by t --keep-versions",
        "- --store-by t --limits keep",
        "kurrentdb://127.0.0.1:1 --no-keep-versions",
        "- --store-by t --store shop",
        "- --column stream",
        "kurrentdb://127.0.0.1:1 --keep-created",
    ],
)
def test_an_option_that_cannot_apply_is_refused(filled: Shell, words: str) -> None:
    option = words.rpartition(" --")[2].split()[0]
    assert f"--{option}" in filled("import", *words.split(), code=2).err


@pytest.mark.parametrize("stream", [["--column", "stream=key"], ["--column=stream=key"]])
def test_the_suggestion_joins_a_stream_that_the_user_has_named(
    shell: Shell, tmp_path: Path, stream: list[str]
) -> None:
    (file := tmp_path / "x.csv").write_text("aggregate_type,key,type\nA,1,T\nB,1,T\n", "utf-8")
    command = shell("import", str(file), "--create", *stream, "--json", code=2).error["command"]
    assert "--keep-created" not in command
    run_here(*shlex.split(command)[1:])
    assert [e["stream"] for e in shell("read", "--all", "--json").documents] == ["A-1", "B-1"]


@pytest.mark.parametrize(
    "target", ["--create", "--create --store shop", "--store-by type --prefix t-"]
)
def test_a_dry_run_creates_nothing(tmp_path: Path, target: str) -> None:
    (file := tmp_path / "x.csv").write_text('stream,type,data\ns,T,"[""\x9b""]"\n', "utf-8")
    new = Shell(tmp_path / "new")
    words = "import", str(file), *target.split()
    out = new(*words, "--dry-run").out
    assert out.startswith("1 event would be stored")
    assert "T in stream s of store" in out
    assert "\x9b" not in out
    assert not new.data.exists()
    new("store", "create", "other")
    stores = new("store", "list", "--json").out
    (dry,) = new(*words, "--dry-run", "--json").documents
    assert new("store", "list", "--json").out == stores
    assert dry["first_events"][0]["data"] == '["\x9b"]'
    assert new(*words, "--json").documents[0]["events"] == dry["events"] == 1
    assert "1 was there already" in new(*words, "--dry-run").out

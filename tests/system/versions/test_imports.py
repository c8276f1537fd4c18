"""Imports that the released version began go on with today's."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import pyesdb
from pyesdb.transfer import import_events
from tests.support.versions.fixtures import Start

pytestmark = pytest.mark.slow

IMPORT = "import_events(db.create_store('a', exist_ok=True), {!r}, source_id={!r})"
STORED = "[event.json()['n'] for event in db.store('a').read('s')]"


def imported(start: Start, version: str, data: Path, file: Path, source: str | None) -> list[int]:
    """What the store has after one more import by a process of that version."""
    process = start(version)
    process("from pyesdb.transfer import import_events")
    process(f"db = pyesdb.open({str(data)!r}, durability='os')")
    try:
        process(IMPORT.format(str(file), source))
        return process(STORED)
    finally:
        process("db.close()")


@pytest.mark.parametrize("ids", [False, True])
@pytest.mark.parametrize("source", [None, "nightly"])
def test_a_growing_file_is_imported_by_the_old_and_then_the_new_version(
    start: Start, tmp_path: Path, source: str | None, ids: bool
) -> None:
    file = tmp_path / "x.jsonl"
    for count in range(2, 8):
        documents = [{"stream": "s", "type": "T", "data": {"n": n}} for n in range(count)]
        if ids:
            for n, document in enumerate(documents):
                document["id"] = f"0198b6f0-0000-7000-8000-00000000000{n}"
        file.write_text("".join(json.dumps(one) + "\n" for one in documents), "utf-8")
        version = "1a16b51" if count < 5 else "today"
        found = imported(start, version, tmp_path / "data", file, source)
        assert found == list(range(count))


def test_a_rewritten_file_resumes_where_the_released_version_stopped(
    start: Start, tmp_path: Path
) -> None:
    file = tmp_path / "x.jsonl"
    documents = [{"stream": "s", "type": "T", "data": {"n": n}} for n in range(5)]
    file.write_text("".join(json.dumps(one) + "\n" for one in documents[:3]), "utf-8")
    assert imported(start, "1a16b51", tmp_path / "data", file, None) == [0, 1, 2]
    lines = [json.dumps(one, separators=(",", ":")) + "\r\n" for one in documents]
    file.write_bytes("".join(lines).encode("utf-8-sig"))
    assert imported(start, "today", tmp_path / "data", file, None) == [0, 1, 2, 3, 4]


def test_an_import_of_cloudevents_resumes_across_versions(start: Start, tmp_path: Path) -> None:
    file = tmp_path / "x.jsonl"
    for count, version in ((1, "1a16b51"), (3, "1a16b51"), (4, "today"), (6, "today")):
        events = [
            {"specversion": "1.0", "id": f"{n}", "source": "/x", "type": "T", "subject": "s",
             "time": f"2024-01-31T12:00:0{n}+02:00", "data": {"n": n}}
            for n in range(count)
        ]  # fmt: skip
        file.write_text("".join(json.dumps(one) + "\n" for one in events), "utf-8")
        assert imported(start, version, tmp_path / "data", file, None) == list(range(count))


ODD = [b"", b"{", b'{"a": NaN}', b'"\xff"', b"\n1", b'{"a":1,"a":2}', b"1e400"]


@pytest.mark.parametrize("kind", ["application/json", "application/jsonlines", "text/plain"])
def test_an_export_of_the_released_version_is_imported_whole(
    start: Start, tmp_path: Path, kind: str
) -> None:
    """Also events that say JSON and are none: that version stored them."""
    older = start("1a16b51")
    older("from pyesdb.transfer import export_events")
    older(f"db = pyesdb.open({str(tmp_path / 'data')!r}, durability='os')")
    older(f"events = [NewEvent('T', data, content_type={kind!r}) for data in {ODD!r}]")
    older("db.store().append('s', events)")
    older("ids = [str(event.id) for event in events]")
    older(f"export_events(db.store(), {str(tmp_path / 'odd.jsonl')!r})")
    ids = older("ids")
    older("db.close()")
    with pyesdb.open(tmp_path / "new", durability="os") as db:
        assert import_events(db.store(), tmp_path / "odd.jsonl").events == len(ODD)
        found = db.store().read("s").to_list()
    assert [(event.data, event.content_type) for event in found] == [(data, kind) for data in ODD]
    assert [str(event.id) for event in found] == ids


def test_an_import_that_has_ignored_created_is_resumed(start: Start, tmp_path: Path) -> None:
    """The shorter file does not match the seal, so its events are compared with the stored ones."""
    file = tmp_path / "x.csv"
    for count, version, stored in (3, "11d2fca5", 3), (2, "today", 3), (5, "today", 5):
        rows = [f's,T,{n + 1:032},"{{""n"":{n}}}",2021-03-04 12:00:00+00\n' for n in range(count)]
        file.write_text("stream,type,id,data,created\n" + "".join(rows), "utf-8")
        assert imported(start, version, tmp_path / "data", file, None) == list(range(stored))

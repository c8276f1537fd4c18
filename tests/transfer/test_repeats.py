"""A file without a header, imported again: repeated, grown, corrected, rewritten, or another."""

import io
import json
from collections.abc import Callable
from hashlib import blake2b
from pathlib import Path
from typing import Any
from uuid import NAMESPACE_URL, uuid4, uuid5

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.transfer import InvalidExport, SourceConflict, import_events
from tests.support.transfer.fixtures import lines

Documents = list[dict[str, Any]]


def readings(*values: int, **more: object) -> Documents:
    """What a meter says, without ids: two readings may be equal."""
    return [{"stream": "meter-7", "type": "Read", "data": {"kwh": kwh}, **more} for kwh in values]


def named(documents: Documents) -> Documents:
    return [{**document, "id": str(uuid4())} for document in documents]


def stored(store: pyesdb.Store) -> list[int]:
    return [event.json()["kwh"] for event in store.read("meter-7", missing_ok=True)]


OTHERS = {
    "equal first and last lines": ((0, 3, 5, 0), (0, 4, 1, 0)),
    "the same, and longer": ((0, 3, 0), (0, 9, 0, 2)),
    "the same, and shorter": ((0, 3, 5, 0), (0, 3, 0)),
    "equal up to the last line": ((0, 3, 5), (0, 3, 6)),
    "the same readings in another order": ((0, 3, 5, 0), (0, 5, 3, 0)),
}


@pytest.mark.parametrize("piped", [False, True])
@pytest.mark.parametrize("name", OTHERS)
def test_another_file_with_the_same_beginning_is_never_skipped(
    store: pyesdb.Store, tmp_path: Path, name: str, piped: bool
) -> None:
    first, second = OTHERS[name]
    import_events(store, lines(tmp_path / "1", *readings(*first)))
    file = lines(tmp_path / "2", *readings(*second))
    with pytest.raises(SourceConflict, match="another file"):
        import_events(store, Pipe(file.read_bytes()) if piped else file)
    assert stored(store) == list(first)
    assert import_events(store, file, source_id="day 2").events == len(second)
    assert stored(store) == [*first, *second]


class Pipe(io.BytesIO):
    """It can be read once."""

    def seekable(self) -> bool:
        return False


@pytest.mark.parametrize("piped", [False, True])
def test_importing_a_grown_file_again_stores_only_the_new_events(
    store: pyesdb.Store, tmp_path: Path, piped: bool
) -> None:
    file = tmp_path / "x"
    for count, new in ((3, 3), (3, 0), (5, 2), (9, 4)):
        content = lines(file, *readings(*range(count))).read_bytes()
        result = import_events(store, Pipe(content) if piped else file)
        assert (result.events, result.skipped, result.position) == (new, count - new, count)
        assert stored(store) == list(range(count))


def test_a_shorter_file_with_the_same_events_is_recognized(
    store: pyesdb.Store, tmp_path: Path
) -> None:
    for count in (5, 2):
        import_events(store, lines(tmp_path / "x", *readings(*range(count))))
    assert stored(store) == [0, 1, 2, 3, 4]
    store.truncate_stream("meter-7", before_version=2)
    with pytest.raises(SourceConflict):  # they may be another meter's: nothing proves it any more
        import_events(store, lines(tmp_path / "x", *readings(0, 1)))


REWRITES: dict[str, Callable[[Documents], bytes]] = {
    "compact": lambda found: written(found, separators=(",", ":")),
    "ends of Windows": lambda found: written(found, end="\r\n"),
    "with blanks": lambda found: written(found, separators=(" , ", " : ")),
    "other order of keys": lambda found: written(found, sort_keys=True),
    "with a byte order mark": lambda found: b"\xef\xbb\xbf" + written(found),
    "UTF-16": lambda found: written(found).decode().encode("utf-16"),
    "other numbers": lambda found: written(found).replace(b'": 1}', b'": 1.0}'),
    "an array": lambda found: json.dumps(found).encode(),
    "over several lines": lambda found: written(found, indent=2),
    "no end": lambda found: written(found).rstrip(),
}


def written(documents: Documents, end: str = "\n", **how: Any) -> bytes:
    return "".join(json.dumps(document, **how) + end for document in documents).encode()


@pytest.mark.parametrize("ids", [False, True])
@pytest.mark.parametrize("name", REWRITES)
def test_a_file_that_another_program_rewrote_is_resumed(
    store: pyesdb.Store, tmp_path: Path, name: str, ids: bool
) -> None:
    documents = readings(0, 1, 2, 3, metadata={"by": "ü"})
    documents = named(documents) if ids else documents
    lines(tmp_path / "x", *documents[:2])
    first = import_events(store, tmp_path / "x")
    (tmp_path / "x").write_bytes(REWRITES[name](documents))
    second = import_events(store, tmp_path / "x")
    assert (second.events, second.skipped, second.source) == (2, 2, first.source)
    assert stored(store) == [0, 1, 2, 3]


def test_a_repaired_line_is_stored_with_the_others(store: pyesdb.Store, tmp_path: Path) -> None:
    content = written(readings(0, 1)) + b"{oops}\n" + written(readings(3))
    (tmp_path / "x").write_bytes(content)
    with pytest.raises(InvalidExport, match="line 3"):
        import_events(store, tmp_path / "x")
    mended = written(readings(0, 1, 2, 3), separators=(",", ":"), end="\r\n")
    (tmp_path / "x").write_bytes(mended)
    assert import_events(store, tmp_path / "x").events == 4
    assert stored(store) == [0, 1, 2, 3]


@pytest.mark.parametrize("ids", [False, True])
def test_a_correction_of_a_stored_event_is_reported(
    store: pyesdb.Store, tmp_path: Path, ids: bool
) -> None:
    documents = named(readings(0, 1, 2)) if ids else readings(0, 1, 2)
    import_events(store, lines(tmp_path / "x", *documents))
    documents[1]["data"] = {"kwh": 7}
    what = "other content" if ids else "never stored"
    with pytest.raises(SourceConflict, match=f"event 2 .+ {what}"):
        import_events(store, lines(tmp_path / "x", *documents, *readings(3)))
    del documents[1]
    with pytest.raises(SourceConflict):
        import_events(store, lines(tmp_path / "x", *documents, *readings(3, 4)))
    assert stored(store) == [0, 1, 2]


@pytest.mark.parametrize("count", [3, 5, 40, 3000])
def test_a_file_whose_beginning_was_changed_is_not_stored_again(
    store: pyesdb.Store, tmp_path: Path, count: int
) -> None:
    documents = readings(*range(count))
    import_events(store, lines(tmp_path / "x", *documents))
    grown = [*documents, *readings(count)]
    for changed in (readings(99) + grown[1:], grown[1:], readings(99) + grown):
        with pytest.raises(SourceConflict, match="another beginning"):
            import_events(store, lines(tmp_path / "x", *changed))
    assert len(stored(store)) == count
    assert import_events(store, lines(tmp_path / "x", *grown)).events == 1
    assert import_events(store, tmp_path / "x", source_id="all of it").events == count + 1


@pytest.mark.parametrize("changed", [(9, 1, 2), (0, 9, 2)], ids=["first", "later"])
def test_a_conflict_advises_a_new_store_because_another_name_stores_events_twice(
    store: pyesdb.Store, tmp_path: Path, changed: tuple[int, ...]
) -> None:
    import_events(store, lines(tmp_path / "x", *readings(0, 1, 2)))
    file = lines(tmp_path / "x", *readings(*changed))
    with pytest.raises(
        SourceConflict, match=r"Nothing from this file was stored\. Use a new store"
    ):
        import_events(store, file)
    assert stored(store) == [0, 1, 2]
    import_events(store, file, source_id="another")
    assert stored(store) == [0, 1, 2, *changed]


def test_two_small_files_may_contain_the_same_event_if_it_has_no_id_or_time(
    store: pyesdb.Store, tmp_path: Path
) -> None:
    for first in (1, 2, 3):
        assert import_events(store, lines(tmp_path / "x", *readings(first, 0))).events == 2
    timed = readings(0, time="2024-01-31T12:00:00Z")
    file = lines(tmp_path / "x", *readings(4), *timed)
    assert import_events(store, file, keep_created=False).events == 2
    with pytest.raises(SourceConflict, match="another beginning"):
        import_events(store, lines(tmp_path / "x", *readings(5), *timed))


def test_events_that_the_target_has_removed_are_not_stored_again(
    store: pyesdb.Store, tmp_path: Path
) -> None:
    """Meters keep their readings for a while; their file grows for years."""
    import_events(store, lines(tmp_path / "x", *readings(*range(6))))
    store.truncate_stream("meter-7", before_version=6)
    assert import_events(store, lines(tmp_path / "x", *readings(*range(8)))).events == 2
    store.delete_stream("meter-7")
    assert import_events(store, lines(tmp_path / "x", *readings(*range(9)))).events == 1
    assert stored(store) == [8]


def stored_by_0_1_0(store: pyesdb.Store, file: Path, count: int, source: str | None = None) -> None:
    """What version 0.1.0 left: it tracked the number of a line under a name made of the
    bytes of the first one, and gave ids made of the bytes of each."""
    raw = file.read_bytes().splitlines(keepends=True)[:count]
    source = source or f"lines:{blake2b(raw[0], digest_size=12).hexdigest()}"
    events = [
        NewEvent(
            document["type"],
            document["data"],
            id=uuid5(NAMESPACE_URL, f"{source}\n{number}\n{line.decode()}"),
        )
        for number, line in enumerate(raw, 1)
        for document in [json.loads(line)]
    ]
    store.append("meter-7", events, tracking=(source, count))


@pytest.mark.parametrize("source", [None, "nightly"])
@pytest.mark.parametrize("name", ["compact", "ends of Windows", "no end"])
def test_an_import_that_version_0_1_0_began_is_resumed(
    store: pyesdb.Store, tmp_path: Path, name: str, source: str | None
) -> None:
    file = lines(tmp_path / "x", *readings(*range(5)))
    stored_by_0_1_0(store, file, 3, source)
    assert import_events(store, file, source_id=source).events == 2
    assert import_events(store, file, source_id=source).skipped == 5
    file.write_bytes(REWRITES[name](readings(*range(6))))
    assert import_events(store, file, source_id=source).events == 1
    assert stored(store) == [0, 1, 2, 3, 4, 5]


def test_an_import_of_version_0_1_0_is_compared_line_by_line(
    store: pyesdb.Store, tmp_path: Path
) -> None:
    stored_by_0_1_0(store, lines(tmp_path / "1", *readings(0, 3, 5, 0)), 4)
    with pytest.raises(SourceConflict, match="event 2 "):
        import_events(store, lines(tmp_path / "2", *readings(0, 4, 1, 0, 8)))
    rewritten = written(readings(0, 3, 5, 0, 8), separators=(",", ":"), end="\r\n")
    (tmp_path / "1").write_bytes(rewritten)
    assert import_events(store, tmp_path / "1").events == 1
    assert stored(store) == [0, 3, 5, 0, 8]


def test_the_ids_of_imported_events_never_change(store: pyesdb.Store, tmp_path: Path) -> None:
    """A repeated import finds the stored events by these ids."""
    file = lines(tmp_path / "x", *readings(0, 1))
    import_events(store, file)
    first, second = file.read_bytes().splitlines(keepends=True)
    name = f"lines:{blake2b(first, digest_size=12).hexdigest()}"
    last = store.read("meter-7", backwards=True).first()
    assert last.id == uuid5(NAMESPACE_URL, f"{name}\n2\n{second.decode()}")


def test_a_killed_import_is_resumed_from_the_stored_events(
    store: pyesdb.Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The proof is written at the end, after the batches."""
    from pyesdb.transfer.repeats import DeduplicatedFile

    file = lines(tmp_path / "x", *readings(*range(6)))
    with monkeypatch.context() as killed:
        killed.setattr(DeduplicatedFile, "on_stored", lambda *_: None)
        import_events(store, file, batch=4)
    with pytest.raises(SourceConflict, match=r"event 6 .+ never stored"):
        import_events(store, lines(tmp_path / "y", *readings(*range(5), 9)))
    assert import_events(store, lines(file, *readings(*range(7)))).events == 1
    assert stored(store) == list(range(7))


def test_a_frozen_store_recognizes_events_that_it_already_has(tmp_path: Path) -> None:
    file = lines(tmp_path / "x", *readings(0, 1, 2))
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        store = db.create_store("a")
        stored_by_0_1_0(store, file, 3)
        db.freeze_store("a")
        assert import_events(store, file).skipped == 3
        db.thaw_store("a")
        assert import_events(store, lines(file, *readings(0, 1, 2, 3))).events == 1

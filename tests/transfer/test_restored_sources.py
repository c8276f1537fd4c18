"""A transfer from a restored store continues or is refused. It stores no event twice."""

from collections.abc import Iterator
from datetime import UTC, datetime
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.transfer import ImportResult, SourceConflict, copy_events, export_events, import_events


class Archive:
    """The store `acme`, and an archive that gets its events by copies or by exports."""

    def __init__(self, db: pyesdb.Database, folder: Path, *, by_file: bool) -> None:
        self.db, self._backup, self._by_file = db, folder / "backup", by_file
        self.store = db.create_store("archive")
        self.keep_versions: bool | None = None
        """False if the archive joins two histories of one stream."""
        db.create_store("acme")

    def write(self, letters: str, store_id: str = "acme") -> None:
        self.db.store(store_id).append("s", [NewEvent("E", letter) for letter in letters])

    def back_up(self) -> None:
        self._backup.unlink(missing_ok=True)
        self.db.backup_store("acme", self._backup)

    def restore(self, as_: str = "acme") -> None:
        self.db.remove_store(as_, missing_ok=True)
        self.db.restore_backup(self._backup, as_=as_)

    def transfer(
        self, store_id: str = "acme", source_id: str | None = None, **options: Any
    ) -> ImportResult:
        rules: Any = {"source_id": source_id, "keep_versions": self.keep_versions}
        if not self._by_file:
            return copy_events(self.db.store(store_id), self.store, **rules, **options)
        export_events(self.db.store(store_id), file := BytesIO(), **options)
        return import_events(self.store, BytesIO(file.getvalue()), **rules)

    @property
    def letters(self) -> str:
        return "".join(event.json() for event in self.store.read_all(hidden=True))


@pytest.fixture(params=["copy", "export"])
def archive(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Archive]:
    with pyesdb.open(":memory:") as db:
        yield Archive(db, tmp_path, by_file=request.param == "export")


@pytest.mark.parametrize(
    ("options", "expected"),
    [({}, "abcdef"), ({"select": select.stream("s")}, "abcdef"), ({"after": 1}, "bcdef")],
)
def test_a_transfer_continues_after_each_restore(
    archive: Archive, options: dict[str, Any], expected: str
) -> None:
    archive.write("ab")
    archive.transfer(**options)
    for shared, new in "cd", "ef":
        archive.write(shared)
        archive.back_up()
        archive.restore()
        archive.write(new)
        assert archive.transfer(**options).events == 2
    assert archive.transfer(**options).events == 0
    assert archive.letters == expected


def test_a_transfer_of_only_shared_events_is_tracked_under_its_own_name(archive: Archive) -> None:
    archive.write("ab")
    archive.back_up()
    archive.restore()
    result = archive.transfer()
    assert archive.store.tracked(result.source) == result.position == 2


def test_the_source_and_its_restore_share_their_progress(archive: Archive) -> None:
    archive.keep_versions = False
    archive.write("ab")
    archive.transfer()
    archive.write("cd")
    archive.back_up()
    archive.restore(as_="other")
    archive.write("x", "other")
    archive.write("e")
    assert archive.transfer("other").events == 3
    assert archive.transfer().events == 1
    assert archive.transfer("other").events == 0
    assert archive.letters == "abcdxe"


@pytest.mark.parametrize("after", [0, 1, 4])
def test_a_target_with_lost_events_is_refused_until_the_caller_accepts_them(
    archive: Archive, after: int
) -> None:
    archive.keep_versions = False
    archive.write("ab")
    archive.back_up()
    archive.write("XY")
    archive.transfer()
    archive.restore()
    archive.write("cde")
    with pytest.raises(SourceConflict, match=r"at position 2\..+Use a new target") as raised:
        archive.transfer(after=after)
    assert (raised.value.position, archive.letters) == (2, "abXY")
    archive.transfer(after=2)
    archive.back_up()
    archive.restore()
    archive.write("f")
    archive.transfer()
    assert archive.letters == "abXYcdef"


def test_an_acceptance_lasts_even_if_it_has_stored_nothing(archive: Archive) -> None:
    archive.keep_versions = False
    archive.write("a")
    archive.back_up()
    archive.write("X")
    archive.transfer()
    archive.restore()
    assert archive.transfer(after=1).events == 0
    archive.write("b")
    archive.transfer()
    assert archive.letters == "aXb"


def test_the_header_of_an_ordinary_store_has_no_new_field(archive: Archive) -> None:
    export_events(archive.db.store("acme"), file := BytesIO())
    assert b"continues" not in file.getvalue()


@pytest.mark.parametrize("first", [{}, {"after": 2}])
def test_a_restored_target_gets_only_the_later_events(
    archive: Archive, first: dict[str, Any]
) -> None:
    archive.write("ab")
    archive.back_up()
    archive.restore(as_="moved")
    archive.store = archive.db.store("moved")
    archive.write("c")
    archive.transfer(**first)
    archive.write("d")
    assert [archive.transfer().events for _ in range(2)] == [1, 0]
    assert archive.letters == "abcd"


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_transfer_back_repeats_no_shared_event(archive: Archive, is_deleted: bool) -> None:
    archive.keep_versions = False
    archive.write("ab")
    archive.back_up()
    archive.restore(as_="moved")
    archive.write("c", "moved")
    archive.store = archive.db.store("acme")
    if is_deleted:
        archive.store.delete_stream("s")
        for source_id in None, "own":
            with pytest.raises(SourceConflict, match="lacks event 1"):
                archive.transfer("moved", source_id)
        archive.transfer("moved", "own", after=2)
    archive.transfer("moved", "own" if is_deleted else None)
    assert archive.letters == "abc"


@pytest.mark.parametrize("erasure", ["person", "person returns", "deletion", "redaction"])
def test_an_own_source_name_brings_back_no_erased_value(archive: Archive, erasure: str) -> None:
    store = archive.store = archive.db.store("acme")
    archive.db.update_store("acme", allow_redaction=True)
    archive.write("a")
    store.append("person", NewEvent("Joined", {"name": "Ada"}))
    store.append("other", NewEvent("E", "x"))
    archive.back_up()
    archive.restore(as_="before")
    if erasure == "redaction":
        store.redact(2, data={"name": ""}, reason="request")
        store.truncate_stream("person", before_version=1)
    elif erasure == "deletion":
        store.delete_stream("person")
    else:
        store.erase_person("p1", streams=["person"], reason="request", with_copies=False)
    if erasure == "person returns":
        store.append("person", NewEvent("Joined", {"name": "Bo"}))
    store.truncate_stream("s", before_version=1)
    store.scavenge()
    with pytest.raises(SourceConflict, match=r"event 2 of 'person'.+may have been erased"):
        archive.transfer("before", "undo")
    assert store.tracked("undo") is None
    archive.transfer("before", "undo", select=select.stream("s"))
    assert all(b"Ada" not in event.data for event in store.read_all(hidden=True))
    assert [event.json() for event in store.read("s")] == ["a"]


def test_a_redaction_of_another_event_does_not_drop_a_truncated_one(archive: Archive) -> None:
    store = archive.store = archive.db.store("acme")
    archive.db.update_store("acme", allow_redaction=True)
    archive.write("ab")
    store.append("person", NewEvent("E", {"name": "Ada"}))
    archive.back_up()
    archive.restore(as_="before")
    store.redact(3, data={"name": ""}, reason="request")
    store.truncate_stream("s", before_version=1)
    with pytest.raises(SourceConflict, match=r"event 1 of 's'.+may have been erased"):
        archive.transfer("before", "undo")
    archive.transfer("before", "undo", select=select.stream("s"), before=2)
    assert [event.json() for event in store.read("s")] == list("ba")


@pytest.mark.parametrize("keep_versions", [None, False])
def test_the_truncated_last_events_of_a_stream_return(
    archive: Archive, keep_versions: bool | None
) -> None:
    archive.keep_versions = keep_versions
    time = datetime(2021, 3, 4, tzinfo=UTC)
    archive.db.store("acme").append("s", [NewEvent("E", letter, time=time) for letter in "abc"])
    archive.back_up()
    archive.restore(as_="before")
    archive.store = archive.db.store("acme")
    archive.store.truncate_stream("s", before_version=3)
    results = [archive.transfer("before", name) for name in ("undo", "undo", "again")]
    assert [(result.events, result.duplicates) for result in results] == [(3, 0), (0, 0), (0, 3)]
    assert [event.json() for event in archive.store.read("s")] == list("abc")


def test_a_selection_brings_a_deleted_stream_back_into_a_restored_target(archive: Archive) -> None:
    archive.write("ab")
    archive.back_up()
    archive.restore(as_="moved")
    archive.store = archive.db.store("moved")
    archive.store.delete_stream("s")
    assert archive.transfer(select=select.stream("s")).events == 2


@pytest.mark.parametrize("is_scavenged", [False, True])
def test_lost_events_return_only_under_an_own_source_name(
    archive: Archive, is_scavenged: bool
) -> None:
    archive.write("abcd")
    archive.back_up()
    archive.restore(as_="before")
    archive.store = archive.db.store("acme")
    assert archive.transfer("before").warnings == ()
    archive.store.truncate_stream("s", before_version=2)
    if is_scavenged:
        archive.store.scavenge()
    with pytest.raises(SourceConflict, match=r"lacks event 1 of 's'.+with after=4"):
        archive.transfer("before")
    results = [archive.transfer("before", "undo") for _ in range(2)]
    assert [(result.events, len(result.warnings)) for result in results] == [(2, 0), (0, 0)]
    assert [event.json() for event in archive.store.read("s")] == list("cdab")


def test_a_named_transfer_brings_back_no_tombstoned_or_later_erased_events(
    archive: Archive,
) -> None:
    archive.write("ab")
    archive.db.store("acme").append("person", NewEvent("E", "x"))
    archive.back_up()
    archive.restore(as_="moved")
    archive.store = archive.db.store("acme")
    archive.store.tombstone_stream("person")
    archive.store.scavenge()
    assert "left out" in archive.transfer("moved", "nightly").warnings[0]
    archive.store.truncate_stream("s", before_version=1)
    archive.db.store("moved").append("s", NewEvent("E", "c"))
    assert archive.transfer("moved", "nightly").events == 1


@pytest.mark.parametrize(
    ("options", "expected"), [({"source_id": "all"}, "bac"), ({"after": 2}, "bc")]
)
def test_a_transfer_into_a_restore_that_lacks_events_needs_a_choice(
    archive: Archive, options: dict[str, Any], expected: str
) -> None:
    archive.write("ab")
    archive.back_up()
    archive.restore(as_="replica")
    archive.store = archive.db.store("replica")
    archive.store.truncate_stream("s", before_version=1)
    archive.write("c")
    with pytest.raises(SourceConflict, match="lacks event 1"):
        archive.transfer()
    assert archive.store.stats().position == 2
    archive.transfer(**options)
    assert archive.transfer(source_id=options.get("source_id")).events == 0
    assert [event.json() for event in archive.store.read("s")] == list(expected)


def lose_copied_events(archive: Archive) -> None:
    """The name `nightly` has stored "abXY", and the source is set back to "ab"."""
    archive.write("ab")
    archive.back_up()
    archive.write("XY")
    archive.transfer(source_id="nightly")
    archive.restore()


@pytest.mark.parametrize("is_deleted", [False, True])
def test_an_own_name_is_refused_although_the_target_hides_the_stream(
    archive: Archive, is_deleted: bool
) -> None:
    lose_copied_events(archive)
    if is_deleted:
        archive.store.delete_stream("s")
    else:
        archive.store.truncate_stream("s", before_version=1)
    assert archive.transfer(source_id="nightly").warnings == ()
    archive.write("cde")
    with pytest.raises(SourceConflict, match="lacks its event at position 4"):
        archive.transfer(source_id="nightly")
    assert archive.letters == "abXY"
    archive.keep_versions = False
    archive.transfer(source_id="nightly-2", after=2)
    assert archive.letters == "abXYcde"


def test_an_own_name_is_refused_if_the_target_has_scavenged_the_stream(archive: Archive) -> None:
    lose_copied_events(archive)
    archive.store.delete_stream("s")
    archive.store.scavenge()
    archive.write("cde")
    with pytest.raises(SourceConflict, match="the events after position 2 if"):
        archive.transfer(source_id="nightly")


def test_an_own_name_notices_a_second_restore(archive: Archive) -> None:
    archive.write("a")
    archive.back_up()
    archive.restore()
    lose_copied_events(archive)
    archive.store.delete_stream("s")
    archive.write("cde")
    with pytest.raises(SourceConflict, match="lacks its event at position 5"):
        archive.transfer(source_id="nightly")


@pytest.mark.parametrize("is_scavenged", [False, True])
def test_an_own_name_continues_after_restores_that_lose_nothing(
    archive: Archive, is_scavenged: bool
) -> None:
    for letter in "abcdef":
        archive.write(letter)
        result = archive.transfer(source_id="nightly")
        assert (result.events, result.warnings) == (1, ())
        archive.store.delete_stream("s")
        if is_scavenged:
            archive.store.scavenge()
        if letter in "ace":
            archive.back_up()
            archive.restore()


def test_an_own_name_continues_after_the_lost_events_were_copied_back(archive: Archive) -> None:
    lose_copied_events(archive)
    copy_events(archive.store, archive.db.store("acme"), after=2)
    archive.store.delete_stream("s")
    archive.write("c")
    result = archive.transfer(source_id="nightly")
    assert (result.events, result.warnings) == (1, ())


def test_an_own_name_of_a_restored_source_may_change_its_selection(archive: Archive) -> None:
    archive.write("a")
    archive.back_up()
    archive.restore()
    archive.write("b")
    archive.transfer(source_id="nightly", select=select.stream("s"))
    archive.store.delete_stream("s")
    archive.store.scavenge()
    assert archive.transfer(source_id="nightly").warnings == ()


def test_an_own_name_notices_a_restore_without_events(archive: Archive) -> None:
    archive.back_up()
    archive.write("X")
    archive.transfer(source_id="nightly")
    archive.store.delete_stream("s")
    archive.restore()
    archive.write("ab")
    with pytest.raises(SourceConflict, match="lacks its event at position 1"):
        archive.transfer(source_id="nightly")

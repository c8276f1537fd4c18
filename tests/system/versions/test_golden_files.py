"""What each release has left on a disk opens whole: `tests/support/golden/files.py` lists it."""

import json
import pickle
import shutil
import tarfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from functools import cache
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.engine.node.directory import FORMAT
from pyesdb.runtime.telemetry.clock import set_source
from pyesdb.transfer import export_events, import_events
from tests.support.cli.fixtures import run_here
from tests.support.contract.erasing import found
from tests.support.golden import files
from tests.support.golden.files import describe_database, describe_store, describe_visible
from tests.support.golden.look import HERE, UNRELEASED

ARCHIVES = [
    path.name.removeprefix("files-").removesuffix(".tar.xz")
    for path in sorted(HERE.glob("files-*.tar.xz"))
]
"""Each is named after its format and the version of its release."""
FIRST = "1-0.1.0"
WITHOUT_ENCRYPTION = "5-0.3.0", "6-0.5.0"
"""Encrypted files do not compress, so each format has only one."""
SINCE_FORMAT_7 = [name for name in ARCHIVES if int(name.partition("-")[0]) >= 7]
REENCODED = (f"files-{FIRST}", "cloudevents"), (f"files-{FIRST}", "rewritten")
"""Imports whose remaining events that release would have stored with other bytes."""


@dataclass
class Release:
    """The files of one archive. A test changes only its own copies."""

    folder: Path
    expected: dict[str, Any]

    def copy(self, name: str) -> Path:
        """Copy a file or a folder to the current folder."""
        copy = shutil.copytree if (self.folder / name).is_dir() else shutil.copy
        return Path(copy(self.folder / name, Path.cwd() / name))

    def open(self, name: str = "data", **options: Any) -> pyesdb.Database:
        return pyesdb.open(self.copy(name), durability="os", **options)


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Path]]:
    root = tmp_path_factory.mktemp("golden")

    @cache
    def unpack_once(name: str) -> Path:
        with tarfile.open(HERE / f"{name}.tar.xz") as tar:
            tar.extractall(root / name)
        return root / name

    yield unpack_once
    shutil.rmtree(root)


@pytest.fixture(params=ARCHIVES)
def release(
    request: pytest.FixtureRequest,
    unpacked: Callable[[str], Path],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Release]:
    """An hour after the files were written: leases have expired, but the trash has not."""
    folder = unpacked(f"files-{request.param}")
    expected = json.loads((folder / "expected.json").read_bytes())
    offset_ns = (expected["written"] + 3600) * 10**9 - time.time_ns()
    monkeypatch.chdir(tmp_path)
    set_source(lambda: time.time_ns() + offset_ns)
    yield Release(folder, expected)
    set_source(None)


def only(*archives: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("release", archives, indirect=True)


def verify(db: pyesdb.Database) -> None:
    for store_id in db.list_stores():
        assert db.store(store_id).verify().problems == ()
    assert operations.verify_catalog(db).problems == ()


def test_every_released_format_has_an_archive() -> None:
    formats = {int(name.partition("-")[0]) for name in ARCHIVES}
    assert sorted(formats) + UNRELEASED == list(range(1, FORMAT + 1))


def test_the_directory_of_a_killed_process_is_whole(release: Release) -> None:
    with release.open() as db:
        assert describe_database(db) == release.expected["stores"]
        verify(db)
    problems = [item for item in operations.doctor("data").findings if item.level == "problem"]
    assert [item for item in problems if item.area != "permissions"] == []  # tar has set those


def test_it_is_whole_for_a_reader_before_its_upgrade(release: Release) -> None:
    with pyesdb.open(release.copy("data"), read_only=True) as db:
        assert describe_database(db) == release.expected["stores"]


def test_its_commands_settings_and_trash_still_apply(release: Release) -> None:
    with release.open() as db:
        assert files.append_once(db.store()).duplicate
        assert db.store().append("s-0", NewEvent("Counted", {"n": 30})).version == 8
        assert list(db.templates()["audited"]["tags"]) == ["audited"]
        assert db.get_store_config("of-template").description == "kept for a day"
        limited = db.store("limited")
        assert (
            limited.read_all(select=pyesdb.select.payload({"n": 7}), hidden=True).first()
            is not None
        )
        with pytest.raises(pyesdb.LimitExceeded):
            limited.append("s", [NewEvent("E") for _ in range(3)])
        with pytest.raises(pyesdb.StoreFrozen):
            db.store("frozen").append("s", NewEvent("E"))
        db.thaw_store("frozen")
        assert db.store("frozen").append("s", NewEvent("E")).version == 1
        assert [trashed.store_id for trashed in db.trash()] == ["removed"]
        assert db.recover_store("removed").version("s") == 0
        with pytest.raises(pyesdb.StoreNotFound):
            db.store("erased").version("s")
        verify(db)


def test_a_subscription_delivers_each_unsettled_event_once(release: Release) -> None:
    """The killed process held one of them."""
    positions = {event[0] for event in release.expected["stores"]["default"]["events"]}
    unsettled = sorted(positions - set(release.expected["settled"]))
    delivered: list[int] = []
    with release.open() as db, db.store().consume("sub", hidden=True) as consumer:
        for _ in unsettled:
            event = consumer.get(30)
            assert event is not None
            delivered.append(event.position)
            consumer.ack(event)
        assert consumer.get(0) is None
    assert sorted(delivered) == unsettled


@pytest.mark.parametrize("form", ["text", "pickle"])
def test_a_cursor_continues_only_its_own_store(release: Release, form: str) -> None:
    if form == "text":
        cursors = map(pyesdb.Cursor.parse, release.expected["cursors"])
    else:
        cursors = pickle.loads((release.folder / "cursors.pickle").read_bytes())
    of_default, of_limited = cursors
    with release.open() as db:
        with db.store().follow(after=of_default) as follower:
            assert next(follower).stream == "once"
        db.store("limited").append("later", NewEvent("E"))
        with db.store("limited").follow(after=of_limited) as follower:
            assert next(follower).stream == "later"
        with pytest.raises(pyesdb.HistoryChanged), db.store().follow(after=of_limited) as follower:
            next(follower)


def test_the_backup_of_a_store_is_whole(release: Release) -> None:
    with pyesdb.open("new", durability="os") as db:
        store = db.restore_backup(release.copy("store.backup"), as_="restored", frozen=False)
        assert describe_store(store) == release.expected["stores"]["default"]
        assert store.append("s-0", NewEvent("E")).version == 8
        verify(db)


def test_a_set_back_to_the_backup_of_a_store_uses_no_position_again(release: Release) -> None:
    backup = release.copy("store.backup")
    with pyesdb.open("new", durability="os") as db:
        store = db.restore_backup(backup, as_="restored", frozen=False)
        undone = store.append("new", NewEvent("E")).position
        store = db.restore_backup(backup, as_="restored", replace=True)
        assert store.append("new", NewEvent("E")).position == undone + 1
        verify(db)


def test_the_backup_of_a_store_gets_later_erasures(release: Release) -> None:
    backup = release.copy("store.backup")
    with pyesdb.open("new", durability="os") as db:
        store = db.restore_backup(backup, as_="restored", frozen=False)
        db.update_store("restored", allow_redaction=True)
        position = next(store.read("s-1")).position
        store.redact(position, whole_data=b"{}", reason="7", keep_snapshots=True, elsewhere_ok=True)
        store.tombstone_stream("s-0")
        expected = [(event.position, event.data) for event in store.read_all(hidden=False)]
        store = db.restore_backup(backup, as_="restored", replace=True)
        assert [(event.position, event.data) for event in store.read_all(hidden=False)] == expected
        assert "s-0" not in {event.stream for event in store.read_all(hidden=True)}
        store.append("new", NewEvent("E"))
        verify(db)


@pytest.mark.slow
def test_the_backups_of_all_stores_are_whole(release: Release) -> None:
    """Only the second backup of `default` has its subscription."""
    answer = run_here("store", "restore", "--from", str(release.copy("backups")), "--data", "new")
    assert answer.code == 0, answer
    with pyesdb.open("new") as db:
        assert describe_database(db) == release.expected["stores"]
        verify(db)


@pytest.mark.parametrize("name", [*files.EXPORTS, "odd.jsonl"])
def test_an_export_is_imported_whole(release: Release, name: str) -> None:
    expected = release.expected["stores"][name.partition(".")[0]]["visible"]
    limits = None if name.endswith(".ce") else "keep"
    with pyesdb.open(":memory:") as db:
        import_events(
            db.store(), release.folder / "exports" / name, limits=limits, subscriptions="leave"
        )
        assert describe_visible(db.store()) == expected


@only(*SINCE_FORMAT_7)
def test_an_export_keeps_the_versions_deletions_and_snapshots_of_streams(release: Release) -> None:
    expected = release.expected["stores"]["default"]["streams"]
    with pyesdb.open(":memory:") as db:
        export = release.folder / "exports/default.jsonl"
        import_events(db.store(), export, limits="keep", subscriptions="leave")
        streams = {name: files.describe_stream(db.store().stream_info(name)) for name in expected}
        assert streams.pop("tombstoned")[2] == "tombstoned"  # its last version is not imported
        assert files.to_json(streams) == {name: expected[name] for name in streams}
        import_events(db.create_store("ledger"), release.folder / "exports/ledger.jsonl")
        assert files.book(db, 1) == 21


@only(*SINCE_FORMAT_7)
@pytest.mark.parametrize("source", ["directory", "backup"])
def test_a_restore_repeats_the_erasure_of_a_person(release: Release, source: str) -> None:
    """The records of the erasure come from the directory, or have passed through its backup."""
    with release.open() if source == "directory" else pyesdb.open("new") as db:
        if source == "backup":
            db.restore_backup(max(release.copy("backups").glob("people/*")))
        store = db.restore_backup(release.copy("people.backup"), replace=True)
        assert files.list_emails(store) == files.EMAILS_WITHOUT_ADA
        store = db.restore_backup("people.backup", replace=True, undo_erasures=True)
        assert files.list_emails(store).count("ada@example.org") == 2
        verify(db)


@only(*SINCE_FORMAT_7)
def test_a_worker_handles_the_pending_tick_of_a_schedule_once(release: Release) -> None:
    with release.open() as db:
        assert files.run_schedule(db) == [release.expected["tick"]]
        assert files.run_schedule(db) == []


@only(*SINCE_FORMAT_7)
def test_a_purge_finds_a_selective_copy(release: Release) -> None:
    with release.open() as db, pytest.raises(pyesdb.ConflictError, match="selected"):
        db.remove_store("limited", purge=True)


@pytest.mark.slow
def test_an_unfinished_import_ends_without_loss_or_duplicates(
    release: Release, subtests: pytest.Subtests
) -> None:
    assert len(release.expected["imports"]) >= 8
    with release.open("imports") as db:
        for store_id, expected in release.expected["imports"].items():
            with subtests.test(store_id):
                case = files.Import(**expected["import"])
                result = case.run(db, store_id, case.last)
                assert (result.events, result.warnings) == (5, ())
                events = db.store(store_id).read_all(hidden=True).to_list()
                if (release.folder.name, store_id) in REENCODED:
                    assert [event.json()["n"] for event in events] == list(range(1, 10))
                else:
                    assert list(map(files.describe_content, events)) == expected["events"]
                assert case.run(db, store_id, case.last).events == 0


@only("5-0.4.0")
def test_an_import_that_has_ignored_created_is_resumed(release: Release) -> None:
    """The shorter file does not match the seal, so its events are compared with the stored ones."""
    case = files.Import(**release.expected["imports"]["created"]["import"])
    shorter = "".join(case.first.splitlines(keepends=True)[:-1])
    with release.open("imports") as db:
        assert case.run(db, "created", shorter).events == 0
        assert case.run(db, "created", case.last).events == 5


@only(*ARCHIVES[2:])
def test_a_worker_continues_its_subscription_and_repeats_no_effect(release: Release) -> None:
    with release.open() as db:
        hall = db.store("hall")
        assert files.run_worker(db) == ["second"]
        hall.reset_subscription("confirmations", after=0)
        assert sorted(files.run_worker(db)) == ["first", "second"]
        for stream in "first", "second":
            assert [event.type for event in hall.read(stream)] == ["Booked", "Confirmed"]


@dataclass
class Subscribed:
    topic: str


@only(*ARCHIVES[1:])
@pytest.mark.parametrize("new_classes", [(), (Subscribed,)], ids=["same classes", "new class"])
def test_a_decider_continues_a_snapshot_whose_events_are_gone(
    release: Release, new_classes: tuple[type, ...]
) -> None:
    with release.open() as db:
        assert files.book(db, 1, *new_classes) == 21


def test_an_aggregate_of_the_eventsourcing_library_continues(release: Release) -> None:
    assert files.record_aggregate(release.copy("data")) == [1, 2, 3, 4]


@only(FIRST)
def test_events_that_would_be_refused_today_are_exported_and_copied(release: Release) -> None:
    """Their content type says JSON, but their data is not."""
    expected = release.expected["stores"]["odd"]["visible"]
    with release.open() as db:
        export_events(db.store("odd"), "odd.jsonl")
        import_events(db.create_store("imported"), "odd.jsonl")
        assert describe_visible(db.store("imported")) == expected
        assert describe_visible(db.copy_store("odd", "copy")) == expected
        verify(db)


@only(FIRST)
def test_a_backup_of_the_first_format_needs_a_rewrite(release: Release) -> None:
    with pyesdb.open("new", durability="os") as db:
        assert db.restore_backup(release.copy("scavenged.backup")).stats().needs_rewrite


@only(FIRST)
def test_a_new_backup_contains_no_data_that_the_first_format_had_scavenged(
    release: Release,
) -> None:
    """Its scavenge left the removed events in free pages of the file."""
    assert found(release.folder / "data", marker="needle needle")
    with release.open() as db:
        db.backup_store("scavenged", "new.backup")
        restored = db.restore_backup("new.backup", as_="restored", frozen=False)
        assert [event.json() for event in restored.read("s")] == ["kept"]
    assert found(Path("new.backup"), marker="needle needle") == {}


@pytest.mark.encryption
@only(*(name for name in ARCHIVES if name not in WITHOUT_ENCRYPTION))
def test_an_encrypted_store_opens_only_with_its_key(release: Release) -> None:
    with release.open("encrypted", config=files.KEYS) as db:
        store = db.store("secret")
        assert describe_store(store) == release.expected["encrypted"]
        assert store.append("s", NewEvent("E")).version == 1
        store.save_subscription("sub", pyesdb.select.everything)
        with store.consume("sub", hidden=True) as consumer:
            consumer.defer(consumer.get(60), until=timedelta(days=1))
        assert store.subscription_info("sub").deferred == 1
        verify(db)
    with pyesdb.open("encrypted") as db, pytest.raises(pyesdb.AccessDenied):
        db.store("secret").version("s")


@pytest.mark.parametrize("medium", ["file", "bucket"])
def test_a_shared_history_survives_a_writer_that_does_not_know_it(
    unpacked: Callable[[str], Path], tmp_path: Path, medium: str
) -> None:
    """In this archive of format 5, `shop` is a copy of `seed`, with a record of that history.

    A release without such records has then backed up `shop`, and copied none of it to `empty`.
    """
    folder = shutil.copytree(unpacked("shared-history-5"), tmp_path / "copy")
    with pyesdb.open(folder / "data", durability="os") as db:
        seed = db.store("seed").info()
        shop = db.store("shop").info()
        db.store("empty").append("s", NewEvent("Other"))
        continues = db.copy_store("empty", "copy").info().continues
        assert [shared.store_id for shared in continues] == ["empty"]
    with pyesdb.open(":memory:") as db:
        if medium == "file":
            db.restore_backup(folder / "shop.backup")
        else:
            operations.restore_store(db, "shop", url=(folder / "bucket").as_uri())
        assert db.store("shop").info().continues == (
            pyesdb.SharedHistory(seed.incarnation, seed.created, 1, "seed"),
            pyesdb.SharedHistory(shop.incarnation, shop.created, 3, "shop"),
        )

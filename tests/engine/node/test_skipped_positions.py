"""The gap of a set-back in a directory: crashes, damage, counts and transfers."""

from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, transfer
from pyesdb.embedded.database import node_of
from pyesdb.engine.node import reconcile
from pyesdb.engine.sqlite import files
from pyesdb.engine.store.offline import commit
from pyesdb.model.commands import append_events, stream_append
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.versions import ANY
from pyesdb.operations import activity, cleanup
from pyesdb.operations.directory_restore import plan_file
from tests.support.clock import Clock
from tests.support.server.repeated_requests import Killed


def append(db: pyesdb.Database, *types: str) -> None:
    for name in types:
        db.store("shop").append(name, NewEvent(name))


@pytest.fixture
def backup(data_dir: Path, tmp_path: Path) -> Path:
    """A backup with the positions 1 and 2. The store has reached position 5 since."""
    with pyesdb.open(data_dir, durability="os") as db:
        db.create_store("shop")
        append(db, "A", "B")
        db.backup_store("shop", tmp_path / "shop.backup")
        append(db, "Undone", "Undone", "Undone")
    return tmp_path / "shop.backup"


@pytest.fixture
def restarted(data_dir: Path, backup: Path) -> Iterator[pyesdb.Database]:
    """The database, opened again after the set-back."""
    with pyesdb.open(data_dir, durability="os") as db:
        db.restore_backup(backup, replace=True)
    with pyesdb.open(data_dir, durability="os") as db:
        yield db


@pytest.mark.parametrize("step", ["", "sealed", "in the trash", "draft identified"])
def test_an_append_just_before_the_seal_counts_also_after_a_crash(
    data_dir: Path, backup: Path, step: str
) -> None:
    def kill(reached: str) -> None:
        if reached == step:
            raise Killed

    with pyesdb.open(data_dir) as db, suppress(Killed), pytest.MonkeyPatch.context() as patch:
        old = node_of(db).runtime("shop")
        close_removed = node_of(db).close_removed

        def append_late(_: object) -> None:
            patch.setattr(node_of(db), "close_removed", close_removed)
            event = "Undone", uuid7_bytes(), None, None, b"{}", b"", ()
            old.submit(append_events(uuid7_bytes(), [stream_append("late", ANY, [event])]), 10)

        patch.setattr(node_of(db), "close_removed", append_late)
        patch.setattr(reconcile, "hook", kill)
        db.restore_backup(backup, replace=True)
    with pyesdb.open(data_dir) as db:
        shop = db.store("shop")
        assert shop.append("s", NewEvent("C")).position == 7
        assert (shop.stats().events, shop.verify().problems) == (3, ())


@pytest.mark.parametrize("is_removed", [False, True])
def test_an_unreadable_store_is_replaced_without_a_gap(
    data_dir: Path, backup: Path, *, is_removed: bool
) -> None:
    (data_dir / "stores" / "shop" / "store.db").write_bytes(b"damage" * 20_000)
    with pyesdb.open(data_dir) as db:
        if is_removed:
            db.remove_store("shop")
        assert db.restore_backup(backup, replace=True).append("s", NewEvent("C")).position == 3


def test_no_position_is_skipped_before_machine_version_8(data_dir: Path, backup: Path) -> None:
    file = data_dir / "stores" / "shop" / "store.db"
    commit.continue_after(file, None, 9, 7)
    with pyesdb.open(data_dir) as db:
        assert db.store("shop").append("s", NewEvent("C")).position == 6


@pytest.mark.parametrize("position", [2, 6])
def test_verify_finds_a_missing_event_next_to_the_gap(
    restarted: pyesdb.Database, data_dir: Path, position: int
) -> None:
    append(restarted, "C", "D")
    restarted.close()
    file = data_dir / "stores" / "shop" / "store.db"
    with closing(files.open_writer(file, durability="os")) as connection:
        connection.execute("DELETE FROM event WHERE position = ?", (position,))
    with pyesdb.open(data_dir) as db:
        problems = db.store("shop").verify().problems
    assert any("no scavenge removed them" in problem.what for problem in problems)


def test_a_long_gap_hides_no_recent_event_from_the_indexes(data_dir: Path, backup: Path) -> None:
    with pyesdb.open(data_dir, durability="os") as db:
        db.store("shop").append("many", [NewEvent("Undone") for _ in range(5000)])
        shop = db.restore_backup(backup, replace=True)
        append(db, "A")
        for events in shop.read("A"), shop.read_all(select=pyesdb.select.event_type("A")):
            assert [event.position for event in events] == [1, 5006]
        assert shop.verify().problems == ()


def test_a_dry_run_does_not_count_the_gap(restarted: pyesdb.Database, backup: Path) -> None:
    assert plan_file(restarted, backup, None, None, replace=True).undone == 0
    append(restarted, "C", "D")
    restarted.store("shop").delete_stream("C")
    restarted.store("shop").scavenge()
    assert plan_file(restarted, backup, None, None, replace=True).undone == 2


def test_monitoring_does_not_count_the_gap(restarted: pyesdb.Database) -> None:
    append(restarted, "C")
    (shop,) = (store for store in activity.sample(restarted).stores if store.store_id == "shop")
    assert (shop.events, shop.appended, shop.position) == (3, 3, 6)


def test_a_clean_up_takes_the_set_back_for_the_last_write(
    data_dir: Path, backup: Path, clock: Clock
) -> None:
    clock.move(days=400)
    with pyesdb.open(data_dir) as db:
        info = db.restore_backup(backup, replace=True).info()
        assert cleanup.read_write_time(db, info) == info.created


def test_an_incremental_export_has_the_new_events(data_dir: Path, backup: Path) -> None:
    first = backup.with_name("first.jsonl")
    second = backup.with_name("second.jsonl")
    with pyesdb.open(data_dir, durability="os") as db:
        head = transfer.export_events(db.store("shop"), first).head
        shop = db.restore_backup(backup, replace=True)
        append(db, "C", "D")
        assert transfer.export_events(shop, second, after=head).events == 2
        target = db.create_store("target")
        transfer.import_events(target, first)
        with pytest.raises(transfer.SourceConflict):  # the target has the undone events
            transfer.import_events(target, second)


def test_a_nightly_copy_continues_past_the_gap(restarted: pyesdb.Database) -> None:
    target = restarted.create_store("target")
    assert transfer.copy_events(restarted.store("shop"), target).events == 2
    append(restarted, "C")
    assert transfer.copy_events(restarted.store("shop"), target).events == 1
    assert [event.type for event in target.read_all()] == ["A", "B", "C"]


def test_a_series_of_exports_continues_past_the_gap(
    restarted: pyesdb.Database, tmp_path: Path
) -> None:
    target = restarted.create_store("target")
    head = 0
    for name in "C", "D", "E":
        file = tmp_path / f"{name}.jsonl"
        head = transfer.export_events(restarted.store("shop"), file, after=head).head
        transfer.import_events(target, file)
        append(restarted, name)
    assert [event.type for event in target.read_all()] == ["A", "B", "C", "D"]


def transfer_increment(store: pyesdb.Store, target: pyesdb.Store, file: Path, after: int) -> int:
    """Export and import the events after a position. Return the export's head."""
    head = transfer.export_events(store, file, after=after, overwrite=True).head
    transfer.import_events(target, file)
    return head


def list_types(store: pyesdb.Store) -> list[str]:
    return [event.type for event in store.read_all()]


def test_a_series_of_exports_gets_the_events_that_a_later_backup_returns(
    data_dir: Path, backup: Path
) -> None:
    file = backup.with_name("export.jsonl")
    with pyesdb.open(data_dir, durability="os") as db:
        target = db.create_store("target")
        db.backup_store("shop", late := backup.with_name("late.backup"))
        head = transfer_increment(db.restore_backup(backup, replace=True), target, file, 0)
        shop = db.restore_backup(late, replace=True)
        append(db, "C")
        transfer_increment(shop, target, file, head)
        assert list_types(target) == ["A", "B", "Undone", "Undone", "Undone", "C"]


def test_a_copy_continues_a_series_that_began_right_after_a_set_back(
    restarted: pyesdb.Database, tmp_path: Path
) -> None:
    shop = restarted.store("shop")
    target = restarted.create_store("target")
    head = transfer_increment(shop, target, tmp_path / "export.jsonl", 0)
    append(restarted, "C")
    transfer_increment(shop, target, tmp_path / "export.jsonl", head)
    append(restarted, "D")
    result = transfer.copy_events(shop, target)
    assert (result.events, result.duplicates) == (1, 0)
    assert list_types(target) == ["A", "B", "C", "D"]


def test_a_series_that_began_right_after_a_set_back_detects_the_next_one(
    restarted: pyesdb.Database, tmp_path: Path
) -> None:
    file = tmp_path / "export.jsonl"
    target = restarted.create_store("target")
    head = transfer_increment(restarted.store("shop"), target, file, 0)
    restarted.backup_store("shop", second := tmp_path / "second.backup")
    append(restarted, "Undone")
    head = transfer_increment(restarted.store("shop"), target, file, head)
    shop = restarted.restore_backup(second, replace=True)
    append(restarted, "C", "D")
    with pytest.raises(transfer.SourceConflict):
        transfer_increment(shop, target, file, head)


@pytest.mark.parametrize("kept", [0, 2])
@pytest.mark.parametrize("is_file", [False, True])
def test_a_named_transfer_refuses_a_target_with_undone_events(
    data_dir: Path, tmp_path: Path, kept: int, *, is_file: bool
) -> None:
    def run() -> int:
        if not is_file:
            return transfer.copy_events(db.store("shop"), target, source_id="nightly").events
        transfer.export_events(db.store("shop"), file := tmp_path / "export.jsonl", overwrite=True)
        return transfer.import_events(target, file, source_id="nightly").events

    with pyesdb.open(data_dir, durability="os") as db:
        db.create_store("shop")
        target = db.create_store("target")
        append(db, *["Kept"] * kept)
        db.backup_store("shop", backup := tmp_path / "shop.backup")
        append(db, "Undone")
        assert run() == kept + 1
        db.restore_backup(backup, replace=True)
        assert run() == 0
        append(db, "C")
        with pytest.raises(transfer.SourceConflict, match=f"at position {kept + 1}"):
            run()
        assert "C" not in list_types(target)


def test_a_named_copy_continues_after_the_source_has_deleted_its_new_events(
    restarted: pyesdb.Database,
) -> None:
    shop = restarted.store("shop")
    target = restarted.create_store("target")
    append(restarted, "C")
    transfer.copy_events(shop, target, source_id="nightly")
    shop.delete_stream("C")
    append(restarted, "D")
    assert transfer.copy_events(shop, target, source_id="nightly").events == 1

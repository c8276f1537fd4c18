"""Backups of erased stores are marked, left out and rotated out. No other backup is."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from pyesdb.engine.node import reconcile
from pyesdb.engine.node.backups import erased_backups
from pyesdb.engine.node.backups.backup_files import try_read_manifest
from pyesdb.operations import back_up, backups_in, newest_backups, rebuild_catalog
from pyesdb.operations.backup_schedule import BackupSchedule
from tests.support.cli.fixtures import run_here
from tests.support.clock import Clock
from tests.support.restarted import UsedDirectories, restart
from tests.support.server.tools import serving


@pytest.fixture
def shop(data_dir: Path, used_directories: UsedDirectories) -> Iterator[Any]:
    used_directories.copy_to(data_dir)
    with pyesdb.open(data_dir, durability="os") as db:
        db.create_store("acme").append("s", NewEvent("Moved", {"name": "Ada"}))
        restart(db, data_dir)
        yield db


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "backups"


def rounds(db: Any, folder: Path, count: int, keep: int = 2) -> list[int]:
    """Make rounds of backups; returns how many backups acme has after each."""
    left: list[int] = []
    for _ in range(count):
        assert [row.error for row in back_up(db, folder, keep=keep) if row.error] == []
        left.append(len(backups_in(folder, "acme")))
    return left


def test_backups_of_an_erased_store_are_deleted_one_per_round(shop: Any, folder: Path) -> None:
    rounds(shop, folder, 3, keep=3)
    shop.remove_store("acme", purge=True)
    assert rounds(shop, folder, 1, keep=3) == [2]
    assert list(newest_backups(folder)) == ["default"]
    assert rounds(shop, folder, 2, keep=3) == [1, 0]
    assert not (folder / "acme").exists()


def test_a_restore_of_all_stores_names_the_erased_store_that_it_skips(
    shop: Any, folder: Path, tmp_path: Path
) -> None:
    rounds(shop, folder, 1)
    shop.remove_store("acme", purge=True)
    rounds(shop, folder, 1)
    new = "--data", str(tmp_path / "new")
    answer = run_here("store", "restore", "--from", str(folder), *new)
    assert (answer.code, [line.split()[0] for line in answer.lines]) == (0, ["default"])
    remedy = answer.err.partition("restore its file: pyesdb ")[2].splitlines()[0].split()
    assert run_here(*remedy, *new).out.startswith("acme is running: 1 event")


def test_a_restore_into_the_original_database_omits_stores_erased_since_the_last_round(
    shop: Any, folder: Path, data_dir: Path
) -> None:
    rounds(shop, folder, 1)
    shop.remove_store("acme", purge=True)
    answer = run_here("store", "restore", "--from", str(folder), "--data", str(data_dir))
    assert "acme is left out" in answer.err
    assert "acme" not in shop.list_stores()


def test_a_store_in_the_trash_keeps_its_backups(shop: Any, folder: Path) -> None:
    rounds(shop, folder, 1)
    shop.remove_store("acme")
    assert rounds(shop, folder, 3) == [1, 1, 1]
    assert "acme" in newest_backups(folder)


def test_a_store_that_expires_from_the_trash_keeps_its_backups(shop: Any, folder: Path) -> None:
    shop.update_store("acme", trash_keep=0)
    rounds(shop, folder, 1)
    shop.remove_store("acme")
    assert list(shop.audit(store_id="acme"))[-1].type == "StoreErased"
    assert rounds(shop, folder, 3) == [1, 1, 1]
    assert "acme" in newest_backups(folder)


@pytest.mark.parametrize("is_created_again", [False, True])
def test_a_purge_from_the_trash_marks_the_backups_for_deletion(
    shop: Any, folder: Path, is_created_again: bool
) -> None:
    rounds(shop, folder, 1)
    shop.remove_store("acme")
    if is_created_again:
        shop.create_store("acme")
    shop.remove_store("acme", purge=True)
    assert rounds(shop, folder, 2) == [1, 0]


def test_a_purge_by_an_earlier_release_marks_the_backups_for_deletion(
    shop: Any, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        reconcile, "_event_data", lambda _, old, __: {"incarnation": old.incarnation}
    )
    rounds(shop, folder, 1)
    shop.remove_store("acme", purge=True)
    assert rounds(shop, folder, 2) == [1, 0]


def test_a_store_that_the_catalog_has_lost_keeps_its_backups(
    shop: Any, folder: Path, data_dir: Path
) -> None:
    rounds(shop, folder, 1)
    shop.close()
    for store_id in "$system", "acme":
        shutil.rmtree(data_dir / "stores" / store_id)
    rebuild_catalog(data_dir)
    with pyesdb.open(data_dir) as db:
        assert rounds(db, folder, 3) == [1, 1, 1]
    assert "acme" in newest_backups(folder)


def test_an_erasure_in_another_database_marks_no_backup(shop: Any, folder: Path) -> None:
    """Released versions give the same small incarnations to the stores of different databases."""
    rounds(shop, folder, 1)
    erased_backups.mark(folder, "another", {"acme": [shop.store("acme").info().incarnation]})
    assert "acme" in newest_backups(folder)


def test_a_new_store_with_the_same_id_keeps_its_own_backups(shop: Any, folder: Path) -> None:
    rounds(shop, folder, 1)
    shop.remove_store("acme", purge=True)
    shop.create_store("acme")
    assert rounds(shop, folder, 3) == [2, 2, 2]
    assert sorted((folder / "acme").iterdir()) == backups_in(folder, "acme")
    assert all(b"Ada" not in path.read_bytes() for path in backups_in(folder, "acme"))
    assert newest_backups(folder)["acme"] == backups_in(folder, "acme")[-1]


def test_erasing_from_the_trash_marks_only_the_removed_store(shop: Any, folder: Path) -> None:
    rounds(shop, folder, 1)
    shop.remove_store("acme")
    shop.create_store("acme")
    rounds(shop, folder, 1)
    shop.erase_from_trash("acme")
    erased = node_of(shop).catalog.purged_by_id()
    old, new = backups_in(folder, "acme")
    erased_backups.mark(folder, try_read_manifest(old).database, erased)
    assert (erased_backups.is_erased(old), erased_backups.is_erased(new)) == (True, False)


def test_backups_under_a_previous_id_are_deleted_too(shop: Any, folder: Path) -> None:
    rounds(shop, folder, 1)
    shop.remove_store("acme")
    shop.recover_store("acme", as_="renamed")
    assert rounds(shop, folder, 2) == [1, 1]
    shop.remove_store("renamed", purge=True)
    assert rounds(shop, folder, 2) == [1, 0]


def test_backups_from_another_database_are_kept_but_not_restored_after_an_erasure(
    shop: Any, folder: Path, tmp_path: Path
) -> None:
    rounds(shop, folder, 1)
    [former] = backups_in(folder, "acme")
    with pyesdb.open(tmp_path / "new", durability="os") as db:
        db.restore_backup(former)
        rounds(db, folder, 1)
        db.remove_store("acme", purge=True)
        assert rounds(db, folder, 3) == [2, 1, 1]
    assert backups_in(folder, "acme") == [former]
    assert "acme" not in newest_backups(folder)


def test_backups_of_an_erased_store_stay_until_the_store_restored_from_them_has_its_own(
    shop: Any, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise pyesdb.DiskFull("full")

    rounds(shop, folder, 1)
    shop.remove_store("acme", purge=True)
    shop.restore_backup(backups_in(folder, "acme")[0])
    monkeypatch.setattr(type(shop), "backup_store", fail)
    back_up(shop, folder, keep=1)
    assert len(backups_in(folder, "acme")) == 1


def test_a_damaged_erasure_marker_is_still_respected(shop: Any, folder: Path) -> None:
    rounds(shop, folder, 1)
    shop.remove_store("acme", purge=True)
    rounds(shop, folder, 1)
    [mark] = (folder / "acme").glob("*.erased")
    mark.write_bytes(b"\xff")
    assert "acme" not in newest_backups(folder)
    assert rounds(shop, folder, 2) == [1, 0]


def test_a_server_deletes_one_backup_of_an_erased_store_per_interval(
    clock: Clock, shop: Any, folder: Path
) -> None:
    def check() -> int:
        BackupSchedule(shop, folder, every_s=3600, keep=2).back_up_due()  # as after a restart
        return len(backups_in(folder, "acme"))

    check()
    shop.remove_store("acme", purge=True)
    assert [check(), check(), check()] == [1, 1, 1]
    assert "acme" not in newest_backups(folder)
    for left in 1, 0:
        clock.move(seconds=3600)
        assert check() == left


def restore_everything(folder: Path, data: Path) -> set[str]:
    assert run_here("store", "restore", "--from", str(folder), "--data", str(data)).code == 0
    with pyesdb.open(data, durability="os") as db:
        return set(db.list_stores())


@pytest.mark.parametrize("purge", [True, False])
@pytest.mark.parametrize("is_remote", [False, True])
def test_a_store_that_is_removed_between_a_recovery_and_the_first_run_stays_out(
    shop: Any, folder: Path, tmp_path: Path, purge: bool, is_remote: bool
) -> None:
    shop.create_store("other")
    rounds(shop, folder, 2)
    former = backups_in(folder, "acme")
    assert "acme" in restore_everything(folder, tmp_path / "new")
    with pyesdb.open(tmp_path / "new", durability="os") as db:
        db.remove_store("acme", purge=purge)
    with pyesdb.open(tmp_path / "new", durability="os") as db:
        if is_remote:
            with serving(db, local="own") as server, pyesdb.open(server.url("own")) as remote:
                rounds(remote, folder, 3)
        else:
            rounds(db, folder, 3)
        assert restore_everything(folder, tmp_path / "second") == {"default", "other"}
        assert backups_in(folder, "acme") == former
        assert len(list((folder / "acme").glob("*.erased"))) == 1
        if not purge:
            db.recover_store("acme")
            rounds(db, folder, 1)
            assert "acme" in restore_everything(folder, tmp_path / "third")


@pytest.mark.parametrize("case", ["not selected", "damaged", "copy", "same id", "still in use"])
def test_a_recovery_that_lacks_a_store_does_not_hide_its_backups(
    shop: Any, folder: Path, tmp_path: Path, case: str
) -> None:
    rounds(shop, folder, 1)
    [former] = backups_in(folder, "acme")
    with pyesdb.open(tmp_path / "new", durability="os") as db:
        if case == "damaged":
            (damaged := tmp_path / "damaged").write_bytes(b"x" + former.read_bytes()[1:])
            with pytest.raises(pyesdb.Corrupt):
                db.restore_backup(damaged)
        elif case == "copy":
            db.remove_store(db.restore_backup(former, as_="copy").id, purge=True)
        elif case == "same id":
            db.remove_store(db.create_store("acme").id, purge=True)
        elif case == "still in use":
            db.remove_store(db.restore_backup(former).id, purge=True)
            rounds(shop, folder, 1)
        rounds(db, folder, 3)
    assert "acme" in restore_everything(folder, tmp_path / "second")


def test_a_restore_asks_for_a_run_and_writes_nothing_into_the_directory(
    shop: Any, folder: Path, tmp_path: Path
) -> None:
    rounds(shop, folder, 1)
    before = sorted(folder.rglob("*"))
    command = "store", "restore", "--from", str(folder), "--data", str(tmp_path / "new")
    assert "back up" not in run_here(*command, "--dry-run").err
    assert "back up this database now" in " ".join(run_here(*command).err.split())
    with pyesdb.open(tmp_path / "new", durability="os") as db:
        db.remove_store("acme", purge=True)
    assert sorted(folder.rglob("*")) == before

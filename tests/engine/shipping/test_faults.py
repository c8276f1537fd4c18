"""Killed shippers, second shippers, and missing or damaged objects."""

import shutil
from collections.abc import Callable, Sequence
from contextlib import closing
from datetime import datetime
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.engine.machine import apply
from pyesdb.engine.shipping.bucket import DirectoryBucket
from pyesdb.engine.store.writing import applier
from pyesdb.model.commands import Entry
from tests.support.clock import Clock
from tests.support.purging import begin_purge
from tests.support.shipping import Site, bucket_content, texts_in


class Killed(BaseException):
    """Stands for the end of the shipper's process."""


def kill_at(step: int, patch: pytest.MonkeyPatch) -> None:
    """Raise Killed after a number of changes of the bucket. Each deleted object counts."""
    steps = count()

    def killing(change: Callable[..., Any]) -> Callable[..., Any]:
        def run(*arguments: Any) -> Any:
            result = change(*arguments)
            if next(steps) == step:
                raise Killed
            return result

        return run

    def delete_each(bucket: DirectoryBucket, names: Sequence[str]) -> None:
        for name in names:
            delete(bucket, [name])

    delete = killing(DirectoryBucket.delete)
    patch.setattr(DirectoryBucket, "create", killing(DirectoryBucket.create))
    patch.setattr(DirectoryBucket, "upload", killing(DirectoryBucket.upload))
    patch.setattr(DirectoryBucket, "delete", delete_each)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_shipper_recovers_from_a_kill_after_each_step(tmp_path: Path, clock: Clock) -> None:
    step = 0
    for step in count():
        with closing(Site(tmp_path / str(step), clock)) as site:
            site.write("purged", "needle", ship=False)
            site.write("default", "a")
            middle = site.write("default", "b", ship=False)
            site.write("new", "n", ship=False)
            begin_purge(site.db, "purged")
            try:
                with pytest.MonkeyPatch.context() as patch:
                    kill_at(step, patch)
                    site.shipper.ship()
                break
            except Killed:
                site.restart_shipper()
            assert site.restored("default") == ["a", "b"]
            site.write("default", "c")
            assert site.restored("default", middle) == ["a", "b"]
            assert (site.restored("default"), site.restored("new")) == (["a", "b", "c"], ["n"])
            assert b"needle" not in bucket_content(site.bucket)
    assert step > 9


def test_the_lag_shows_while_the_bucket_fails(site: Site) -> None:
    site.write("acme", "a")
    assert operations.backup_status(site.db) == operations.BackupStatus(site.url, running=True)
    away = site.bucket.rename(site.bucket.with_name("away"))
    site.bucket.touch()
    for text in "bcd":
        with pytest.raises(pyesdb.PyesdbError):
            site.write("acme", text)
    status = operations.backup_status(site.db)
    assert (status.lag, status.waiting, bool(status.error)) == (30, 1, True)
    site.bucket.unlink()
    away.rename(site.bucket)
    site.shipper.ship()
    assert operations.backup_status(site.db) == operations.BackupStatus(site.url, running=True)
    assert (site.restored("acme"), site.window("acme").gaps) == (list("abcd"), ())
    site.clock.move(minutes=1)  # as if a round hung
    assert operations.backup_status(site.db).lag == 60


def test_an_entry_that_was_rolled_back_is_not_shipped(site: Site) -> None:
    def fail(self: applier.Applier) -> None:
        self.rollback()
        raise pyesdb.DiskFull("The disk is full.")

    site.write("acme", "a")
    for text in "bc":
        site.write("acme", text, ship=False)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(applier.Applier, "run_commit", fail)
            with pytest.raises(pyesdb.DiskFull):
                site.db.store("acme").append("s", NewEvent("E", b"needle"))
    site.shipper.ship()
    assert (site.restored("acme"), site.window("acme").gaps) == (list("abc"), ())
    assert b"needle" not in bucket_content(site.bucket)


def test_a_journal_that_cannot_be_written_fails_no_append(site: Site) -> None:
    site.write("acme", "a")
    (path := site.data / "stores/acme/journal").mkdir()
    site.write("acme", "b", ship=False)
    path.rmdir()
    site.write("acme", "c")
    assert (site.restored("acme"), len(site.window("acme").gaps)) == (list("abc"), 1)


@pytest.mark.parametrize("is_folded", [False, True])
def test_a_second_shipper_writes_nothing(site: Site, tmp_path: Path, is_folded: bool) -> None:
    site.write("acme", "a")
    with pytest.raises(pyesdb.InvalidConfig, match="Another shipper"):
        operations.ship(site.db, site.url)
    site.close()
    shutil.copytree(site.data, tmp_path / "copy")
    with closing(Site(tmp_path, site.clock)) as original:
        original.write("acme", "b")
        if is_folded:
            original.shipper.fold()
        with pyesdb.open(tmp_path / "copy") as copy:
            copy.store("acme").append("s", NewEvent("E", b"other"))
            with pytest.raises(pyesdb.InvalidConfig, match="Another copy"):
                operations.ship(copy, site.url)
        original.write("acme", "c")
        assert original.restored("acme") == list("abc")


def test_a_restored_database_does_not_change_the_backup_of_its_source(site: Site) -> None:
    site.write("acme", "a")
    (folder,) = site.bucket.iterdir()
    content = bucket_content(folder)
    with pyesdb.open(":memory:") as target:
        operations.restore_database(target, site.url)
        operations.ship(target, site.url, window=1)
        assert not operations.erase_backups(target, "acme")
    assert bucket_content(folder) == content
    with pytest.raises(pyesdb.RequestError, match=folder.name):
        operations.verify_restore(site.url)
    assert not operations.verify_restore(site.url, database=folder.name).errors


def test_a_new_empty_server_does_not_hide_the_backup_of_the_lost_database(site: Site) -> None:
    site.write("default", "a")
    (folder,) = site.bucket.iterdir()
    with pyesdb.open(":memory:") as new:
        operations.ship(new, site.url)
        operations.restore_store(new, "default", url=site.url)
        assert texts_in(new.store()) == ["a"]
        new.store().append("s", NewEvent("E"))
        operations.ship(new, site.url)
        for database, problem in (None, "several databases"), (folder.name[:8], "no database"):
            with pytest.raises(pyesdb.RequestError, match=f"{problem}.*{folder.name}"):
                operations.restore_store(new, "default", as_="b", url=site.url, database=database)
        operations.restore_store(new, "default", as_="b", url=site.url, database=folder.name)
        assert texts_in(new.store("b")) == ["a"]


def flip(path: Path) -> None:
    content = path.read_bytes()
    path.write_bytes(content[:-9] + bytes([content[-9] ^ 1]) + content[-8:])


@pytest.mark.slow
@pytest.mark.parametrize("damage", [Path.unlink, flip, lambda path: path.write_bytes(b"")])
def test_the_error_for_a_damaged_backup_names_the_latest_restorable_time(
    site: Site, damage: Callable[[Path], object]
) -> None:
    times: list[datetime] = []
    for text in "abcde":
        times.append(site.write("acme", text))
        if text in "bc":
            site.shipper.fold()
    damage(site.objects("index.*")[0])
    assert site.restored("acme") == list("abcde")
    first, second = site.objects("*.entries.*", "acme")
    for path, intact in (site.objects("pack.*")[0], 3), (second, 2), (first, 1):
        damage(path)
        with pytest.raises(pyesdb.Corrupt, match=f"{times[intact - 1]:%T}Z$"):
            site.restored("acme", None if intact == 3 else times[intact])
        assert len(site.restored("acme", times[intact - 1])) == intact
    for path in *site.objects("*.base.*", "acme"), site.objects("index.*")[-1]:
        damage(path)
        with pytest.raises(pyesdb.Corrupt):
            site.restored("acme", times[0])


def test_a_shipper_repairs_the_loss_of_a_pack(site: Site) -> None:
    site.write("acme", "a")
    site.write("acme", "b")
    lost = site.objects("pack.*")[-1]
    site.write("default", "x")
    lost.unlink()
    assert set(operations.verify_restore(site.url).errors) == {"$system", "acme"}
    site.write("default", "y")
    assert not operations.verify_restore(site.url).errors
    assert site.restored("acme") == ["a", "b"]


def test_a_restore_does_not_fall_back_to_a_removed_store_if_newer_packs_are_lost(
    site: Site,
) -> None:
    before = site.write("acme", "old")
    site.clock.move(seconds=1)
    site.db.remove_store("acme")
    site.shipper.ship()
    earlier = set(site.objects("pack.*"))
    site.write("acme", "new")
    lost = set(site.objects("pack.*")) - earlier
    site.write("acme", "newer")
    for path in lost:
        path.unlink()
    with pytest.raises(pyesdb.Corrupt):
        site.restored("acme")
    assert site.restored("acme", before) == ["old"]


def test_a_restore_fails_if_the_replay_gives_a_different_result(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.write("acme", "a")
    site.write("acme", "b")
    monkeypatch.setattr(applier, "apply", lambda tx, old: apply(tx, Entry(old.seq, old.time, [])))
    assert isinstance(operations.verify_restore(site.url).errors.get("acme"), pyesdb.Corrupt)

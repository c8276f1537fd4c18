"""A copy of a directory leaves the original's backup alone, and taking it back deletes nothing."""

import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.engine.shipping import report
from tests.support.cli.fixtures import Shell, run_here
from tests.support.purging import begin_purge
from tests.support.shipping import Site, bucket_content, files_in, restore_texts, texts_in


@pytest.fixture
def copy(site: Site, tmp_path: Path) -> Iterator[pyesdb.Database]:
    """A copy of the site's directory, whose shipper has stopped."""
    site.write("acme", "needle")
    site.shipper.close()
    with pyesdb.open(shutil.copytree(site.data, tmp_path / "copy"), durability="os") as db:
        yield db


@pytest.mark.parametrize(
    "words",
    [
        "store remove acme --purge --yes",
        "store erase acme --yes",
        "backup erase acme --yes",
        "backup erase unknown --yes",
    ],
)
def test_a_copied_directory_erases_nothing_in_the_bucket_and_warns(
    site: Site, copy: pyesdb.Database, tmp_path: Path, words: str
) -> None:
    before, shell = files_in(site.bucket), Shell(tmp_path / "copy")
    if "store erase" in words:
        copy.remove_store("acme")
    code = 3 if "unknown" in words else 1
    answer = shell(*words.split(), "--json", code=code)
    assert "may be a copy" in answer.err
    assert all(each.get("kept_by_backup") or not each["erased"] for each in answer.documents)
    assert files_in(site.bucket) == before
    operations.ship(site.db, site.url)
    assert site.restored("acme") == ["needle"]


def test_a_restore_in_a_copied_directory_ships_nothing(site: Site, copy: pyesdb.Database) -> None:
    before = files_in(site.bucket)
    site.clock.move(seconds=10)
    copy.store("acme").append("s", NewEvent("E", b"of the copy"))
    site.clock.move(seconds=10)
    operations.restore_store(copy, "acme", at=site.clock.now, as_="past")
    assert texts_in(copy.store("past")) == ["needle"]
    with pytest.raises(pyesdb.RequestError, match="could undo too much"):
        operations.restore_store(copy, "acme", at=site.clock.now, replace=True)
    assert files_in(site.bucket) == before
    site.write("acme", "of the original", ship=False)
    operations.ship(site.db, site.url)
    assert site.restored("acme") == ["needle", "of the original"]


def test_after_a_reboot_a_set_back_to_the_latest_backup_drops_no_unshipped_event(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    for store_id in "acme", "idle":
        site.write(store_id, "shipped")
    site.shipper.close()
    site.clock.move(seconds=10)
    site.write("acme", "unshipped", ship=False)
    site.clock.move(seconds=10)
    monkeypatch.setattr(report, "get_boot_id", lambda: "after a reboot")
    with pytest.raises(pyesdb.RequestError, match="pyesdb backup ship"):
        operations.restore_store(site.db, "acme", replace=True)
    operations.restore_store(site.db, "idle", replace=True)
    assert texts_in(site.db.store("idle")) == ["shipped"]
    operations.ship(site.db, site.url)
    operations.restore_store(site.db, "acme", replace=True)
    assert texts_in(site.db.store("acme")) == ["shipped", "unshipped"]


def overwrite(path: Path) -> None:
    path.write_bytes(b"x" * 8192)


@pytest.mark.parametrize("damage", [overwrite, Path.unlink])
@pytest.mark.parametrize("has_round_failed", [False, True])
def test_after_a_reboot_a_damaged_store_is_replaced_at_once_with_a_warning(
    site: Site,
    monkeypatch: pytest.MonkeyPatch,
    damage: Callable[[Path], None],
    has_round_failed: bool,
) -> None:
    site.write("acme", "shipped")
    site.shipper.close()
    site.write("acme", "unshipped", ship=False)
    site.close()
    damage(site.data / "stores" / "acme" / "store.db")
    with pyesdb.open(site.data, durability="os") as db:
        if has_round_failed:
            with pytest.raises(pyesdb.Unavailable, match="not backed up"):
                operations.ship(db, site.url)
        site.clock.move(seconds=10)
        monkeypatch.setattr(report, "get_boot_id", lambda: "after a reboot")
        [warning] = operations.restore_store(db, "acme", replace=True).warnings
        assert warning.startswith("The bucket lacks changes of acme after")
        assert texts_in(db.store("acme")) == ["shipped"]


def test_after_a_reboot_the_repair_of_a_damaged_store_undoes_no_unshipped_set_back(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    good = site.write("acme", "good")
    site.write("acme", "mistake")
    site.shipper.close()
    operations.restore_store(site.db, "acme", at=good, replace=True)
    site.close()
    overwrite(site.data / "stores" / "acme" / "store.db")
    monkeypatch.setattr(report, "get_boot_id", lambda: "after a reboot")
    with pyesdb.open(site.data) as db, pytest.raises(pyesdb.RequestError, match="may lack"):
        operations.restore_store(db, "acme", replace=True)


def test_the_original_directory_can_erase_backups_without_a_shipper_until_a_reboot(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    for store_id in "ab":
        site.write(store_id, f"needle-{store_id}")
    site.shipper.close()
    assert site.purge("a")
    monkeypatch.setattr(report, "get_boot_id", lambda: "a cloned machine")
    assert not site.purge("b")
    assert b"needle-b" in bucket_content(site.bucket)
    operations.ship(site.db, site.url)
    assert operations.finish_backup_erasure(site.db, "b")
    assert b"needle" not in bucket_content(site.bucket)


def test_a_copied_directory_does_not_report_the_shipper_of_its_original(
    site: Site, tmp_path: Path
) -> None:
    site.write("acme", "a")
    with pyesdb.open(shutil.copytree(site.data, tmp_path / "copy")) as db:
        status = operations.backup_status(db)
    assert (status.running, "is a copy" in status.error) == (False, True)
    assert not operations.backup_status(site.db).error


@pytest.mark.slow
def test_the_backup_status_of_a_copied_directory_fails_until_it_ships(
    site: Site, copy: pyesdb.Database, tmp_path: Path
) -> None:
    shell = Shell(tmp_path / "copy")
    assert "is a copy" in shell("backup", "status", code=1).out
    assert "is a copy" in shell("backup", "test").err
    assert not run_here("doctor", str(tmp_path / "copy")).code
    operations.ship(copy, site.url)
    assert not shell("backup", "status").err


def test_after_a_reboot_or_on_a_snapshot_the_status_warns_until_a_change_is_overdue(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.write("acme", "a")
    site.shipper.close()
    monkeypatch.setattr(report, "get_boot_id", lambda: "another boot")
    site.write("acme", "b", ship=False)
    assert "is the original's" in Shell(site.data)("backup", "status").err
    site.clock.move(hours=25)
    Shell(site.data)("backup", "status", code=1)


@pytest.mark.slow
def test_a_copied_directory_that_may_not_ship_warns_that_the_bucket_may_lack_changes(
    site: Site, copy: pyesdb.Database, caplog: pytest.LogCaptureFixture
) -> None:
    site.write("acme", "later", ship=False)
    operations.ship(site.db, site.url)
    with operations.shipping(copy, site.url):
        pass
    assert re.match("The bucket may lack the last changes.*--take-back", caplog.messages[-1])


def test_a_copied_directory_with_its_own_url_erases_only_in_its_own_bucket(
    site: Site, copy: pyesdb.Database, tmp_path: Path
) -> None:
    before = files_in(site.bucket)
    operations.ship(copy, (tmp_path / "staging").as_uri())
    begin_purge(copy, "acme")
    assert not operations.finish_backup_erasure(copy, "acme")
    assert b"needle" not in bucket_content(tmp_path / "staging")
    assert files_in(site.bucket) == before


def test_take_back_continues_the_backup_in_a_new_folder(site: Site, copy: pyesdb.Database) -> None:
    copy.store("acme").append("s", NewEvent("E", b"of the copy"))
    operations.ship(copy, site.url)
    site.write("acme", "of the original", ship=False)
    before, shell = files_in(site.bucket), Shell(site.data)
    assert "--take-back" in shell("backup", "ship", site.url, "--once", code=2).err
    shell("backup", "ship", site.url, "--take-back", code=2)
    for _ in range(2):
        shell("backup", "ship", site.url, "--once", "--take-back")
    assert before.items() <= files_in(site.bucket).items()
    old, new = sorted(operations.backup_databases(site.url), key=lambda each: not each.continued_by)
    assert old.continued_by == (new.database,)
    assert restore_texts(site.url, "acme", old.database) == ["needle", "of the copy"]
    assert restore_texts(site.url, "acme", new.database) == ["needle", "of the original"]
    shell("backup", "test")
    operations.restore_store(site.db, "acme", as_="own")
    assert site.db.store("own").exists("of the original")
    assert not site.purge("acme")
    assert old.database in operations.explain_backup_erasure(site.db, "acme")[0]


@pytest.mark.slow
@pytest.mark.parametrize("is_taken_back", [False, True])
def test_a_rebuilt_catalog_keeps_the_backup_and_its_folder(
    site: Site, copy: pyesdb.Database, is_taken_back: bool
) -> None:
    if is_taken_back:
        copy.store("acme").append("s", NewEvent("E", b"of the copy"))
        operations.ship(copy, site.url)
    site.write("zeta", "secret", ship=False)
    operations.ship(site.db, site.url, take_back=True)
    before, folders = operations.backup_status(site.db), set(site.bucket.iterdir())
    site.close()
    shutil.rmtree(site.data / "stores" / "$system")
    operations.rebuild_catalog(site.data)
    with pyesdb.open(site.data, durability="os") as db:
        status = operations.backup_status(db)
        assert (status.url, status.folder) == (site.url, before.folder)
        begin_purge(db, "zeta")
        assert operations.finish_backup_erasure(db, "zeta")
        assert b"secret" not in bucket_content(site.bucket)
        db.store("acme").append("s", NewEvent("E", b"later"))
        operations.ship(db, site.url)
    assert set(site.bucket.iterdir()) == folders
    with pyesdb.open(":memory:") as db:
        operations.restore_if_empty(db, site.url)
        assert texts_in(db.store("acme")) == ["needle", "later"]

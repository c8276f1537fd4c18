"""Folders that a restore links to a database count in its erasures, and a split is reported."""

import re
import shlex
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.operations.backup_catalog import identity_of
from tests.support.cli.fixtures import Shell, run_here
from tests.support.purging import begin_purge
from tests.support.shipping import Site, bucket_content

pytestmark = pytest.mark.slow

Restore = Callable[[], pyesdb.Database]


@pytest.fixture
def restore(site: Site, tmp_path: Path) -> Iterator[Restore]:
    """Restores the site into the directories disk-0, disk-1 and so on, and ships them once."""
    site.write("acme", "needle")
    numbers = count()

    def restore() -> pyesdb.Database:
        site.clock.move(seconds=10)
        db = stack.enter_context(pyesdb.open(tmp_path / f"disk-{next(numbers)}", durability="os"))
        operations.restore_database(db, site.url, database=identity_of(site.db))
        operations.ship(db, site.url)
        return db

    with ExitStack() as stack:
        yield restore


def follow_advice(db: pyesdb.Database, data: Path, store_id: str, other: str) -> None:
    """Run the commands for all folders except `other`."""
    advice = " ".join(operations.explain_backup_erasure(db, store_id))
    for words in re.findall(r"`pyesdb (backup erase .*?)`", advice):
        if other not in words:
            Shell(data)(*shlex.split(words), "--yes")


@pytest.mark.parametrize("relative", ["successor", "sibling", "renamed"])
def test_an_erasure_is_not_finished_while_a_related_database_has_the_store(
    site: Site, restore: Restore, tmp_path: Path, relative: str
) -> None:
    other = restore()
    db, data = (restore(), tmp_path / "disk-1") if relative == "sibling" else (site.db, site.data)
    if relative == "renamed":
        other.remove_store("acme")
        other.recover_store("acme", as_="moved")
        operations.ship(other, site.url)
    begin_purge(db, "acme")
    follow_advice(db, data, "acme", other=identity_of(other))
    assert not operations.finish_backup_erasure(db, "acme")
    assert b"needle" in bucket_content(site.bucket)
    follow_advice(db, data, "acme", other="none")
    assert operations.finish_backup_erasure(db, "acme")
    assert b"needle" not in bucket_content(site.bucket)


def test_an_unrelated_database_blocks_an_erasure_only_if_its_backup_is_unreadable(
    site: Site,
) -> None:
    site.write("acme", "a")
    with pyesdb.open(":memory:") as other:
        other.create_store("acme")
        operations.ship(other, site.url)
        folder = site.bucket / identity_of(other)
    assert site.purge("acme")
    assert not operations.backup_status(site.db).notices
    shutil.rmtree(folder / "log")
    (folder / "log").mkdir()
    (folder / "log" / "index.000000000001").touch()
    assert not operations.finish_backup_erasure(site.db, "acme")
    assert "cannot be read" in operations.explain_backup_erasure(site.db, "acme")[0]


def test_a_source_and_its_restored_copy_both_warn_if_both_keep_shipping(
    site: Site, restore: Restore, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    new, data = restore(), str(tmp_path / "disk-0")
    assert not operations.backup_status(new).notices
    site.clock.move(hours=1)
    site.write("acme", "of the old server")
    (notice,) = operations.backup_status(site.db).notices
    assert (identity_of(new) in notice, caplog.text.count(notice)) == (True, 1)
    tested = run_here("backup", "test", "--data", data)
    assert (tested.code, "further changes" in tested.err) == (0, True)
    operations.ship(new, site.url)
    assert "further changes" in run_here("backup", "status", "--data", data).err
    assert any("further changes" in each.what for each in operations.doctor(data).findings)
    shutil.rmtree(site.bucket / identity_of(site.db))
    operations.ship(new, site.url)
    assert not operations.backup_status(new).notices


def test_another_restore_of_the_same_source_causes_a_warning_only_if_it_still_writes(
    site: Site, restore: Restore
) -> None:
    first, second = restore(), restore()
    assert not operations.backup_status(second).notices
    site.clock.move(seconds=10)
    first.store("acme").append("s", NewEvent("E"))
    for db in first, second:
        operations.ship(db, site.url)
        assert ["same source" in each for each in operations.backup_status(db).notices] == [True]

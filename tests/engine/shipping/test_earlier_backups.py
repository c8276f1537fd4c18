"""An erasure is not confirmed while an earlier folder or a replaced store has the data."""

import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime, timedelta
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping.shipper import Shipper
from pyesdb.operations.backup_catalog import identity_of
from tests.support.cli.fixtures import Shell
from tests.support.fake_s3 import FakeS3
from tests.support.purging import begin_purge
from tests.support.shipping import Site, bucket_content, files_in, restore_texts

pytestmark = pytest.mark.slow


@pytest.fixture
def new(site: Site, tmp_path: Path) -> Iterator[Site]:
    """A database that was restored from the site's backup. Its own bucket is another one."""
    site.write("other", "a")
    site.write("acme", "needle")
    with closing(Site(tmp_path / "new", site.clock)) as new:
        assert not operations.restore_database(new.db, site.url).errors
        new.shipper.ship()
        yield new


def named_commands(db: pyesdb.Database, store_id: str) -> list[list[str]]:
    text = " ".join(operations.explain_backup_erasure(db, store_id))
    return [shlex.split(command) for command in re.findall(r"`pyesdb (.*?)`", text)]


def test_a_purge_after_a_restore_prints_the_command_that_erases_the_source_backup(
    site: Site, new: Site
) -> None:
    before, shell = files_in(site.bucket), Shell(new.data)
    answer = shell("store", "remove", "acme", "--purge", "--yes", "--json", code=1)
    assert (answer.documents[0]["kept_by_backup"], site.url in answer.err) == (True, True)
    assert files_in(site.bucket) == before
    shell(*named_commands(new.db, "acme")[0], "--yes")
    assert b"needle" not in bucket_content(site.bucket)
    assert operations.finish_backup_erasure(new.db, "acme")
    assert site.restored("other") == ["a"]
    site.write("acme", "b")  # the source was alive after all
    assert site.restored("acme") == ["needle", "b"]


def test_a_purge_mentions_the_source_backup_only_if_it_may_contain_the_store(new: Site) -> None:
    new.write("later", "a")
    assert new.purge("later")
    assert not new.purge("removed-before-the-disaster")
    new.db.remove_store("acme")
    new.db.recover_store("acme", as_="renamed")
    assert not new.purge("renamed")
    assert ["backup", "erase", "acme"] in [words[:3] for words in named_commands(new.db, "renamed")]


def test_a_purge_after_two_restores_names_both_source_backups(site: Site, new: Site) -> None:
    with pyesdb.open(":memory:") as db:
        operations.restore_database(db, new.url)
        assert db.store("acme").scavenge().kept_by_backup
        begin_purge(db, "acme")
        assert {words[4] for words in named_commands(db, "acme")[::2]} == {site.url, new.url}


def test_a_purge_of_a_single_restored_store_requires_erasing_its_source_backup(site: Site) -> None:
    site.write("acme", "needle")
    with pyesdb.open(":memory:") as db:
        operations.restore_store(db, "acme", url=site.url, as_="moved")
        begin_purge(db, "moved")
        assert not operations.finish_backup_erasure(db, "moved")
        assert operations.erase_earlier_backup(db, "acme", site.url)
        assert operations.finish_backup_erasure(db, "moved")


@pytest.mark.parametrize("shares_url", [False, True])
def test_a_store_that_was_renamed_in_the_source_is_not_reported_as_erased(
    site: Site, tmp_path: Path, shares_url: bool, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "pyesdb.backup")
    site.write("acme", "needle")
    source, shell = identity_of(site.db), Shell(tmp_path / "new")
    with pyesdb.open(tmp_path / "new", durability="os") as db:
        operations.restore_store(db, "acme", url=site.url)
        if shares_url:
            operations.ship(db, site.url)
        site.db.remove_store("acme")
        site.db.recover_store("acme", as_="moved")
        site.shipper.ship()
        begin_purge(db, "acme")
        assert not operations.finish_backup_erasure(db, "acme")
        erase = *named_commands(db, "acme")[0], "--yes"
        (remedy,) = re.findall(r"`pyesdb (.*?)`", shell(*erase, code=1).err)
        assert not operations.finish_backup_erasure(db, "acme")
        assert restore_texts(site.url, "moved", source) == ["needle"]
        assert f"Erased the past of store acme from {site.url}" not in caplog.text
        shell(*shlex.split(remedy), "--yes")
        assert f"Erased the past of store moved from {site.url}/{source} in " in caplog.text
        shell(*erase)
        assert operations.finish_backup_erasure(db, "acme")
    assert b"needle" not in bucket_content(site.bucket)


def test_a_source_without_its_log_is_not_reported_as_erased(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    site.write("acme", "needle")
    (folder,) = site.bucket.iterdir()
    with pyesdb.open(":memory:") as db:
        operations.restore_database(db, site.url)
        operations.ship(db, site.url)
        shutil.rmtree(folder / "log")
        begin_purge(db, "acme")
        assert not operations.finish_backup_erasure(db, "acme")
        assert not operations.erase_earlier_backup(db, "acme", site.url, database=folder.name)
        for name in re.findall(r"stores/\d+", caplog.messages[-1]):
            shutil.rmtree(folder / name)
        assert operations.erase_earlier_backup(db, "acme", site.url, database=folder.name)
        assert operations.finish_backup_erasure(db, "acme")
    assert b"needle" not in bucket_content(site.bucket)


@pytest.mark.parametrize("change", ["stop", "new url", "other spelling", "and back"])
def test_a_purge_reports_a_previous_backup_url_until_it_is_forgotten(
    site: Site, change: str
) -> None:
    site.write("acme", "needle")
    site.shipper.close()
    if change == "stop":
        operations.stop_shipping(site.db)
    else:
        operations.ship(site.db, site.url + ("/" if change == "other spelling" else "-2"))
    if change == "and back":
        operations.ship(site.db, site.url)
    assert site.purge("acme") == (change == "other spelling")
    if change != "other spelling":
        _, forget = named_commands(site.db, "acme")
        Shell(site.data)(*forget)
        Shell(site.data)(*forget, code=3)
    assert operations.finish_backup_erasure(site.db, "acme")


def test_a_purge_does_not_report_a_url_that_was_never_shipped_to(
    site: Site, tmp_path: Path
) -> None:
    site.shipper.close()
    site.write("acme", "a", ship=False)
    (tmp_path / "typo").touch()
    with pytest.raises(pyesdb.PyesdbError):
        operations.ship(site.db, (tmp_path / "typo").as_uri())
    operations.ship(site.db, site.url)
    assert site.purge("acme")


def test_an_erasure_finishes_once_the_folder_of_the_source_backup_is_deleted(site: Site) -> None:
    site.write("acme", "needle")
    (folder,) = site.bucket.iterdir()
    with pyesdb.open(":memory:") as db:
        operations.restore_database(db, site.url)
        operations.ship(db, site.url)
        (own,) = set(site.bucket.iterdir()) - {folder}
        with pytest.raises(pyesdb.RequestError, match="own backup"):
            operations.erase_earlier_backup(db, "acme", site.url, database=own.name)
        assert restore_texts(site.url, "acme", own.name) == ["needle"]
        begin_purge(db, "acme")
        assert not operations.finish_backup_erasure(db, "acme")
        shutil.rmtree(folder)
        assert operations.finish_backup_erasure(db, "acme")


def set_back(site: Site) -> datetime:
    early = site.write("acme", "first")
    site.clock.move(seconds=10)
    site.db.remove_store("acme")
    operations.restore_store(site.db, "acme", at=early)
    site.shipper.ship()
    return early


def pass_weeks(site: Site) -> None:
    for _ in range(3):
        site.clock.move(days=8)
        site.write("acme", "tick")


@pytest.mark.parametrize("erasure", ["redaction", "scavenge", "none"])
@pytest.mark.parametrize("set_backs", [1, 2])
def test_the_backup_of_a_replaced_store_expires_after_an_erasure_in_its_replacement(
    site: Site, erasure: str, set_backs: int
) -> None:
    store = site.db.create_store("acme", allow_redaction=True)
    store.append("s", NewEvent("E", b"needle"))
    early, *_ = [set_back(site) for _ in range(set_backs)]
    store = site.db.store("acme")
    if erasure == "redaction":
        store.redact(1, whole_data=b"***", reason="test")
    elif erasure == "scavenge":
        store.delete_stream("s")
        store.scavenge()
    site.clock.move(days=6)
    site.shipper.ship()
    assert site.restored("acme", early) == ["***" if erasure == "redaction" else "needle", "first"]
    pass_weeks(site)
    assert len(operations.backup_windows(site.db, "acme")) == 1 + set_backs * (erasure == "none")
    if erasure == "scavenge":
        assert b"needle" not in bucket_content(site.bucket)


@pytest.mark.parametrize("successor", ["another tenant", "another id"])
def test_a_removed_store_that_was_not_replaced_keeps_its_backup(site: Site, successor: str) -> None:
    early = site.write("acme", "needle")
    site.clock.move(seconds=10)
    site.db.remove_store("acme")
    if successor == "another id":
        operations.restore_store(site.db, "acme", as_="before")
    site.db.create_store(
        "before" if successor == "another id" else "acme", exist_ok=True
    ).scavenge()
    pass_weeks(site)
    assert site.restored("acme", early) == ["needle"]


def test_a_bucket_with_versioning_causes_a_warning_and_no_erasure_is_confirmed(
    fake_s3: FakeS3, tmp_path: Path
) -> None:
    shell = Shell(tmp_path / "data")
    for store_id in "abc":
        shell("store", "create", store_id)
    assert not shell("backup", "ship", fake_s3.url, "--once").err
    assert "kept_by_backup" not in shell("store", "remove", "a", "--purge", "--yes", "--json").out
    fake_s3.versioned = True
    answer = shell("store", "remove", "b", "--purge", "--yes", "--json", code=1)
    assert (answer.documents[0]["kept_by_backup"], "versioning" in answer.err) == (True, True)
    assert "suspend versioning" in " ".join(answer.err.split())
    shell("backup", "erase", "c", "--yes", code=1)
    assert "versioning" in shell("backup", "ship", fake_s3.url, "--once").err
    assert "versioning" in shell("backup", "status").err
    assert not operations.erase_earlier_backup(None, "c", fake_s3.url)
    fake_s3.versioned = False
    (mark,) = [name for name in fake_s3.objects if name.endswith("/log/versioned")]
    del fake_s3.objects[mark]
    shell("store", "remove", "b", "--purge", "--yes")


@pytest.mark.parametrize("since", ["the start", "a later round", "deletions were denied"])
def test_suspended_versioning_confirms_no_erasure_until_the_operator_does(
    fake_s3: FakeS3, tmp_path: Path, since: str
) -> None:
    fake_s3.versioned = since == "the start"
    fake_s3.denies_deletes = since == "deletions were denied"
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        with closing(Shipper(node_of(db), fake_s3.url)) as shipper:
            shipper.ship()
            fake_s3.versioned = True
            db.create_store("acme").append("s", NewEvent("E"))
            shipper.ship()
        fake_s3.versioned = fake_s3.denies_deletes = False
        begin_purge(db, "acme")
        assert not operations.finish_backup_erasure(db, "acme")
        assert not operations.erase_earlier_backup(None, "acme", fake_s3.url)
        (advice,) = operations.explain_backup_erasure(db, "acme")
        assert advice.endswith("deleting its object log/versioned.")
        del fake_s3.objects[f"shop/{identity_of(db)}/log/versioned"]
        assert operations.finish_backup_erasure(db, "acme")


def test_a_rebuilt_catalog_recovers_the_backup_source_and_window_from_the_bucket(new: Site) -> None:
    new.shipper.close()
    operations.ship(new.db, new.url, window=timedelta(days=90))
    new.close()
    shutil.rmtree(new.data / "stores" / "$system")
    operations.rebuild_catalog(new.data)
    with closing(Site(new.data.parent, new.clock)) as rebuilt:
        rebuilt.shipper.ship()
        rebuilt.shipper.close()
        assert not rebuilt.purge("acme")
        operations.ship(rebuilt.db, rebuilt.url, window=timedelta(days=30))
        assert ["shrinks" in each for each in operations.backup_status(rebuilt.db).notices] == [
            True
        ]

"""After a recovery, the earlier folder restores the earlier times, until an operator deletes it."""

import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.api.sync.database import backend_of
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping.shipper import Shipper
from pyesdb.operations.backup_catalog import identity_of
from pyesdb.operations.bucket_restore import plan_store
from tests.support.cli.fixtures import Answer, Shell, run_here
from tests.support.fake_s3 import FakeS3
from tests.support.purging import begin_purge
from tests.support.server.tools import serving
from tests.support.shipping import Site, bucket_content, files_in, texts_in

pytestmark = pytest.mark.slow


class Recovery:
    """`db` was restored from `site`. At the time `before`, acme had only the text "a"."""

    def __init__(self, site: Site, folder: Path) -> None:
        self.site, self._folder, self.former = site, folder, identity_of(site.db)
        operations.add_token(site.db, "old", stores=["*"], may=["read"])
        site.write("zeta", "z")
        site.write("gone", "needle")
        self.before = site.write("acme", "a")
        site.write("acme", "b")
        site.db.remove_store("gone")
        site.shipper.ship()
        self.recover("new")

    def recover(self, name: str) -> None:
        self.site.clock.move(hours=1)
        self.data = self._folder / name
        self.db = pyesdb.open(self.data, durability="os")
        operations.restore_if_empty(self.db, self.site.url)
        self.ship()

    def ship(self) -> None:
        operations.ship(self.db, self.site.url)

    def restore(self, store_id: str, at: datetime) -> list[str]:
        operations.restore_store(self.db, store_id, at=at, as_=f"{store_id}-before")
        return texts_in(self.db.store(f"{store_id}-before"))

    def delete(self, *options: str) -> tuple[int, object]:
        words = "backup", "delete", self.site.url, "--database", self.former, "--json", *options
        answer = run_here(*words, "--data", str(self.data))
        return answer.code, answer.documents and answer.documents[0]["only_there"]


@pytest.fixture
def new(site: Site, tmp_path: Path) -> Iterator[Recovery]:
    recovery = Recovery(site, tmp_path)
    yield recovery
    recovery.db.close()


@pytest.mark.parametrize("disasters", [1, 2])
def test_a_restore_by_time_reads_the_folder_that_has_that_time(
    new: Recovery, disasters: int
) -> None:
    if disasters == 2:
        new.db.close()
        new.recover("newer")
    planned = plan_store(new.db, "acme", at=new.before, as_="x", url=None, database=None)
    assert planned.reached == new.before
    assert (new.restore("acme", new.before), new.restore("gone", new.before)) == (["a"], ["needle"])
    new.ship()
    begin_purge(new.db, "gone-before")
    assert not operations.finish_backup_erasure(new.db, "gone-before")


def test_a_restore_of_everything_by_time_has_the_newest_tokens(new: Recovery) -> None:
    operations.add_token(new.db, "new", stores=["*"], may=["admin"])
    operations.remove_token(new.db, "old")
    new.ship()
    url, database = new.site.url, identity_of(new.db)
    report = operations.verify_restore(url, at=new.before, database=database)
    assert (report.errors, report.catalog.warnings) == ({}, [])
    with pyesdb.open(":memory:") as db:
        assert not operations.restore_database(db, url, at=new.before, database=database).errors
        assert texts_in(db.store("acme")) == ["a"]
        assert [token.name for token in operations.tokens(db)] == ["new"]


@pytest.mark.parametrize("is_shipped", [False, True])
def test_a_restore_by_time_brings_no_purged_store_back(new: Recovery, is_shipped: bool) -> None:
    begin_purge(new.db, "acme")
    if is_shipped:
        new.ship()
        url, database = new.site.url, identity_of(new.db)
        for stores in None, ["acme"]:
            with pytest.raises(pyesdb.RequestError, match=new.former):
                operations.verify_restore(url, stores=stores, at=new.before, database=database)
    with pytest.raises((pyesdb.RequestError, pyesdb.StoreNotFound)):
        new.restore("acme", new.before)
    assert new.restore("zeta", new.before) == ["z"]


@pytest.mark.parametrize("disasters", [1, 2])
def test_a_restore_of_everything_is_refused_until_the_named_stores_are_erased(
    new: Recovery, disasters: int
) -> None:
    if disasters == 2:
        new.db.close()
        new.recover("newer")
    begin_purge(new.db, "acme")
    new.ship()
    url, database = new.site.url, identity_of(new.db)
    with pyesdb.open(":memory:") as db:
        for store_id, names in ("acme", "acme, gone"), ("gone", "gone"):
            with pytest.raises(pyesdb.RequestError, match=rf"erased since: {names}\."):
                operations.restore_database(db, url, at=new.before, database=database)
            assert operations.erase_earlier_backup(new.db, store_id, url, database=new.former)
        report = operations.restore_database(db, url, at=new.before, database=database)
    assert ([store.store_id for store in report.stores], report.errors) == (["default", "zeta"], {})
    assert ["were erased" in text for text in report.catalog.warnings] == [True]


def test_a_renamed_and_erased_store_does_not_return_under_its_old_id(new: Recovery) -> None:
    new.db.remove_store("acme")
    new.db.recover_store("acme", as_="moved")
    operations.erase_backups(new.db, "moved")
    with pytest.raises(pyesdb.RequestError, match="erased since: acme"):
        operations.verify_restore(new.site.url, at=new.before, database=identity_of(new.db))


def test_a_reader_of_the_earlier_folder_is_warned_of_its_successor(new: Recovery) -> None:
    url, database = new.site.url, new.former
    with pyesdb.open(":memory:") as db:
        one = operations.restore_store(db, "acme", as_="x", url=url, database=database).warnings
        every = operations.restore_database(db, url, database=database).catalog.warnings
    for (warning,) in (
        one,
        every,
        operations.verify_restore(url, database=database).catalog.warnings,
    ):
        assert re.match(
            f"Database {identity_of(new.db)} continues .* not apply its purges", warning
        )
    new.site.write("acme", "diverged")
    assert "Both may be" in operations.verify_restore(url, database=database).catalog.warnings[0]


def test_the_purge_of_a_copy_advises_no_erasure_of_the_live_stores_past(new: Recovery) -> None:
    new.restore("acme", new.before)
    new.db.remove_store("acme-before", purge=True)
    assert operations.explain_backup_erasure(new.db, "acme-before") == []
    operations.erase_backups(new.db, "acme")
    for store_id in "acme", "acme-before":
        assert "backup erase acme --from" in operations.explain_backup_erasure(new.db, store_id)[0]


def test_a_live_copy_does_not_protect_the_past_of_a_purged_store(new: Recovery) -> None:
    new.restore("acme", new.before)
    begin_purge(new.db, "acme")
    assert "backup erase acme --from" in operations.explain_backup_erasure(new.db, "acme")[0]


def test_the_list_names_the_earlier_backup(new: Recovery) -> None:
    assert f"--database {new.former}`" in Shell(new.data)("backup", "list").out
    assert "--at" not in Shell(new.site.data)("backup", "list").out


def test_a_staging_copy_deletes_its_source_only_after_a_confirmation(
    site: Site, tmp_path: Path
) -> None:
    site.write("acme", "a")
    site.shipper.close()
    with pyesdb.open(tmp_path / "staging", durability="os") as db:
        operations.restore_database(db, site.url)
        operations.ship(db, (tmp_path / "elsewhere").as_uri())
        site.clock.move(days=8)
        assert "Do not delete it if this is a staging" in operations.backup_status(db).notices[0]
    delete = "backup", "delete", site.url, "--database", identity_of(site.db)
    assert "only there: none" in Shell(tmp_path / "staging")(*delete, code=1).out
    assert not operations.backup_status(site.db).error
    Shell(tmp_path / "staging")(*delete, "--yes")
    assert "folder is missing" in operations.backup_status(site.db).error


def test_a_restore_by_time_repeats_a_redaction_since_the_recovery(new: Recovery) -> None:
    new.db.update_store("acme", allow_redaction=True)
    new.db.store("acme").redact(1, whole_data=b"-", reason="test")
    new.ship()
    with pyesdb.open(":memory:") as db:
        folder = operations.backup_status(new.db).folder or backend_of(new.db).identity
        url = operations.backup_status(new.db).url
        operations.restore_store(db, "acme", at=new.before, url=url, database=folder)
        assert next(db.store("acme").read_all()).data == b"-"


def test_a_folder_at_another_url_is_only_named(new: Recovery, tmp_path: Path) -> None:
    operations.ship(new.db, (tmp_path / "elsewhere").as_uri())
    with pytest.raises(pyesdb.RequestError, match=f"another URL.*--database {new.former}"):
        new.restore("acme", new.before)


def test_the_status_names_an_old_folder_and_the_command_that_deletes_it(new: Recovery) -> None:
    former = new.site.bucket / new.former
    files = files_in(former)
    new.site.clock.move(days=6)
    assert not operations.backup_status(new.db).notices
    assert new.delete("--yes") == (2, [])
    new.site.clock.move(days=2)
    new.db.store("acme").append("s", NewEvent("E", b"c"))
    new.ship()
    (notice,) = operations.backup_status(new.db).notices
    (command,) = re.findall(r"`pyesdb (.*?)`", notice)
    assert new.delete() == (1, ["gone"])
    assert files_in(former) == files
    answer = run_here(*shlex.split(command), "--yes", "--data", str(new.data))
    assert (answer.code, "only there: gone" in answer.out + answer.err) == (0, True)
    assert b"needle" not in bucket_content(new.site.bucket)
    assert not operations.backup_status(new.db).notices
    assert new.site.restored("acme") == list("abc")
    begin_purge(new.db, "acme")
    assert operations.finish_backup_erasure(new.db, "acme")


def test_an_idle_database_cannot_delete_its_own_folder(new: Recovery) -> None:
    new.site.clock.move(days=8)
    with pytest.raises(pyesdb.RequestError, match="own"):
        operations.delete_earlier_backup(new.db, new.site.url, identity_of(new.db))
    operations.stop_shipping(new.db)
    assert new.delete() == (1, ["acme", "default", "gone", "zeta"])


def test_an_unrelated_folder_is_not_deleted(site: Site) -> None:
    site.shipper.ship()
    files = files_in(site.bucket)
    site.clock.move(days=8)
    with pyesdb.open(":memory:") as db, pytest.raises(pyesdb.RequestError, match="no record"):
        operations.delete_earlier_backup(db, site.url, identity_of(site.db))
    assert files_in(site.bucket) == files


def test_a_folder_with_later_changes_needs_a_confirmation(new: Recovery) -> None:
    new.site.write("acme", "later")
    new.site.clock.move(days=8)
    assert new.delete() == (1, ["acme", "default", "gone", "zeta"])
    shutil.rmtree(new.site.bucket / new.former / "log")
    with pytest.raises(pyesdb.Corrupt, match="Nothing was deleted"):
        operations.delete_earlier_backup(new.db, new.site.url, new.former)


def test_the_source_of_a_restore_by_time_needs_a_confirmation(site: Site, tmp_path: Path) -> None:
    before = site.write("acme", "a")
    site.write("acme", "b")
    with pyesdb.open(tmp_path / "new", durability="os") as db:
        operations.restore_database(db, site.url, at=before)
        operations.ship(db, site.url)
        site.clock.move(days=8)
        assert "acme" in operations.delete_earlier_backup(
            db, site.url, identity_of(site.db), dry_run=True
        )


def test_a_deleted_folder_keeps_its_mark_of_versioning(
    site: Site, fake_s3: FakeS3, tmp_path: Path
) -> None:
    site.write("acme", "a", ship=False)
    site.shipper.close()
    fake_s3.versioned = True
    operations.ship(site.db, fake_s3.url)
    fake_s3.versioned = False
    with pyesdb.open(tmp_path / "new", durability="os") as db:
        operations.restore_database(db, fake_s3.url)
        operations.ship(db, fake_s3.url)
        site.clock.move(days=8)
        with pytest.raises(pyesdb.Unavailable, match="log/versioned"):
            operations.delete_earlier_backup(db, fake_s3.url, identity_of(site.db))
        begin_purge(db, "acme")
        assert not operations.finish_backup_erasure(db, "acme")


@pytest.mark.parametrize("purge", [False, True])
def test_a_removed_store_is_not_taken_from_another_database(
    site: Site, tmp_path: Path, purge: bool
) -> None:
    site.write("acme", "a stranger's")
    with pyesdb.open(tmp_path / "own", durability="os") as db:
        db.create_store("acme").append("s", NewEvent("E"))
        operations.ship(db, site.url)
        db.remove_store("acme", purge=purge)
        operations.ship(db, site.url)
        with pytest.raises(pyesdb.RequestError, match="several databases"):
            operations.restore_store(db, "acme", url=site.url)


def test_only_a_restore_of_everything_skips_its_unfinished_folder(
    site: Site, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def interrupt(_: object) -> None:
        raise InterruptedError

    for store_id in "default", "zeta":
        site.write(store_id, "a")
    with pyesdb.open(tmp_path / "new", durability="os") as db:
        with pytest.raises(InterruptedError):
            operations.restore_database(db, site.url, on_store=interrupt)
        for _ in range(2):
            db.store("default").append("s", NewEvent("E"))
            operations.ship(db, site.url)
        with pytest.raises(pyesdb.RequestError, match="several databases"):
            operations.restore_store(db, "zeta", url=site.url)
        operations.restore_database(db, site.url)
        assert texts_in(db.store("zeta")) == ["a"]
    assert f"Reading database {identity_of(site.db)}" in caplog.text


def test_a_standby_reads_the_times_before_its_restore_from_its_source(
    site: Site, tmp_path: Path
) -> None:
    with pyesdb.open(tmp_path / "standby", durability="os") as db:
        operations.ship(db, site.url)
        before = site.write("acme", "a")
        site.write("acme", "b")
        operations.restore_database(db, site.url)
        operations.ship(db, site.url)
        operations.restore_store(db, "acme", at=before, as_="before")
        assert texts_in(db.store("before")) == ["a"]


def test_an_earlier_folder_is_deleted_through_a_server(new: Recovery) -> None:
    new.site.clock.move(days=8)
    token = operations.add_token(new.db, "admin", stores=["*"], may=["admin"])
    with serving(new.db) as server, pyesdb.open(server.url(token)) as db:
        assert operations.delete_earlier_backup(db, new.site.url, new.former) == ["gone"]
    assert not (new.site.bucket / new.former).exists()


@pytest.fixture
def empty(site: Site, tmp_path: Path) -> Iterator[pyesdb.Database]:
    """A database without events whose default store has an entry, like that of a new cluster."""
    with pyesdb.open(tmp_path / "empty", durability="os") as db:
        with pytest.raises(pyesdb.WrongExpectedVersion):
            db.store().append("s", NewEvent("E"), expected=7)
        operations.ship(db, site.url)
        assert not any(folder.empty for folder in operations.backup_databases(site.url)[-1:])
        yield db


def restore_through_a_server(db: pyesdb.Database, url: str, *options: str) -> Answer:
    token = operations.add_token(db, "operator", stores=["*"], may=["admin"])
    with serving(db) as server:
        return run_here("store", "restore", "--from", url, "--url", server.url(token), *options)


@pytest.mark.parametrize("options", [(), ("--dry-run",)])
def test_an_empty_server_restores_the_end_of_the_chain(
    new: Recovery, empty: pyesdb.Database, options: tuple[str, ...]
) -> None:
    new.db.create_store("later").append("s", NewEvent("E"))
    new.ship()
    answer = restore_through_a_server(empty, new.site.url, *options)
    assert (answer.code, "later" in answer.out) == (0, True), answer
    assert ("later" in empty.list_stores()) == (not options)
    assert answer.err.count(f"Reading database {identity_of(new.db)}") == 1


def test_a_restore_into_a_directory_prints_which_database_it_has_chosen(
    site: Site, tmp_path: Path
) -> None:
    site.write("acme", "a")
    with pyesdb.open(tmp_path / "unused", durability="os") as db:
        operations.ship(db, site.url)
    answer = run_here("store", "restore", "--from", site.url, "--data", str(tmp_path / "new"))
    assert (answer.code, answer.err.count(f"Reading database {identity_of(site.db)}")) == (0, 1)


@pytest.mark.parametrize("reason", ["the source has diverged", "the server has a store"])
def test_a_server_does_not_guess_its_source(
    new: Recovery, empty: pyesdb.Database, reason: str
) -> None:
    if reason == "the source has diverged":
        new.site.write("acme", "c")
    else:
        empty.create_store("own")
    answer = restore_through_a_server(empty, new.site.url)
    assert (answer.code, "several databases" in answer.err) == (2, True), answer
    assert "acme" not in empty.list_stores()


def test_a_restore_of_the_own_empty_backup_warns(new: Recovery, empty: pyesdb.Database) -> None:
    report = operations.restore_database(empty, new.site.url, database=identity_of(empty))
    assert ["has no events" in warning for warning in report.catalog.warnings] == [True]
    operations.ship(empty, new.site.url)
    answer = restore_through_a_server(empty, new.site.url, "--database", identity_of(new.db))
    assert (answer.code, "acme" in empty.list_stores()) == (0, True), answer
    operations.ship(empty, new.site.url)
    folders = operations.backup_databases(new.site.url)
    assert [f.database for f in folders if not f.continued_by] == [identity_of(empty)]


def test_a_restore_warns_if_the_url_has_only_the_own_empty_backup(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        operations.ship(db, url := (tmp_path / "bucket").as_uri())
        (warning,) = operations.restore_database(db, url).catalog.warnings
    assert "check the URL" in warning


@pytest.mark.parametrize("change", ["event", "token"])
def test_an_empty_snapshot_is_restored_from_its_own_backup(
    new: Recovery, tmp_path: Path, change: str
) -> None:
    url = new.site.url
    pyesdb.open(tmp_path / "own").close()
    shutil.copytree(tmp_path / "own", tmp_path / "snapshot")
    with pyesdb.open(tmp_path / "own", durability="os") as db:
        if change == "event":
            db.store().append("s", NewEvent("E"))
        else:
            operations.add_token(db, "reader", stores=["*"], may=["read"])
        operations.ship(db, url)
    with pyesdb.open(tmp_path / "snapshot", durability="os") as db:
        report = operations.restore_database(db, url, database=identity_of(db))
        assert not report.errors
        assert not any("has no events" in warning for warning in report.catalog.warnings)
        assert len(texts_in(db.store())) + len(operations.tokens(db)) == 1


def test_the_own_backup_restores_a_default_store_without_events(tmp_path: Path) -> None:
    pyesdb.open(tmp_path / "own").close()
    shutil.copytree(tmp_path / "own", tmp_path / "snapshot")
    with pyesdb.open(tmp_path / "own", durability="os") as db:
        db.update_store("default", timeout=77)
        db.store().save_subscription("mails", pyesdb.select.everything)
        operations.ship(db, url := (tmp_path / "bucket").as_uri())
    with pyesdb.open(tmp_path / "snapshot", durability="os") as db:
        report = operations.restore_database(db, url)
        assert ([store.store_id for store in report.stores], report.errors) == (["default"], {})
        assert db.get_store_config("default").timeout == 77
        assert [subscription.name for subscription in db.store().subscriptions()] == ["mails"]


def test_the_advice_to_restore_ends_before_the_next_round(site: Site, tmp_path: Path) -> None:
    site.write("acme", "a")
    with (
        pyesdb.open(tmp_path / "new", durability="os") as db,
        closing(Shipper(node_of(db), site.url, is_empty=True)) as shipper,
    ):
        shipper.ship()
        (notice,) = operations.backup_status(db).notices
        assert "has started with an empty database" in notice
        operations.restore_database(db, site.url)
        assert operations.backup_status(db).notices == ()

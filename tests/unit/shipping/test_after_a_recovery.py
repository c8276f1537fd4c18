"""After a recovery, the former folder restores the earlier times, until an operator deletes it."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.operations.backup_catalog import identity_of
from pyesdb.operations.bucket_restore import plan_store
from tests.support.cli.fixtures import run_here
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
    new.db.remove_store("gone-before", purge=True)
    assert not operations.finish_backup_erasure(new.db, "gone-before")


def test_a_restore_of_everything_by_time_has_the_newest_tokens(new: Recovery) -> None:
    operations.add_token(new.db, "new", stores=["*"], may=["admin"])
    operations.remove_token(new.db, "old")
    new.ship()
    url, database = new.site.url, identity_of(new.db)
    assert not operations.verify_restore(url, at=new.before, database=database).errors
    with pyesdb.open(":memory:") as db:
        assert not operations.restore_database(db, url, at=new.before, database=database).errors
        assert texts_in(db.store("acme")) == ["a"]
        assert [token.name for token in operations.tokens(db)] == ["new"]


@pytest.mark.parametrize("is_shipped", [False, True])
def test_a_restore_by_time_brings_no_purged_store_back(new: Recovery, is_shipped: bool) -> None:
    new.db.remove_store("acme", purge=True)
    if is_shipped:
        new.ship()
        url, database = new.site.url, identity_of(new.db)
        for stores in None, ["acme"]:
            with pytest.raises(pyesdb.RequestError, match=new.former):
                operations.verify_restore(url, stores=stores, at=new.before, database=database)
    with pytest.raises((pyesdb.RequestError, pyesdb.StoreNotFound)):
        new.restore("acme", new.before)
    assert new.restore("zeta", new.before) == ["z"]


def test_a_restore_by_time_warns_of_a_redaction_since_the_recovery(new: Recovery) -> None:
    new.db.update_store("acme", allow_redaction=True)
    new.db.store("acme").redact(1, whole_data=b"-", reason="test")
    new.ship()
    assert (
        "redacted" in operations.restore_store(new.db, "acme", at=new.before, as_="x").warnings[0]
    )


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
    new.db.remove_store("acme", purge=True)
    assert operations.finish_backup_erasure(new.db, "acme")


def test_an_idle_database_cannot_delete_its_own_folder(new: Recovery) -> None:
    new.site.clock.move(days=8)
    with pytest.raises(pyesdb.RequestError, match="own"):
        operations.delete_earlier_backup(new.db, new.site.url, identity_of(new.db))
    operations.stop_shipping(new.db)
    assert new.delete() == (1, ["acme", "default", "gone", "zeta"])

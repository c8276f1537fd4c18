"""An erasure reports the copies of its store under other ids."""

from pathlib import Path

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.copies import explain_other_ids
from tests.support.cli.fixtures import Shell
from tests.support.shipping import Site

pytestmark = pytest.mark.slow


def test_the_bucket_is_a_note_after_a_scavenge(site: Site) -> None:
    site.write("acme", "a")
    shell, store = Shell(site.data), site.db.store("acme")
    answer = shell("store", "scavenge", "acme")
    assert ("pyesdb backup erase acme" in answer.out, answer.err) == (True, "")
    result = store.scavenge()
    assert (result.kept_by_backup, result.warnings) == (True, ())


@pytest.mark.parametrize("source", ["bucket", "file"])
def test_a_scavenge_warns_of_a_trashed_copy_that_was_restored_under_another_id(
    site: Site, tmp_path: Path, source: str, caplog: pytest.LogCaptureFixture
) -> None:
    site.write("acme", "needle")
    site.write("other", "a")
    if source == "bucket":
        operations.restore_store(site.db, "acme", as_="before")
    else:
        site.db.backup_store("acme", tmp_path / "acme.pyesdb")
        site.db.restore_backup(tmp_path / "acme.pyesdb", as_="before")
    site.db.remove_store("before")
    site.db.store("other").scavenge()
    assert "before" not in caplog.text
    site.db.store("acme").scavenge()
    assert "`pyesdb store erase before`" in caplog.text


def test_a_purge_refuses_beside_an_expired_copy_until_its_backups_are_erased(site: Site) -> None:
    site.write("acme", "needle")
    operations.restore_store(site.db, "acme", as_="ticket")
    site.shipper.ship()
    site.db.remove_store("ticket")
    site.db.erase_from_trash("ticket", keep_backups=True)
    with pytest.raises(pyesdb.ConflictError, match=r"ticket \(only its backups\)"):
        site.db.remove_store("acme", purge=True)
    assert site.restored("ticket") == ["needle"]
    assert operations.erase_backups(site.db, "ticket")
    site.db.remove_store("acme", purge=True)


def test_a_copy_that_the_token_may_not_see_is_not_named(site: Site) -> None:
    site.write("acme", "needle")
    site.db.copy_store("acme", "secret")
    (text,) = explain_other_ids(node_of(site.db), "acme", "acme".__eq__, is_purge=True)
    assert "may not see" in text
    assert "secret" not in text

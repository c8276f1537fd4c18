"""An erasure reports the copies of its store that stay in the trash."""

from __future__ import annotations

from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.copies import explain_other_ids
from pyesdb.engine.node.trash import explain_copies
from tests.support.cli.fixtures import Shell
from tests.support.shipping import Site

pytestmark = pytest.mark.slow

REMEDY = "`pyesdb store erase acme`"


def replace_by_restore(site: Site) -> pyesdb.Store:
    site.db.create_store("acme", allow_redaction=True).append("s", NewEvent("E", {"m": "needle"}))
    site.shipper.ship()
    site.db.remove_store("acme")
    operations.restore_store(site.db, "acme")
    site.shipper.ship()
    return site.db.store("acme")


def test_an_erasure_warns_of_the_trashed_store_that_a_restore_has_replaced(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    store = replace_by_restore(site)
    store.redact([1], data={"m": ""}, reason="test")
    result = store.scavenge(rewrite=True)
    assert (result.erased, result.kept_by_trash, REMEDY in caplog.text) == (True, True, True)
    caplog.clear()
    assert operations.erase_backups(site.db, "acme")
    assert [each.name for each in caplog.records if REMEDY in each.message] == ["pyesdb.backup"]

    site.db.erase_from_trash("acme")
    caplog.clear()
    assert not store.scavenge().kept_by_trash
    assert operations.erase_backups(site.db, "acme")
    assert REMEDY not in caplog.text


def test_the_bucket_is_a_note_after_a_scavenge(site: Site) -> None:
    site.write("acme", "a")
    shell, store = Shell(site.data), site.db.store("acme")
    answer = shell("store", "scavenge", "acme")
    assert ("pyesdb backup erase acme" in answer.out, answer.err) == (True, "")
    result = store.scavenge()
    assert (result.kept_by_backup, result.warnings) == (True, ())


@pytest.mark.parametrize("command", ["store scavenge acme", "backup erase acme --yes"])
def test_the_commands_print_the_remedy(site: Site, command: str) -> None:
    replace_by_restore(site)
    shell = Shell(site.data)
    answer = shell(*command.split(), "--json")
    assert (answer.documents[0]["kept_by_trash"], answer.err.count(REMEDY)) == (True, 1)
    answer = shell(*command.split())
    assert (answer.err.count(REMEDY), len(answer.err.splitlines())) == (1, 1)
    assert ("trash may still have the data" in answer.out) == command.startswith("backup")
    shell("store", "erase", "acme", "--yes")
    answer = shell(*command.split(), "--json")
    assert not answer.documents[0].get("kept_by_trash")
    assert REMEDY not in answer.err


@pytest.mark.parametrize("source", ["bucket", "file"])
@pytest.mark.parametrize(("removed", "live"), [("acme", "before"), ("before", "acme")])
def test_a_scavenge_warns_of_a_trashed_copy_that_was_restored_under_another_id(
    site: Site, tmp_path: Path, source: str, removed: str, live: str
) -> None:
    site.write("acme", "needle")
    site.write("other", "a")
    if source == "bucket":
        operations.restore_store(site.db, "acme", as_="before")
    else:
        site.db.backup_store("acme", tmp_path / "acme.pyesdb")
        site.db.restore_backup(tmp_path / "acme.pyesdb", as_="before")
    site.db.remove_store(removed)
    assert site.db.store(live).scavenge().kept_by_trash
    (text,) = operations.explain_trashed_copies(site.db, live)
    assert f"`pyesdb store erase {removed}`" in text
    (hidden,) = explain_copies(node_of(site.db), live, lambda id_: id_ == live)
    assert removed not in hidden
    assert not site.db.store("other").scavenge().kept_by_trash


def test_a_scavenge_of_a_recovered_store_warns_of_trashed_copies_under_its_former_id(
    site: Site,
) -> None:
    for _ in range(2):
        site.db.create_store("acme")
        site.db.remove_store("acme")
    assert site.db.recover_store("acme", as_="old").scavenge().kept_by_trash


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


def test_a_scavenge_warns_of_a_directory_that_was_set_aside_in_the_trash(site: Site) -> None:
    store, name = site.db.create_store("acme"), f"trash/acme.unknown.{'0' * 32}"
    (site.data / name).mkdir()
    assert store.scavenge().kept_by_trash
    (text,) = operations.explain_trashed_copies(site.db, "acme")
    assert name in text

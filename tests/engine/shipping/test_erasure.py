"""Erased data leaves the journal at once, and the bucket on request."""

import tempfile
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.node import trash
from pyesdb.engine.shipping import erasure, replay
from tests.support.cli.fixtures import Shell
from tests.support.purging import begin_purge
from tests.support.shipping import Site, bucket_content, journal_content


def test_after_a_purge_no_object_in_the_bucket_contains_data_of_the_tenant(site: Site) -> None:
    site.db.create_store("needle", description="needle")
    for text in "abc":  # in a base, in a folded object, and in a pack
        site.shipper.fold()
        site.write("needle", f"needle-{text}", ship=False)
        time = site.write("neighbour", text)
    begin_purge(site.db, "needle")
    assert b"needle-c" in bucket_content(site.bucket)
    assert operations.finish_backup_erasure(site.db, "needle")
    assert b"needle" not in bucket_content(site.bucket)
    assert site.restored("neighbour") == list("abc")
    with pytest.raises(pyesdb.StoreNotFound):
        site.restored("needle", time)


def replace_and_expire(site: Site, *, is_restored: bool) -> None:
    """Give the id "acme" to another store, and let its first store leave the trash."""
    site.write("acme", "needle")
    site.db.remove_store("acme")
    site.shipper.ship()
    if is_restored:
        operations.restore_store(site.db, "acme")
    else:
        site.db.create_store("acme")
    site.clock.move(days=2)
    trash.erase_expired(node_of(site.db))
    site.write("acme", "b")


@pytest.mark.parametrize(("is_restored", "was_erased"), [(False, False), (True, True)])
def test_a_purge_erases_the_backups_of_an_expired_store_of_that_id(
    site: Site, is_restored: bool, was_erased: bool
) -> None:
    if was_erased:  # that request does not cover the later events
        site.write("acme", "a")
        assert operations.erase_backups(site.db, "acme")
    replace_and_expire(site, is_restored=is_restored)
    site.db.remove_store("acme", purge=True)
    assert b"needle" not in bucket_content(site.bucket)


def test_a_purge_needs_no_store_on_the_disk(site: Site) -> None:
    site.write("acme", "needle")
    site.db.remove_store("acme")
    site.shipper.ship()
    site.clock.move(days=2)
    trash.erase_expired(node_of(site.db))
    site.db.remove_store("acme", purge=True)
    assert b"needle" not in bucket_content(site.bucket)


def test_the_advice_for_an_expired_store_names_its_cost_for_a_live_one(site: Site) -> None:
    replace_and_expire(site, is_restored=False)
    site.db.remove_store("acme")
    with pytest.raises(pyesdb.ErasureUnconfirmed, match="run `pyesdb backup erase acme`"):
        site.db.erase_from_trash("acme")
    site.db.create_store("acme")
    [reason] = operations.explain_backup_erasure(site.db, "acme")
    assert "also erases the past of the live store" in reason


def test_erasing_a_discarded_restore_advises_no_erasure_of_the_live_stores_past(site: Site) -> None:
    replace_and_expire(site, is_restored=True)
    site.db.remove_store("acme")
    site.shipper.ship()
    operations.restore_store(site.db, "acme")
    site.db.erase_from_trash("acme")
    assert operations.finish_backup_erasure(site.db, "acme")


@pytest.mark.parametrize("has_incarnation", [False, True])
def test_an_erasure_from_the_trash_returns_only_when_the_bucket_has_confirmed_it(
    site: Site, has_incarnation: bool
) -> None:
    for store_id in "acme", "other":
        site.write(store_id, f"needle of {store_id}")
        site.db.remove_store(store_id)
    site.shipper.ship()
    site.restart_shipper()
    site.shipper.close()
    site.db.erase_from_trash("other")
    assert b"needle of other" not in bucket_content(site.bucket)

    incarnation = site.db.trash()[0].incarnation if has_incarnation else None
    away = site.bucket.rename(site.bucket.with_name("away"))
    site.bucket.touch()
    for state in "has left the trash", "is not in the trash":
        with pytest.raises(pyesdb.ErasureUnconfirmed, match=state):
            site.db.erase_from_trash("acme", incarnation=incarnation)
    site.bucket.unlink()
    away.rename(site.bucket)
    assert b"needle" in bucket_content(site.bucket)
    with pytest.raises(pyesdb.StoreNotFound):
        site.db.erase_from_trash("acme", incarnation=incarnation)
    assert b"needle" not in bucket_content(site.bucket)


def test_a_scavenge_erases_the_journal_and_erase_backups_erases_the_bucket(site: Site) -> None:
    site.write("acme", "a")
    before, store = site.write("acme", "needle", ship=False), site.db.store("acme")
    site.clock.move(seconds=1)
    store.tombstone_stream("needle")
    result = store.scavenge()
    assert (result.erased, result.kept_by_backup) == (True, True)
    assert b"needle" not in journal_content(site.data)
    site.write("acme", "b")
    assert (site.restored("acme", before), site.window("acme").gaps) == (["a"], ())
    assert b"needle" in bucket_content(site.bucket)
    target = site.data.with_name("target")
    with pyesdb.open(target) as db:
        operations.restore_store(db, "acme", url=site.url)
    assert b"needle" not in (target / "stores/acme/store.db").read_bytes()

    assert operations.erase_backups(site.db, "acme")
    assert b"needle" not in bucket_content(site.bucket)
    site.write("acme", "c")
    assert site.restored("acme") == list("abc")
    with pytest.raises(pyesdb.RequestError):
        site.restored("acme", before)


def test_an_unreachable_bucket_does_not_delay_the_erasure_of_local_data(site: Site) -> None:
    site.write("acme", "needle")
    away, store = site.bucket.rename(site.bucket.with_name("away")), site.db.store("acme")
    site.bucket.touch()
    with pytest.raises(pyesdb.WrongExpectedVersion):
        store.append("s", NewEvent("E", b"refused"), expected=9)
    assert b"refused" in journal_content(site.data)
    assert store.scavenge().erased
    assert b"refused" not in journal_content(site.data)
    site.db.remove_store("acme")
    assert not operations.erase_backups(site.db, "acme")
    site.bucket.unlink()
    away.rename(site.bucket)
    site.restart_shipper()
    site.shipper.ship()
    assert b"needle" not in bucket_content(site.bucket)
    site.db.recover_store("acme")
    site.shipper.ship()
    assert site.restored("acme") == ["needle"]


def test_a_restore_to_a_time_before_a_redaction_repeats_it(site: Site) -> None:
    site.db.create_store("acme", allow_redaction=True)
    before, store = site.write("acme", "a"), site.db.store("acme")
    store.append("ada", NewEvent("E", {"name": "needle"}))
    site.clock.move(seconds=1)
    store.redact(pyesdb.select.stream("ada"), data={"name": None}, reason="test")
    assert store.scavenge().erased
    assert b"needle" not in journal_content(site.data)
    restored = operations.restore_store(site.db, "acme", at=before, as_="before")
    assert (restored.warnings, restored.erasures.repeated) == ((), 1)
    assert not operations.restore_store(site.db, "acme", as_="after").warnings
    begin_purge(site.db, "before")
    assert operations.erase_backups(site.db, "acme")
    assert b"needle" not in bucket_content(site.bucket)


@pytest.mark.slow
def test_emptying_the_trash_says_what_happens_to_the_backups(site: Site) -> None:
    for store_id in "kept", "erased":
        site.write(store_id, "a")
        site.db.remove_store(store_id)
    site.shipper.ship()
    shell = Shell(site.data)
    assert "backups stay" in shell("store", "erase", "kept", "--keep-backups").out
    assert "No backups of it remain" in shell("store", "erase", "erased").out
    site.shipper.ship()
    assert (site.db.trash(), site.restored("kept")) == ([], ["a"])
    with pytest.raises(pyesdb.StoreNotFound):
        site.restored("erased")
    answer = shell("store", "erase", "kept", "--missing-ok", "--json", code=1)
    assert answer.documents[0]["kept_by_backup"]
    answer = shell("store", "erase", "kept", "--missing-ok", code=1)
    assert answer.out.startswith("kept is not in the trash, but its erasure is not confirmed")
    assert "run `pyesdb backup erase kept`" in answer.err
    assert "kept_by_backup" not in shell("store", "remove", "kept", "--purge", "--json").out
    with pytest.raises(pyesdb.StoreNotFound):
        site.restored("kept")


@pytest.mark.slow
def test_keeping_the_backups_says_what_the_bucket_lacks(site: Site) -> None:
    site.write("behind", "a")
    site.shipper.close()
    for store_id, text in ("behind", "may lack its last changes"), ("new", "No backups of it"):
        site.write(store_id, "b", ship=False)
        site.db.remove_store(store_id)
        assert text in Shell(site.data)("store", "erase", store_id, "--keep-backups").out


def test_keeping_the_backups_ships_the_last_changes_first(site: Site) -> None:
    site.write("acme", "a")
    site.shipper.close()
    with operations.shipping(site.db, site.url, every=3600):
        site.db.store("acme").scavenge()  # waits for a round, so the next is an hour away
        site.write("acme", "b", ship=False)
        site.db.remove_store("acme")
        site.db.erase_from_trash("acme", keep_backups=True)
    assert site.restored("acme") == ["a", "b"]


def test_a_purge_deletes_the_callers_leftovers_and_no_users_directory(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, leftover = tmp_path / "pyesdb-restore-drill", tmp_path / f"{replay.SCRATCH_PREFIX}1"
    for folder in own, leftover:
        (folder / "stores").mkdir(parents=True)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(erasure, "remove_leftovers", lambda _: None)  # as on another machine
    site.write("acme", "a")
    assert site.purge("acme")
    assert (own.exists(), leftover.exists()) == (True, False)

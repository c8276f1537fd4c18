"""Rounds, journals, windows and restores while nothing fails."""

import os
import shutil
from datetime import timedelta
from itertools import product
from pathlib import Path
from unittest.mock import patch

import pytest

import pyesdb
from pyesdb import NewEvent, operations, select
from pyesdb.config.load import load
from pyesdb.engine.machine.state import State
from pyesdb.engine.shipping import bases
from pyesdb.engine.shipping.bucket import DirectoryBucket
from pyesdb.engine.store.writing import journal
from pyesdb.model.commands import Entry
from pyesdb.model.continuous_backup import parse_bucket_url
from tests.support.shipping import Site, journal_content, texts_in
from tests.support.waiting import until

SECOND = timedelta(seconds=1)


def test_everything_is_restored_with_the_newest_tokens(site: Site) -> None:
    db = site.db
    db.save_template("small", max_events=99)
    db.create_store("acme", template="small", description="early")
    operations.add_token(db, "leaked", stores=["acme"], may=["read"])
    site.write("gone", "a")
    early = site.write("acme", "a")
    site.write("late", "a")
    db.store("acme").save_subscription("work", select.everything)
    db.update_store("acme", description="late")
    db.freeze_store("acme")
    db.remove_store("gone")
    site.shipper.ship()
    operations.remove_token(db, "leaked")
    operations.add_token(db, "new", stores=["acme"], may=["read"])
    site.shipper.ship()

    for at, other, description in (None, "late", "late"), (early, "gone", "early"):
        with pyesdb.open(":memory:") as target:
            assert not operations.restore_database(target, site.url, at=at).errors
            assert set(target.list_stores()) == {"acme", "default", other}
            assert [token.name for token in operations.tokens(target)] == ["new"]
            config, acme = target.get_store_config("acme"), target.store("acme")
            assert (config.description, config.origins["max_events"]) == (description, "template")
            expected = ("running", 0) if at else ("frozen", 1)
            assert (acme.info().status, len(acme.subscriptions())) == expected
    assert len(operations.verify_restore(site.url).stores) == 3


def test_a_store_can_be_restored_to_a_time_before_a_deletion_from_its_own_bucket(
    site: Site,
) -> None:
    site.write("acme", "a")
    before = site.write("acme", "b", ship=False)
    site.clock.move(seconds=5)
    site.db.store("acme").delete_stream("b")
    with pytest.raises(pyesdb.StoreAlreadyExists):
        operations.restore_store(site.db, "acme")
    with pytest.raises(pyesdb.RequestError, match="future"):
        operations.restore_store(site.db, "acme", at=before + 3600 * SECOND, as_="before")
    result = operations.restore_store(site.db, "acme", at=before + SECOND, as_="before")
    assert result == operations.RestoredStore("before", before)
    assert texts_in(site.db.store("before")) == ["a", "b"]


def test_a_removed_store_keeps_its_last_entries_and_its_id_can_be_reused(site: Site) -> None:
    site.write("acme", "a")
    before = site.write("acme", "b", ship=False)
    site.clock.move(seconds=5)
    site.db.remove_store("acme")
    site.shipper.ship()
    site.clock.move(days=30)
    site.shipper.fold()
    assert site.restored("acme") == ["a", "b"]
    site.write("acme", "new")
    assert (site.restored("acme"), site.restored("acme", before)) == (["new"], ["a", "b"])


def test_a_round_writes_one_pack_and_an_idle_round_sends_nothing(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    for store_id in "abc":
        site.write(store_id, "first")
    count = len(site.objects("*"))
    for store_id in "abc":
        site.write(store_id, "second", ship=False)
    site.shipper.ship()
    assert len(site.objects("*")) == count + 1
    site.clock.move(minutes=1)
    with monkeypatch.context() as context:
        for request in "names", "read", "create", "upload":
            context.delattr(DirectoryBucket, request)
        site.shipper.ship()
        site.shipper.ship()
    assert not journal_content(site.data)
    site.write("a", "third")
    assert site.restored("a") == ["first", "second", "third"]
    assert not site.window("a").gaps


def test_there_is_no_journal_while_shipping_is_off(site: Site) -> None:
    site.write("acme", "a", ship=False)
    assert not list(site.data.rglob("journal*"))
    site.shipper.ship()
    site.write("acme", "b", ship=False)
    with pytest.raises(pyesdb.InvalidConfig):
        operations.stop_shipping(site.db)
    site.shipper.close()
    operations.stop_shipping(site.db)
    site.write("acme", "c", ship=False)
    assert not journal_content(site.data)
    assert operations.backup_status(site.db) == operations.BackupStatus()


def test_a_full_journal_causes_a_gap_that_restores_refuse(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "FILE_BYTES", 500)
    monkeypatch.setattr(journal, "LIMIT_BYTES", 1000)
    first = site.write("acme", "first")
    times = [site.write("acme", f"e{number}", ship=False) for number in range(30)]
    assert len(journal_content(site.data)) < 3000
    site.shipper.ship()
    assert site.window("acme").gaps == ((first, times[-1]),)
    with pytest.raises(pyesdb.RequestError, match=f"{first:%T}Z or .*{times[-1]:%T}Z"):
        site.restored("acme", times[9])
    assert (len(site.restored("acme", first)), len(site.restored("acme"))) == (1, 31)


@pytest.mark.parametrize(("outage_s", "free", "gaps"), [(-1, 9, 1), (-1, 11, 0), (600, 9, 0)])
def test_journals_keep_a_tenth_of_the_disk_free_during_an_outage(
    site: Site, monkeypatch: pytest.MonkeyPatch, outage_s: int, free: int, gaps: int
) -> None:
    disk = shutil.disk_usage(site.data)._replace(total=100 << 30, free=free << 30)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    monkeypatch.setattr(journal, "FILE_BYTES", 1)
    monkeypatch.setattr(journal, "OUTAGE_S", outage_s)
    for number in range(4):
        site.write("acme", f"e{number}", ship=not number)
    site.shipper.ship()
    assert len(site.window("acme").gaps) == gaps


def test_closed_files_of_a_journal_are_deleted_after_their_round(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "FILE_BYTES", 1000)
    for number in range(14):
        site.write("acme", f"e{number}")
        assert not journal.closed_files(site.data / "stores" / "acme")
    assert (site.window("acme").gaps, len(site.restored("acme"))) == ((), 14)


def test_expiry_keeps_the_newest_base_backup_before_the_window(site: Site) -> None:
    site.write("idle", "only")
    times = []
    for number in range(6):
        site.clock.move(days=4)
        times.append(site.write("acme", f"e{number}"))
    site.shipper.fold()
    assert site.window("acme").since == times[2]
    assert len(site.objects("*.base.*", "acme")) == 2
    assert not site.objects("pack.*")
    assert len(site.restored("acme", site.clock.now - timedelta(days=7))) == 4
    with pytest.raises(pyesdb.RequestError):
        site.restored("acme", times[1])
    assert (site.restored("idle"), len(site.objects("*", "idle"))) == (["only"], 1)


def test_an_idle_shipper_folds_after_an_hour_and_writes_a_new_base_backup_after_a_week(
    site: Site,
) -> None:
    for text in "ab":
        site.write("acme", text)
    for minutes, has_packs in (58, True), (2, False):
        site.clock.move(minutes=minutes)
        site.shipper.ship()
        assert bool(site.objects("pack.*")) == has_packs
    for days, count in (6, 1), (1, 2):
        site.clock.move(days=days)
        site.shipper.ship()
        assert len(site.objects("*.base.*", "acme")) == count
    assert len(site.objects("*.base.*", "default")) == 1


def test_by_default_a_round_begins_every_ten_seconds(site: Site) -> None:
    """This leaves a round five seconds to ship what was acknowledged 15 seconds ago."""
    wake = site.shipper._wake
    with patch.object(wake, "wait", wraps=wake.wait) as wait, site.shipper.running():
        until(lambda: wait.called)
    assert load(None, {}).get("backup_round") == 10
    assert wait.call_args_list[0].args[0] < 10  # the round's own duration is subtracted


def test_a_restore_reports_its_progress(site: Site) -> None:
    for text in "ab":
        site.write("acme", text)
    shares: list[float] = []
    operations.restore_store(
        site.db, "acme", as_="copy", on_progress=lambda done, total: shares.append(done / total)
    )
    assert shares == sorted(shares)
    assert (shares[0] < 0.5, shares[-1]) == (True, 1)


def test_a_new_base_backup_is_written_when_the_entries_outgrow_the_last_one(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bases, "ENTRIES_MIN_BYTES", 0)
    site.write("acme", "a")
    site.write("acme", "b")
    assert len(site.objects("*.base.*", "acme")) == 1
    site.db.store("acme").append("large", NewEvent("E", os.urandom(250_000).hex().encode()))
    site.write("acme", "c")
    _, newest = site.objects("*.base.*", "acme")
    newest.unlink()
    (store,) = operations.verify_restore(site.url, stores=["acme"]).stores
    assert (store.reached, newest.name in store.warnings[0]) == (site.clock.now, True)


def test_nothing_is_missing_after_an_orderly_stop(tmp_path: Path) -> None:
    url = (tmp_path / "bucket").as_uri()
    with pyesdb.open(tmp_path / "data") as db, operations.shipping(db, url, every=3600):
        until(lambda: any(window.since for window in operations.backup_windows(db)))
        for store in db.store("default"), db.create_store("new"):
            store.append("s", NewEvent("E", b"last"))
    with pyesdb.open(":memory:") as target:
        assert not operations.restore_database(target, url).errors
        assert texts_in(target.store("default")) == texts_in(target.store("new")) == ["last"]


@pytest.mark.parametrize(
    "url",
    [
        "/a/path", "http://host/secret", "s3://", "s3://key:secret@bucket", "file://relative/path",
        "s3://bucket?aws_secret_access_key=secret", "s3://bucket/a/../b", "s3://[secret", None,
        "s3://bucket?endpoint=http://key:secret@127.0.0.1",
    ],
)  # fmt: skip
def test_a_wrong_url_is_refused_without_quoting_it(url: str) -> None:
    with pytest.raises(pyesdb.InvalidConfig) as raised:
        parse_bucket_url(url)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("spare", [0, 2])
def test_idle_journals_stay_open_only_while_spare_descriptors_exist(
    tmp_path: Path, spare: int
) -> None:
    switch = journal.JournalSwitch(is_on=True, spare_descriptors=spare)
    journals = [journal.Journal(tmp_path / "store.db", None, switch) for _ in range(3)]
    for order in journals, journals[::-1]:
        for seq, writer in product((1, 2), order):
            writer.add(Entry(seq, 0, []), b"", State(), keep_open=False)
        assert [writer for writer in order if writer._descriptor >= 0] == order[:spare]
        for writer in order:
            writer.close()

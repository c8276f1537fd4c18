"""The INFO log reports finished work, in one line for any number of stores."""

import logging
import threading
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.node import reconcile, trash
from pyesdb.engine.shipping import bases
from pyesdb.engine.shipping.packing import PackWriter
from pyesdb.operations.backup_schedule import BackupSchedule
from pyesdb.operations.scavenge_schedule import ScavengeSchedule
from pyesdb.projections import HandlerFailed, Projection
from pyesdb.runtime.telemetry import log
from pyesdb.worker import Worker
from tests.support.purging import begin_purge
from tests.support.server.tools import serving
from tests.support.shipping import Site, site

__all__ = ["site"]

PERSONAL = "ada-lovelace"
Take = Callable[[], list[logging.LogRecord]]


@pytest.fixture
def take(caplog: pytest.LogCaptureFixture) -> Take:
    """Return the INFO records since the previous call. No record of any level has user data."""
    caplog.set_level(logging.DEBUG, "pyesdb")

    def take() -> list[logging.LogRecord]:
        records = list(caplog.records)
        assert PERSONAL not in caplog.text + str([vars(record) for record in records])
        caplog.clear()
        return [record for record in records if record.levelno == logging.INFO]

    return take


def check(records: list[logging.LogRecord], logger: str, start: str, **fields: object) -> None:
    (record,) = records
    assert (record.name, record.getMessage()[: len(start)]) == (f"pyesdb.{logger}", start)
    assert {name: vars(record)[name] for name in fields} == fields
    assert 0 <= vars(record)["duration_s"] < 600


def new_worker(model: Path, failing: str = "") -> Worker:
    worker, projection = Worker(prefix="t-"), Projection("counts")
    projection.reset(Mock())

    @projection.on("E")
    def _(tx: object, event: pyesdb.RecordedEvent) -> None:
        if event.store == failing:
            raise ValueError("No.")

    worker.projection(projection, into=model)
    return worker


@pytest.mark.parametrize("count", [2, pytest.param(20, marks=pytest.mark.slow)])
def test_work_on_many_stores_is_logged_as_one_line(
    site: Site, take: Take, tmp_path: Path, count: int
) -> None:
    ids = [f"t-{number}" for number in range(count)]
    for store_id in ids:
        site.write(store_id, PERSONAL, ship=False)
    site.shipper.ship()
    check(take(), "backup", f"Backed up {count + 1} stores (", stores=count + 1)
    for store_id in ids:
        site.write(store_id, PERSONAL)
    assert take() == []
    operations.back_up(site.db, tmp_path / "files")
    check(take(), "backup", "Backed up", stores=count + 1, unchanged=0)
    BackupSchedule(site.db, tmp_path / "scheduled", every_s=60, keep=1).back_up_due()
    check(take(), "backup", "Backed up", stores=count + 1)
    new_worker(tmp_path / "model.db").rebuild("counts", site.db)
    check(take(), "worker", f"Rebuilt the rows of {count} stores", stores=count)
    with pyesdb.open(":memory:") as target:
        operations.restore_database(target, site.url)
    check(take(), "backup", "Restored", stores=count + 1)
    schedule = ScavengeSchedule(site.db, 60)
    for store_id in ids:
        site.db.store(store_id).delete_stream(PERSONAL)
    site.clock.move(seconds=60)
    schedule.scavenge_due()
    check(take(), "store", "Scavenged", stores=count, events=2 * count)
    for store_id in ids:
        site.db.remove_store(store_id)
    site.clock.move(days=400)
    trash.erase_expired(node_of(site.db))
    check(take(), "store", "Erased the expired files", stores=count)


def test_later_base_backups_are_logged_as_one_summary(
    site: Site, take: Take, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.shipper.ship()
    take()
    site.write("a", PERSONAL)
    site.write("b", PERSONAL)
    assert take() == []
    with monkeypatch.context() as patch:
        patch.setattr(log, "SUMMARY_EVERY_S", 0.0)
        site.shipper.ship()
    check(take(), "backup", "Backed up 2 stores (a, b) to the bucket")
    site.write("c", PERSONAL)
    site.restart_shipper()
    check(take(), "backup", "Backed up store c to the bucket", store="c", position=1)


@pytest.mark.parametrize("step", [(bases, "_upload"), (PackWriter, "_save_receipt")])
def test_a_base_backup_whose_upload_failed_is_not_logged(
    site: Site, take: Take, monkeypatch: pytest.MonkeyPatch, step: tuple[object, str]
) -> None:
    site.shipper.ship()
    take()
    site.write("a", PERSONAL, ship=False)
    write_base = bases.write_base

    def fail_from_now(*arguments: object) -> bases.WrittenBase:
        monkeypatch.setattr(*step, Mock(side_effect=pyesdb.Unavailable("Down.")))
        return write_base(*arguments)  # pyright: ignore[reportArgumentType]

    monkeypatch.setattr(bases, "write_base", fail_from_now)
    with pytest.raises(pyesdb.Unavailable):
        site.shipper.ship()
    site.restart_shipper()
    assert take() == []


def test_only_a_finished_restore_is_logged(site: Site, take: Take, tmp_path: Path) -> None:
    site.write("a", PERSONAL)
    take()
    site.db.backup_store("a", file := tmp_path / "a.backup")
    check(take(), "backup", f"Backed up store a to {file}", store="a", position=1)
    site.db.restore_backup(file, as_="b")
    check(take(), "backup", "Restored store b", store="b", position=1, source="a")
    for target, url in ("c", None), ("d", site.url):
        operations.restore_store(site.db, "a", as_=target, url=url)
        check(take(), "backup", f"Restored store {target} from the bucket", position=1)
    site.shipper.ship()
    for path in file, *site.objects("*.base.*"):
        path.write_bytes(b"damaged" + path.read_bytes()[7:])
    with pytest.raises(pyesdb.PyesdbError):
        site.db.restore_backup(file, as_="e")
    for url in None, site.url:
        with pytest.raises(pyesdb.Corrupt):
            operations.restore_store(site.db, "a", as_="e", url=url)
    with pyesdb.open(":memory:") as empty:
        assert "a" in operations.restore_database(empty, site.url).errors
    assert take() == []


def test_a_server_logs_several_backup_downloads_as_one_summary(
    site: Site, take: Take, tmp_path: Path
) -> None:
    for store_id in "abc":
        site.write(store_id, PERSONAL, ship=False)
    with serving(site.db, open_to_all=True) as server, pyesdb.open(server.url()) as client:
        for store_id in "abc":
            client.backup_store(store_id, tmp_path / store_id)
    first, *rest = take()
    check([first], "backup", "Backed up store a for download", position=1)
    check(rest, "backup", "Backed up 2 stores (b, c) for download")


def test_only_a_finished_purge_is_logged(
    site: Site, take: Take, monkeypatch: pytest.MonkeyPatch
) -> None:
    for store_id in "a", "b":
        site.write(store_id, PERSONAL)
    take()
    begin_purge(site.db, "a")
    check(take(), "store", "Erased the files of store a from this directory", store="a")
    with monkeypatch.context() as patch:
        patch.setattr("pyesdb.engine.shipping.erasure.ERASURE_WAIT_S", 0.0)
        patch.setattr("pyesdb.engine.shipping.folding.fold", Mock())
        assert not operations.finish_backup_erasure(site.db, "a")
    assert take() == []
    assert operations.finish_backup_erasure(site.db, "a")
    check(take(), "backup", "Erased the past of store a from the bucket", store="a")
    begin_purge(site.db, "never", missing_ok=True)
    monkeypatch.setattr(reconcile, "delete_folder", Mock(side_effect=pyesdb.AccessDenied("No.")))
    with pytest.raises(pyesdb.AccessDenied):
        begin_purge(site.db, "b")
    assert take() == []


def test_a_scavenge_says_erased_only_if_no_hidden_event_is_left(take: Take) -> None:
    with pyesdb.open(":memory:") as db:
        store = db.create_store("a", allow_redaction=True)
        store.save_subscription("late", pyesdb.select.everything, after=0)
        store.append(PERSONAL, [NewEvent("E", {"name": PERSONAL})] * 2)
        store.redact([1], data={"name": "x"}, reason=PERSONAL, elsewhere_ok=True)
        check(take(), "store", "Redacted events of store a", events=1)
        store.truncate_stream(PERSONAL, before_version=1)
        assert not store.scavenge().erased
        check(take(), "store", "Scavenged store a, but its files may still have hidden events")
        store.remove_subscription("late")
        store.scavenge()
        check(take(), "store", "Erased the hidden events of store a", events=1)


def test_a_scavenge_names_the_bucket_that_keeps_the_events(site: Site, take: Take) -> None:
    site.write("a", PERSONAL)
    site.db.store("a").delete_stream(PERSONAL)
    take()
    site.db.store("a").scavenge()
    check(take(), "store", "Scavenged store a, but the bucket may still have hidden events")


def test_a_failed_rebuild_is_not_counted(site: Site, take: Take, tmp_path: Path) -> None:
    for store_id in "t-a", "t-b":
        site.write(store_id, PERSONAL, ship=False)
    with pytest.raises(HandlerFailed) as caught:
        new_worker(tmp_path / "model.db", failing="t-b").rebuild("counts", site.db)
    check(take(), "worker", "Rebuilt the rows of store t-a", stores=1, position=1)
    assert PERSONAL not in str(caught.value)


def test_a_worker_logs_its_start_and_stop_but_no_stream_name(
    site: Site, take: Take, caplog: pytest.LogCaptureFixture
) -> None:
    site.write("t-a", PERSONAL, ship=False)
    worker = Worker(prefix="t-", name="mailer", concurrency=2)

    @worker.consumer("mails", select=pyesdb.select.everything)
    def _(store: pyesdb.Store, event: pyesdb.RecordedEvent) -> None:
        worker.stop()
        raise ValueError("No.")

    worker.run(site.db)
    assert "Handling event 1 of store 't-a'" in caplog.text
    assert "A turn of 'mails' has ended" in caplog.text
    start, *rest = take()
    assert (vars(start)["concurrency"], vars(start)["prefix"]) == (2, "t-")
    assert start.getMessage() == f"The worker mailer has started on {site.db}, and runs mails."
    check(rest, "worker", "The worker mailer has stopped")


@pytest.mark.parametrize("hangs", [False, True])
def test_a_worker_logs_that_it_parks_an_event(
    site: Site, caplog: pytest.LogCaptureFixture, hangs: bool
) -> None:
    site.write("t-a", PERSONAL, ship=False)
    worker, has_ended = Worker(site.db, prefix="t-"), threading.Event()
    timeout = 0.05 if hangs else None

    @worker.consumer("mails", select=pyesdb.select.everything, max_retries=0, timeout=timeout)
    def _(store: pyesdb.Store, event: pyesdb.RecordedEvent) -> None:
        worker.stop()
        if hangs:
            has_ended.wait()
        raise ValueError("No.")

    try:
        worker.run()
    finally:
        has_ended.set()
    assert site.db.store("t-a").subscription_info("mails").parked == 1
    (line,) = (text for text in caplog.messages if "is being parked" in text)
    assert PERSONAL not in line

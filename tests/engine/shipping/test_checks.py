"""Each green claim about the backup turns red when the bucket lacks something."""

import threading
from collections.abc import Callable
from contextlib import closing
from datetime import timedelta
from functools import partial

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping import bases, mounts, probe
from pyesdb.engine.shipping.bucket import DirectoryBucket
from pyesdb.engine.shipping.local_stores import LocalStore, LocalStores
from pyesdb.engine.shipping.shipper import Shipper
from tests.support.cli.fixtures import Shell, run_here
from tests.support.fake_s3 import FakeS3
from tests.support.purging import begin_purge
from tests.support.shipping import Site, journal_content

CHANGES: dict[str, Callable[[pyesdb.Database], object]] = {
    "append": lambda db: db.store("acme").append("s", NewEvent("E")),
    "deletion": lambda db: db.store("acme").delete_stream("a"),
    "store": lambda db: db.create_store("new"),
    "purge": lambda db: begin_purge(db, "acme"),
    "template": lambda db: db.save_template("gold", max_events=9),
    "token": lambda db: operations.add_token(db, "new", stores=["*"], may=["read"]),
}


def is_overdue(site: Site) -> bool:
    return operations.backup_status(site.db).overdue


@pytest.fixture
def stopped(site: Site) -> Site:
    for text in "ab":
        site.write("acme", text)
    site.shipper.close()
    return site


@pytest.mark.parametrize("change", CHANGES)
def test_an_unshipped_change_is_overdue_after_a_day(stopped: Site, change: str) -> None:
    stopped.clock.move(days=30)
    assert not is_overdue(stopped)
    CHANGES[change](stopped.db)
    stopped.clock.move(hours=23)
    assert not is_overdue(stopped)
    stopped.clock.move(hours=2)
    assert is_overdue(stopped)
    operations.ship(stopped.db, stopped.url)
    assert not operations.backup_status(stopped.db).error


def test_all_commands_fail_for_an_overdue_change(stopped: Site) -> None:
    def failures() -> list[bool]:
        data = str(stopped.data)
        commands = [("backup", word, "--data", data) for word in ("status", "test")]
        return [bool(run_here(*words).code) for words in (*commands, ("doctor", data))]

    CHANGES["append"](stopped.db)
    assert failures() == [False] * 3
    stopped.clock.move(hours=25)
    assert failures() == [True] * 3


def test_an_unshipped_change_becomes_overdue_despite_scavenges(stopped: Site) -> None:
    for _ in range(3):
        stopped.write("acme", "c", ship=False)
        stopped.clock.move(hours=12)
        stopped.db.store("acme").scavenge()
    stopped.write("acme", "d", ship=False)
    assert is_overdue(stopped)


def test_with_weekly_shipping_a_change_is_overdue_after_two_weeks(stopped: Site) -> None:
    for interval in *[timedelta(days=7)] * 3, timedelta(minutes=5):  # the last run is by hand
        stopped.clock.move(seconds=interval.total_seconds())
        operations.ship(stopped.db, stopped.url)
    stopped.write("acme", "c", ship=False)
    stopped.clock.move(days=13)
    assert not is_overdue(stopped)
    stopped.clock.move(days=2)
    assert is_overdue(stopped)


def test_ship_once_fails_if_a_new_base_backup_fails(stopped: Site) -> None:
    def fail(*_: object) -> None:
        raise pyesdb.DiskFull("A base needs more room.")

    stopped.clock.move(days=8)
    shell = Shell(stopped.data)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bases, "write_base", fail)
        for _ in range(2):
            assert "more room" in shell("backup", "ship", stopped.url, "--once", code=6).err
        shell("backup", "status", code=1)
    shell("backup", "ship", stopped.url, "--once")
    shell("backup", "status")


@pytest.mark.parametrize("has_mount_point", [False, True])
def test_nothing_is_shipped_to_a_missing_disk(stopped: Site, has_mount_point: bool) -> None:
    (folder,), shell = stopped.bucket.iterdir(), Shell(stopped.data)
    stopped.bucket.rename(stopped.bucket.with_name("unmounted"))
    if has_mount_point:
        stopped.bucket.mkdir()
    for _ in range(2):
        assert "Mount its disk" in shell("backup", "ship", stopped.url, "--once", code=6).err
    shell("backup", "status", code=1)
    assert not operations.erase_backups(stopped.db, "acme")
    assert not folder.exists()
    folder.mkdir(parents=True)
    shell("backup", "ship", stopped.url, "--once")
    assert stopped.restored("acme") == ["a", "b"]


def test_a_failed_run_does_not_postpone_the_overdue_time(site: Site) -> None:
    site.write("acme", "a")
    site.shipper.close()
    site.write("acme", "b", ship=False)
    site.clock.move(days=30)
    site.bucket.rename(site.bucket.with_name("unmounted"))
    with pytest.raises(pyesdb.Unavailable):
        operations.ship(site.db, site.url)
    assert operations.backup_status(site.db).overdue


def test_an_unshipped_change_stays_overdue_after_its_store_is_removed(stopped: Site) -> None:
    CHANGES["append"](stopped.db)
    stopped.clock.move(hours=25)
    stopped.db.remove_store("acme")
    assert is_overdue(stopped)


@pytest.mark.parametrize("is_old", [True, False])
def test_a_scavenge_and_a_removal_together_hide_no_overdue_change(
    stopped: Site, *, is_old: bool
) -> None:
    stopped.clock.move(days=30)
    CHANGES["append"](stopped.db)
    stopped.clock.move(hours=25 if is_old else 23)
    for _ in range(2):
        stopped.db.store("acme").scavenge()
    stopped.db.remove_store("acme")
    assert is_overdue(stopped) == is_old
    assert run_here("backup", "status", "--data", str(stopped.data)).code == is_old
    assert len(stopped.db.recover_store("acme").read_all().to_list()) == 3


@pytest.mark.parametrize("change", ["append", "removal"])
def test_an_event_from_the_last_round_is_not_overdue_after_a_new_change(
    site: Site, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    site.write("acme", "a")
    site.write("acme", "b", ship=False)
    read_state = LocalStores.read_state

    def append_first(stores: LocalStores, store: LocalStore) -> object:
        if store.record.store_id == "acme":
            monkeypatch.setattr(LocalStores, "read_state", read_state)
            site.clock.move(seconds=1)
            site.write("acme", "c", ship=False)
        return read_state(stores, store)

    monkeypatch.setattr(LocalStores, "read_state", append_first)
    site.shipper.ship()
    site.shipper.close()
    assert site.restored("acme") == list("abc")
    site.clock.move(days=30)
    if change == "append":
        CHANGES["append"](site.db)
    else:
        site.db.remove_store("acme")
    assert not is_overdue(site)
    site.clock.move(hours=25)
    assert is_overdue(site)


@pytest.mark.slow
def test_losing_the_permission_to_delete_causes_only_a_warning(fake_s3: FakeS3) -> None:
    with pyesdb.open(":memory:") as db, closing(Shipper(node_of(db), fake_s3.url)) as shipper:
        shipper.ship()
        fake_s3.denies_deletes = True
        shipper.fold()
        shipper.ship()
        status = operations.backup_status(db)
    assert (status.error, status.notices) == ("", (probe.CANNOT_DELETE,))


@pytest.mark.parametrize("change", ["append", "deletion", "none"])
def test_an_unshipped_change_becomes_overdue_although_its_journal_was_emptied(
    site: Site, change: str
) -> None:
    site.write("acme", "a")
    if change == "none":
        site.db.store("acme").scavenge()
        site.shipper.ship()
    site.shipper.close()
    if change != "none":
        CHANGES[change](site.db)
        for _ in range(2):
            site.db.store("acme").scavenge()
    assert not journal_content(site.data / "stores" / "acme")
    site.clock.move(hours=23)
    assert not is_overdue(site)
    site.clock.move(hours=2)
    assert is_overdue(site) == (change != "none")


@pytest.mark.parametrize("step", ["names", "read", "create", "upload"])
@pytest.mark.parametrize("work", ["round", "erasure"])
def test_a_disk_that_is_unmounted_between_two_requests_is_detected(
    site: Site, monkeypatch: pytest.MonkeyPatch, step: str, work: str
) -> None:
    def unmount_first(bucket: DirectoryBucket, *arguments: object) -> object:
        with mutex:  # several threads read at once
            if not disk.exists():
                site.bucket.rename(disk)
                site.bucket.mkdir()
        return request(bucket, *arguments)

    mutex = threading.Lock()
    site.write("acme", "a")
    site.write("new", "b", ship=False)
    site.clock.move(hours=2)  # a fold is due
    disk, request, locate = (
        site.data.with_name("disk"),
        getattr(DirectoryBucket, step),
        mounts._locate,
    )
    with monkeypatch.context() as patch:
        patch.setattr(
            mounts, "_locate", lambda path: (locate(path)[0], locate(path)[1] + disk.exists())
        )
        patch.setattr(DirectoryBucket, step, unmount_first)
        erase = partial(operations.erase_earlier_backup, None, "acme", site.url)
        with pytest.raises(pyesdb.Unavailable):
            site.shipper.ship() if work == "round" else erase()
    site.restart_shipper()
    assert not list(site.bucket.iterdir())
    assert bool(operations.backup_status(site.db).error) == (work == "round")
    site.bucket.rmdir()
    disk.rename(site.bucket)
    site.write("acme", "c")
    assert (site.restored("acme"), site.restored("new")) == (["a", "c"], ["b"])

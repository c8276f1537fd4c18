"""A replacement in a directory: damaged stores, limits, and changes that come in between."""

import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from pyesdb.engine.machine import erasures
from pyesdb.engine.node import erasure_audit, reconcile, redaction
from pyesdb.engine.node.catalog import catalog
from pyesdb.engine.node.lifecycle import stores
from pyesdb.model.commands import DeleteStream, with_digest
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.versions import ANY
from tests.support.clock import Clock
from tests.support.crash.set_back import Appends
from tests.support.server.repeated_requests import Killed
from tests.support.shipping import after_each_call


def names(db: pyesdb.Database) -> list[str]:
    return [event.json()["name"] for event in db.store("shop").read_all(hidden=True)]


@pytest.fixture
def backup(data_dir: Path, tmp_path: Path) -> Path:
    with pyesdb.open(data_dir, durability="os") as db:
        shop = db.create_store("shop", allow_redaction=True)
        shop.append("a", NewEvent("Joined", {"name": "Ada"}))
        db.backup_store("shop", tmp_path / "shop.backup")
        shop.append("b", NewEvent("Joined", {"name": "Bob"}))
    return tmp_path / "shop.backup"


@pytest.mark.parametrize("exclusive", [False, True])
@pytest.mark.parametrize("damage", ["header", "pages", "lost"])
def test_a_damaged_store_is_replaced(
    data_dir: Path, backup: Path, damage: str, *, exclusive: bool
) -> None:
    file = data_dir / "stores" / "shop" / "store.db"
    intact = file.read_bytes()[: 4096 if damage == "pages" else 0]
    file.write_bytes(intact + b"damage" * 20_000)
    if damage == "lost":
        shutil.rmtree(file.parent)
    with pyesdb.open(data_dir, exclusive=exclusive) as db:
        with pytest.raises((pyesdb.Corrupt, pyesdb.StoreFailed)):
            names(db)
        db.restore_backup(backup, replace=True)
        assert names(db) == ["Ada"]
        (removed,) = db.trash()
        assert (removed.bytes > 0) == (damage != "lost")


def test_a_replacement_needs_no_room_for_another_store(data_dir: Path, backup: Path) -> None:
    with pyesdb.open(data_dir, config={"max_stores": 2}) as db:
        db.restore_backup(backup, replace=True)
        with pytest.raises(pyesdb.LimitExceeded):
            db.restore_backup(backup, as_="other", replace=True)


@pytest.fixture
def without_records(unrecorded: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Redact as before format 7. A replay would write the records."""

    def audit(system: Any, stream: str, version: int, kind: str, data: Any) -> int:
        del data[erasure_audit.RECORDED]
        return catalog.append_to_catalog(system, stream, version, kind, data)

    monkeypatch.setattr(erasure_audit, "append_to_catalog", audit)
    monkeypatch.setattr(erasures, "is_recording", lambda _: False)


def test_a_scavenge_audits_a_tombstone_that_the_audit_has_missed(
    data_dir: Path, backup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count_entries() -> int:
        return sum(entry.type == "StreamsErased" for entry in db.audit(store_id="shop"))

    with pyesdb.open(data_dir) as db:
        shop = db.store("shop")
        with monkeypatch.context() as patch:
            failure = Mock(side_effect=pyesdb.Unavailable("no majority"))
            patch.setattr(erasure_audit, "append_to_catalog", failure)
            shop.tombstone_stream("b")
            with pytest.raises(pyesdb.Unavailable):
                shop.scavenge()
        assert count_entries() == 0
        for _ in range(2):
            shop.scavenge()
            assert count_entries() == 1
        db.restore_backup(backup, replace=True).scavenge()
        assert count_entries() == 1


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_tombstone_between_the_swap_and_the_seal_is_repeated(
    data_dir: Path, backup: Path, monkeypatch: pytest.MonkeyPatch, *, is_killed: bool
) -> None:
    def tombstone(_: object) -> None:
        old.submit(with_digest(DeleteStream, uuid7_bytes(), "a", ANY, True), 10)
        if is_killed:
            raise Killed

    with pyesdb.open(data_dir) as db, suppress(Killed):
        old = node_of(db).runtime("shop")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(node_of(db), "close_removed", tombstone)
            db.restore_backup(backup, replace=True)
    with pyesdb.open(data_dir) as db:
        assert (names(db), db.store("shop").verify().problems) == ([], ())


@pytest.mark.usefixtures("without_records")
def test_only_a_backup_from_before_an_unrecorded_redaction_is_refused(
    data_dir: Path, backup: Path
) -> None:
    with pyesdb.open(data_dir) as db:
        copy = db.restore_backup(backup, as_="copy")
        db.store("shop").redact(1, data={"name": "***"}, reason="ticket 7")
        copy.append("other", NewEvent("Noted"))
        db.backup_store("copy", of_copy := backup.with_name("copy.backup"))
        db.backup_store("shop", later := backup.with_name("later.backup"))
        for file in backup, of_copy:
            with pytest.raises(pyesdb.ConflictError, match="redact again"):
                db.restore_backup(file, as_="shop", replace=True)
        with pytest.raises(pyesdb.ConflictError, match="redact again"):
            db.restore_backup(backup, as_="second")
        db.restore_backup(backup, as_="second", undo_erasures=True)
        db.restore_backup(later, as_="third")
        db.restore_backup(later, replace=True)
        assert names(db) == ["***", "Bob"]
        db.restore_backup(backup, replace=True, undo_erasures=True)
        assert names(db) == ["Ada"]


@pytest.mark.usefixtures("without_records")
def test_a_redaction_just_before_the_swap_is_not_undone(
    data_dir: Path, backup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def redact() -> None:
        db.store("shop").redact(1, data={"name": "***"}, reason="ticket 7")

    after_each_call(monkeypatch, stores, "check_movable", redact)
    with pyesdb.open(data_dir) as db:
        with pytest.raises(pyesdb.ConflictError, match="redacted"):
            db.restore_backup(backup, replace=True)
        assert names(db) == ["***", "Bob"]


def test_a_redaction_just_after_the_swap_fails(
    data_dir: Path, backup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The old store is not yet sealed, so it accepts the redaction."""

    def swap_and_stop() -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(node_of(db), "close_removed", Mock(side_effect=Killed))
            with pytest.raises(Killed):
                db.restore_backup(backup, replace=True)

    def swap_before_the_start(system: Any, stream: str, version: int, kind: str, data: Any) -> int:
        if kind == catalog.REDACTION_STARTED:
            swap_and_stop()
        return catalog.append_to_catalog(system, stream, version, kind, data)

    monkeypatch.setattr(erasure_audit, "append_to_catalog", swap_before_the_start)
    with pyesdb.open(data_dir) as db, pytest.raises(pyesdb.StoreRemoved):
        db.store("shop").redact(1, data={"name": "***"}, reason="ticket 7")


@pytest.mark.usefixtures("without_records")
def test_a_wrong_clock_of_the_catalog_refuses_no_backup(
    data_dir: Path, backup: Path, clock: Clock
) -> None:
    with pyesdb.open(data_dir) as db:
        clock.move(days=3)
        db.create_store("other")
        clock.move(days=-3)
        db.store("shop").redact(1, data={"name": "***"}, reason="ticket 7")
        db.backup_store("shop", later := backup.with_name("later.backup"))
        db.restore_backup(later, replace=True)
        assert names(db) == ["***", "Bob"]


@pytest.mark.usefixtures("without_records")
def test_the_redaction_of_a_later_incarnation_is_not_undone(data_dir: Path, backup: Path) -> None:
    with pyesdb.open(data_dir) as db:
        db.restore_backup(backup, replace=True).redact(1, data={"name": "***"}, reason="ticket 7")
        with pytest.raises(pyesdb.ConflictError, match="redacted"):
            db.restore_backup(backup, replace=True)


@pytest.mark.usefixtures("without_records")
def test_a_backup_from_the_middle_of_a_redaction_is_refused(
    data_dir: Path, backup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    partial = backup.with_name("partial.backup")

    def back_up(done: int, total: int) -> None:
        if total / 2 < done < total:
            db.backup_store("shop", partial)

    monkeypatch.setattr(redaction, "STEP_EVENTS", 1)
    with pyesdb.open(data_dir) as db:
        shop = db.store("shop")
        shop.redact(pyesdb.select.everything, data={"name": "***"}, reason="7", on_progress=back_up)
        with pytest.raises(pyesdb.ConflictError, match="redacted"):
            db.restore_backup(partial, replace=True)


def test_a_freeze_during_the_verification_counts(
    data_dir: Path, backup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def freeze(step: str) -> None:
        if step == "draft proved":
            db.freeze_store("shop")

    monkeypatch.setattr(reconcile, "hook", freeze)
    with pyesdb.open(data_dir) as db:
        assert db.restore_backup(backup, replace=True).info().status == "frozen"


@pytest.mark.slow
@pytest.mark.parametrize("exclusive", [False, True])
def test_a_store_is_replaced_under_steady_appends(data_dir: Path, *, exclusive: bool) -> None:
    appends, backup = Appends(), data_dir.with_name("backup")
    with pyesdb.open(data_dir, exclusive=exclusive) as db:
        db.create_store("shop")
        db.backup_store("shop", backup)
        with appends.running(db, threads=8):
            for _ in range(3):
                db.restore_backup(backup, replace=True)
        assert appends.check(db) == 3

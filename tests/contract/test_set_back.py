"""`restore_backup(replace=True)` sets a store back, and moves the present store to the trash."""

from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.node import reconcile

PATCHES = "it patches the engine in this process, which may not run the request"
SEALED = pytest.param(
    "sealed", marks=pytest.mark.not_on("cluster", "replicated", reason="the recovery fails, too")
)


def join(db: Any, name: str, store_id: str = "shop") -> None:
    db.store(store_id).append("customers", NewEvent("Joined", {"name": name}))


def names(db: Any, store_id: str = "shop") -> list[str]:
    return [event.json()["name"] for event in db.store(store_id).read("customers")]


def state(db: Any) -> object:
    """All that a refused replacement must leave as it is."""
    return names(db), db.store("shop").info().incarnation, db.trash()


@pytest.fixture
def backup(db: Any, tmp_path: Path) -> Path:
    """A backup of the store "shop" with Ada. Bob has joined since."""
    db.create_store("shop", allow_redaction=True, trash_keep=0)
    join(db, "Ada")
    db.backup_store("shop", tmp_path / "shop.backup")
    join(db, "Bob")
    return tmp_path / "shop.backup"


def test_the_old_store_stays_in_the_trash_for_a_day(
    db: Any, backup: Path, caplog: pytest.LogCaptureFixture
) -> None:
    old = db.store("shop")
    incarnation = old.info().incarnation
    db.update_store("shop", description="later")
    new = db.restore_backup(backup, replace=True)
    assert new.append("customers", NewEvent("Joined", {"name": "Cy"})).version == 1
    assert names(db) == ["Ada", "Cy"]
    assert db.get_store_config("shop").description == "later"
    assert "WARNING" not in caplog.text
    with pytest.raises(pyesdb.StoreRemoved):
        old.append("customers", NewEvent("Late"))
    (removed,) = db.trash()
    assert removed.incarnation == incarnation
    assert removed.expires - removed.removed > timedelta(hours=23)
    db.recover_store("shop", as_="undone")
    assert names(db, "undone") == ["Ada", "Bob"]


def test_the_audit_tells_a_replacement_from_a_restore(db: Any, backup: Path) -> None:
    db.restore_backup(backup, replace=True)
    db.remove_store("shop")
    db.restore_backup(backup)
    created = [e.json() for e in db.audit(store_id="shop") if e.type == "StoreCreated"]
    assert [data.get("replace") for data in created] == [None, True, None]


def test_a_free_id_is_just_created(db: Any, backup: Path) -> None:
    db.restore_backup(backup, as_="other", replace=True)
    db.remove_store("shop")
    db.restore_backup(backup, replace=True)
    assert names(db) == names(db, "other") == ["Ada"]


def test_a_later_backup_undoes_the_undo(db: Any, backup: Path) -> None:
    db.backup_store("shop", later := backup.with_name("later.backup"))
    db.restore_backup(backup, replace=True)
    db.restore_backup(later, replace=True)
    assert names(db) == ["Ada", "Bob"]


def test_a_frozen_store_stays_frozen(db: Any, backup: Path) -> None:
    db.freeze_store("shop")
    with pytest.raises(pyesdb.StoreFrozen):
        db.restore_backup(backup, replace=True).append("customers", NewEvent("Joined"))
    db.thaw_store("shop")
    assert db.restore_backup(backup, replace=True).info().status == "running"
    assert db.restore_backup(backup, replace=True, frozen=True).info().status == "frozen"


def test_the_backup_of_another_tenant_is_refused(db: Any, backup: Path) -> None:
    db.create_store("other")
    db.backup_store("other", foreign := backup.with_name("other.backup"))
    before = state(db)
    with pytest.raises(pyesdb.ConflictError, match="shares no history"):
        db.restore_backup(foreign, as_="shop", replace=True)
    assert state(db) == before


def test_the_backup_of_an_earlier_tenant_with_the_id_is_refused(db: Any, backup: Path) -> None:
    db.remove_store("shop", purge=True)
    db.create_store("shop")
    with pytest.raises(pyesdb.ConflictError, match="shares no history"):
        db.restore_backup(backup, replace=True)


def test_the_backup_of_an_earlier_copy_gets_the_redaction_of_its_original(
    db: Any, backup: Path
) -> None:
    copy = db.restore_backup(backup, as_="copy")
    db.store("shop").redact(1, data={"name": "***"}, reason="ticket 7")
    copy.append("other", NewEvent("Noted"))
    db.backup_store("copy", early := backup.with_name("early.backup"))
    db.restore_backup(early, as_="shop", replace=True)
    assert (names(db), names(db, "copy")) == (["***"], ["Ada"])


def test_a_copy_from_after_a_redaction_may_replace_its_original(db: Any, backup: Path) -> None:
    db.store("shop").redact(1, data={"name": "***"}, reason="ticket 7")
    db.backup_store("shop", redacted := backup.with_name("redacted.backup"))
    db.restore_backup(redacted, as_="copy").append("other", NewEvent("Noted"))
    db.backup_store("copy", late := backup.with_name("late.backup"))
    db.restore_backup(late, as_="shop", replace=True)
    assert names(db) == ["***", "Bob"]


def test_a_damaged_backup_or_a_wrong_argument_changes_nothing(db: Any, backup: Path) -> None:
    before = state(db)
    with pytest.raises(pyesdb.RequestError, match="replace"):
        db.restore_backup(backup, replace="no")
    with pytest.raises(pyesdb.StoreAlreadyExists):
        db.restore_backup(backup)
    backup.write_bytes(backup.read_bytes().replace(b"Ada", b"Eve"))
    with pytest.raises(pyesdb.Corrupt):
        db.restore_backup(backup, replace=True)
    assert state(db) == before


@pytest.mark.not_on("cluster-elsewhere", "processes", reason=PATCHES)
@pytest.mark.parametrize("step", ["draft proved", SEALED, "in the trash", "draft identified"])
def test_after_a_failure_the_id_has_its_old_store(
    db: Any, backup: Path, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    failed: list[str] = []

    def fail(reached: str) -> None:
        # A node's reconciler may move the store before the request does, and get the failure.
        if reached == step or (failed and reached == "draft identified"):
            failed.append(reached)
            raise pyesdb.DiskFull("The disk is full.")

    with monkeypatch.context() as patch:
        patch.setattr(reconcile, "hook", fail)
        with pytest.raises(pyesdb.DiskFull):
            db.restore_backup(backup, replace=True)
    join(db, "Cy")
    assert (names(db), db.trash()) == (["Ada", "Bob", "Cy"], [])


def test_an_unused_default_store_takes_any_backup(db: Any, backup: Path) -> None:
    db.restore_backup(backup, as_="default", replace=True)
    assert names(db, "default") == ["Ada"]


@pytest.mark.not_on("cluster", "replicated", reason="a cluster refuses a used default store")
def test_the_default_store_is_set_back(db: Any, backup: Path) -> None:
    join(db, "Zoe", "default")
    db.backup_store("default", own := backup.with_name("default.backup"))
    join(db, "Yan", "default")
    with pytest.raises(pyesdb.ConflictError, match="shares no history"):
        db.restore_backup(backup, as_="default", replace=True)
    db.restore_backup(own, replace=True)
    assert names(db, "default") == ["Zoe"]

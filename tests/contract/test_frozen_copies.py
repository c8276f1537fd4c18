"""Restores and copies that start frozen, which keeps workers from repeating effects."""

from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, StoreStatus, select


@pytest.mark.parametrize("way", ["restore", "copy", "selection"])
def test_a_copy_or_restore_can_be_created_frozen(db: Any, tmp_path: Path, way: str) -> None:
    db.create_store("acme").append("s", NewEvent("Placed"))
    db.backup_store("acme", tmp_path / "acme.backup")

    def create(frozen: object) -> Any:
        if way == "restore":
            return db.restore_backup(tmp_path / "acme.backup", as_="before", frozen=frozen)
        selector = select.stream("s") if way == "selection" else None
        return db.copy_store("acme", "before", select=selector, frozen=frozen)

    with pytest.raises(pyesdb.RequestError, match="frozen"):
        create("no")
    store = create(True)
    assert [db.get_store_status(id_) for id_ in ("acme", "before")] == [
        StoreStatus.RUNNING,
        StoreStatus.FROZEN,
    ]
    assert next(iter(db.audit(store_id="before"))).json()["frozen"] is True
    assert [event.type for event in store.read("s")] == ["Placed"]
    with pytest.raises(pyesdb.StoreFrozen):
        store.append("s", NewEvent("Paid"))
    db.thaw_store("before")
    assert store.append("s", NewEvent("Paid")).version == 1


def create_copy(db: Any, folder: Path, way: str, **options: Any) -> Any:
    if way == "restore":
        db.backup_store("acme", folder / "acme.backup")
        return db.restore_backup(folder / "acme.backup", as_="debug", **options)
    if way == "selection":
        options["select"] = select.stream("s")
    if way == "fork":
        options["as_of"] = 1
    return db.copy_store("acme", "debug", **options)


def create_served(db: Any) -> Any:
    acme = db.create_store("acme")
    acme.append("s", NewEvent("Placed"))
    acme.save_subscription("payments", select.everything)
    return acme


WAYS = pytest.mark.parametrize("way", ["restore", "copy", "fork", "selection"])


@WAYS
def test_a_copy_of_a_store_with_subscriptions_is_frozen(db: Any, tmp_path: Path, way: str) -> None:
    acme = create_served(db)
    copy = create_copy(db, tmp_path, way)
    with pytest.raises(pyesdb.StoreFrozen, match=r"thaw_store.*frozen=False"):
        copy.append("s", NewEvent("Paid"))
    acme.append("s", NewEvent("Paid"))
    db.thaw_store("debug")
    assert copy.append("s", NewEvent("Paid")).version == 1


@WAYS
def test_a_copy_is_live_on_request(db: Any, tmp_path: Path, way: str) -> None:
    create_served(db)
    assert create_copy(db, tmp_path, way, frozen=False).append("s", NewEvent("Paid")).version == 1


@WAYS
def test_a_copy_of_a_store_without_subscriptions_is_live(db: Any, tmp_path: Path, way: str) -> None:
    create_served(db).remove_subscription("payments")
    assert create_copy(db, tmp_path, way).append("s", NewEvent("Paid")).version == 1


def test_a_store_that_keeps_its_id_is_live(db: Any, tmp_path: Path) -> None:
    create_served(db)
    db.backup_store("acme", tmp_path / "acme.backup")
    db.restore_backup(tmp_path / "acme.backup", replace=True).append("s", NewEvent("Paid"))
    db.remove_store("acme")
    db.restore_backup(tmp_path / "acme.backup", as_="acme").append("s", NewEvent("Paid"))


@pytest.mark.parametrize("way", ["removed", "set back", "set back and redacted"])
def test_a_store_that_is_recovered_under_another_id_is_frozen(
    db: Any, tmp_path: Path, way: str
) -> None:
    create_served(db)
    db.update_store("acme", allow_redaction=True)
    db.backup_store("acme", tmp_path / "acme.backup")
    if way == "removed":
        db.remove_store("acme")
    else:
        db.restore_backup(tmp_path / "acme.backup", replace=True)
    if way == "set back and redacted":
        db.store("acme").redact(1, whole_data=b'"*"', reason="ticket 7", elsewhere_ok=True)
    copy = db.recover_store("acme", as_="acme-2")
    with pytest.raises(pyesdb.StoreFrozen):
        copy.append("s", NewEvent("Paid"))
    db.thaw_store("acme-2")
    assert copy.append("s", NewEvent("Paid")).version == 1


@pytest.mark.parametrize("as_", [None, "acme", "acme-2"])
def test_a_store_is_recovered_live_under_its_id_or_without_subscriptions(
    db: Any, as_: str | None
) -> None:
    acme = create_served(db)
    if as_ == "acme-2":
        acme.remove_subscription("payments")
    db.remove_store("acme")
    assert db.recover_store("acme", as_=as_).append("s", NewEvent("Paid")).version == 1


def test_a_live_copy_stays_live_if_it_is_set_back_to_its_source(db: Any, tmp_path: Path) -> None:
    create_served(db)
    create_copy(db, tmp_path, "restore", frozen=False)
    copy = db.restore_backup(tmp_path / "acme.backup", as_="debug", replace=True)
    assert copy.append("s", NewEvent("Paid")).version == 1


def test_a_backup_from_before_the_first_subscription_is_frozen(db: Any, tmp_path: Path) -> None:
    """A worker would create the subscription in the copy too, and handle each event again."""
    acme = db.create_store("acme")
    acme.append("s", NewEvent("Placed"))
    db.backup_store("acme", tmp_path / "acme.backup")
    acme.save_subscription("payments", select.everything)
    assert db.restore_backup(tmp_path / "acme.backup", as_="debug").info().status == "frozen"


def test_the_subscriptions_of_a_later_tenant_freeze_nothing(db: Any, tmp_path: Path) -> None:
    db.create_store("acme").append("s", NewEvent("Placed"))
    db.backup_store("acme", tmp_path / "acme.backup")
    db.remove_store("acme")
    create_served(db)
    db.restore_backup(tmp_path / "acme.backup", as_="former").append("s", NewEvent("Paid"))


def test_a_copy_that_replaces_an_erased_one_is_frozen(db: Any, tmp_path: Path) -> None:
    create_served(db)
    create_copy(db, tmp_path, "restore")
    db.remove_store("debug", purge=True)
    copy = db.restore_backup(tmp_path / "acme.backup", as_="debug", replace=True)
    assert copy.info().status == "frozen"

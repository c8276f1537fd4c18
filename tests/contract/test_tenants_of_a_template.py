"""Tenants that began as copies of one store share a history, but neither erasures nor purges."""

from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.purging import erase_person

FIELDS = [{"type": "Issued", "person": "customer", "personal": {"email": ""}}]


@pytest.fixture(autouse=True)
def template(db: Any) -> None:
    db.create_store("template").append("settings", NewEvent("Seeded", {"email": "seed"}))


def onboard(db: Any, store_id: str, email: str) -> Any:
    """Each tenant has a customer "c1"."""
    store = db.copy_store("template", store_id)
    store.append("invoices", NewEvent("Issued", {"customer": "c1", "email": email}))
    return store


def erase(store: Any) -> None:
    erase_person(store, "c1", fields=FIELDS)
    store.tombstone_stream("settings")


def emails(store: Any) -> list[str]:
    return [event.json()["email"] for event in store.read_all(hidden=False)]


def list_ids(db: Any) -> list[str]:
    return [store_id for store_id in db.list_stores() if store_id != "default"]


def test_a_tenant_is_purged_without_a_choice_and_the_template_only_with_one(db: Any) -> None:
    onboard(db, "acme", "ada")
    globex = onboard(db, "globex", "bob")
    db.remove_store("acme", purge=True)
    with pytest.raises(pyesdb.ConflictError, match="other ids: globex"):
        db.remove_store("template", purge=True)
    db.remove_store("template", purge=True, with_copies=False)
    assert (list_ids(db), emails(globex)) == (["globex"], ["seed", "bob"])


@pytest.mark.parametrize("source", ["globex", "template"])
def test_a_purge_spares_the_next_store_under_the_id_of_a_copy(db: Any, source: str) -> None:
    onboard(db, "acme", "ada")
    onboard(db, "globex", "bob")
    db.copy_store("acme", "ticket")
    db.remove_store("ticket", purge=True)
    db.copy_store(source, "ticket")
    db.copy_store("ticket", "second")
    db.remove_store("acme", purge=True, with_copies=True)
    assert list_ids(db) == ["globex", "second", "template", "ticket"]


@pytest.mark.parametrize("purge", [False, True])
def test_the_next_tenant_of_an_id_gets_no_erasure_of_the_previous_one(
    db: Any, tmp_path: Path, *, purge: bool
) -> None:
    erase(onboard(db, "acme", "ada"))
    db.remove_store("acme", purge=purge)
    assert emails(onboard(db, "acme", "bob")) == ["seed", "bob"]
    db.backup_store("acme", tmp_path / "backup")
    assert emails(db.restore_backup(tmp_path / "backup", replace=True)) == ["seed", "bob"]


def test_the_previous_tenant_of_an_id_gets_no_erasure_of_the_next_one(db: Any) -> None:
    onboard(db, "acme", "ada")
    db.remove_store("acme")
    erase(onboard(db, "acme", "bob"))
    assert emails(db.recover_store("acme", as_="previous")) == ["seed", "ada"]


def test_one_id_serves_to_inspect_the_backups_of_all_tenants(db: Any, tmp_path: Path) -> None:
    for store_id, email in ("acme", "ada"), ("globex", "bob"):
        onboard(db, store_id, email)
        db.backup_store(store_id, tmp_path / store_id)
    erase(db.store("acme"))
    assert emails(db.restore_backup(tmp_path / "acme", as_="ticket")) == [""]
    db.remove_store("ticket")
    assert emails(db.restore_backup(tmp_path / "globex", as_="ticket")) == ["seed", "bob"]


def test_a_replaced_store_passes_its_erasures_to_the_backup_of_a_sibling(
    db: Any, tmp_path: Path
) -> None:
    """The tenant has moved to another id, and the operator has checked an old backup first."""
    onboard(db, "old", "ada")
    db.copy_store("old", "checked")
    db.backup_store("checked", tmp_path / "backup")
    erase(db.copy_store("old", "new"))
    assert emails(db.restore_backup(tmp_path / "backup", as_="new", replace=True)) == [""]
    undone = db.restore_backup(tmp_path / "backup", as_="new", replace=True, undo_erasures=True)
    assert emails(undone) == ["seed", "ada"]


def test_a_backup_seeds_the_same_id_again_after_a_purge(db: Any, tmp_path: Path) -> None:
    onboard(db, "acme", "ada")
    db.backup_store("acme", tmp_path / "backup")
    for _ in range(2):
        staging = db.restore_backup(tmp_path / "backup", as_="staging")
        assert emails(staging) == ["seed", "ada"]
        erase(staging)
        db.remove_store("staging", purge=True)


def test_a_copy_of_an_earlier_position_has_the_later_erasures(db: Any) -> None:
    erase(onboard(db, "acme", "ada"))
    assert emails(db.copy_store("acme", "earlier", as_of=2)) == [""]

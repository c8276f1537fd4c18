"""A purge erases a whole tenant. The caller decides about its copies, and no source is touched."""

from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select

pytestmark = pytest.mark.restarted


@pytest.fixture(autouse=True)
def acme(db: Any) -> None:
    db.create_store("acme").append("s", NewEvent("Joined", {"name": "Ada"}))


def list_ids(db: Any) -> tuple[list[str], list[str]]:
    """The ids of the live stores, and of the stores in the trash."""
    live = [store_id for store_id in db.list_stores() if store_id != "default"]
    return live, [removed.store_id for removed in db.trash()]


@pytest.fixture
def copies(db: Any, tmp_path: Path) -> None:
    db.backup_store("acme", tmp_path / "backup")
    db.restore_backup(tmp_path / "backup", as_="frozen", frozen=True)
    db.copy_store("frozen", "selected", select=select.stream("s"))
    db.copy_store("selected", "trashed")
    db.remove_store("trashed")
    db.create_store("unrelated")


@pytest.mark.usefixtures("copies")
def test_a_purge_beside_copies_is_refused_and_changes_nothing(db: Any) -> None:
    before = list_ids(db)
    names = r"frozen, selected, trashed \(in the trash\). Nothing was erased.*with_copies=True"
    with pytest.raises(pyesdb.ConflictError, match=names):
        db.remove_store("acme", purge=True)
    assert list_ids(db) == before


@pytest.mark.usefixtures("copies")
def test_the_copies_stay_or_go_as_the_caller_says(db: Any) -> None:
    db.remove_store("acme", purge=True, with_copies=False)
    assert list_ids(db) == (["frozen", "selected", "unrelated"], ["trashed"])
    with pytest.raises(pyesdb.ConflictError):
        db.remove_store("acme", purge=True)
    db.remove_store("acme", purge=True, with_copies=True)
    assert list_ids(db) == (["unrelated"], [])
    db.remove_store("acme", purge=True)


def test_another_store_with_the_id_of_a_copy_stays(db: Any) -> None:
    db.create_store("ticket")
    db.remove_store("ticket")
    db.copy_store("acme", "ticket")
    db.remove_store("ticket")
    db.create_store("ticket")
    earlier, _ = db.trash()
    db.remove_store("acme", purge=True, with_copies=True)
    assert list_ids(db) == (["ticket"], ["ticket"])
    assert db.trash()[0].incarnation == earlier.incarnation


@pytest.mark.parametrize("with_copies", [None, True])
@pytest.mark.parametrize("is_set_back", [False, True])
def test_the_purge_of_a_copy_leaves_its_source_and_its_siblings(
    db: Any, tmp_path: Path, with_copies: bool | None, is_set_back: bool
) -> None:
    db.copy_store("acme", "ticket")
    db.copy_store("acme", "sibling")
    if is_set_back:
        db.backup_store("ticket", tmp_path / "backup")
        db.restore_backup(tmp_path / "backup", as_="acme", replace=True)
    db.remove_store("ticket", purge=True, with_copies=with_copies)
    assert list_ids(db) == (["acme", "sibling"], ["acme"] if is_set_back else [])
    with pytest.raises(pyesdb.ConflictError, match="other ids: sibling"):
        db.remove_store("acme", purge=True)


def test_a_namesake_from_another_database_is_no_copy(db: Any, tmp_path: Path) -> None:
    with pyesdb.open(":memory:") as other:
        other.create_store("acme").append("s", NewEvent("Joined", {"name": "Bob"}))
        other.backup_store("acme", tmp_path / "backup")
    db.restore_backup(tmp_path / "backup", as_="acme-eu")
    db.remove_store("acme", purge=True, with_copies=True)
    assert list_ids(db) == (["acme-eu"], [])


def test_a_tenant_that_was_set_back_needs_no_choice(db: Any, tmp_path: Path) -> None:
    db.backup_store("acme", tmp_path / "backup")
    db.restore_backup(tmp_path / "backup", replace=True)
    db.remove_store("acme", purge=True)
    assert list_ids(db) == ([], [])
    assert db.restore_backup(tmp_path / "backup").stats().events == 1  # a later restore is meant


def test_a_store_that_was_recovered_under_another_id_is_a_copy(db: Any) -> None:
    db.remove_store("acme")
    db.recover_store("acme", as_="renamed")
    with pytest.raises(pyesdb.ConflictError, match="other ids: renamed"):
        db.remove_store("acme", purge=True)
    db.remove_store("acme", purge=True, with_copies=True)
    assert list_ids(db) == ([], [])


@pytest.mark.not_on("server", reason="the server's default store is shared by the tests")
def test_a_copy_in_the_default_store_is_refused_before_any_change(db: Any) -> None:
    db.copy_store("acme", "ticket")
    db.copy_store("acme", "default")
    with pytest.raises(pyesdb.RequestError, match="default store"):
        db.remove_store("acme", purge=True, with_copies=True)
    assert list_ids(db) == (["acme", "ticket"], ["default"])


@pytest.mark.parametrize("options", [{"with_copies": True}, {"purge": True, "with_copies": "no"}])
def test_a_wrong_choice_removes_nothing(db: Any, options: dict[str, Any]) -> None:
    with pytest.raises((pyesdb.RequestError, TypeError), match="with_copies"):
        db.remove_store("acme", **options)
    assert list_ids(db) == (["acme"], [])

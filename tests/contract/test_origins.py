"""The events of an effect give the same effect ids within one tenant, and others for the next."""

from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from pyesdb import select, to_command_id
from tests.support.contract.tools import one

pytestmark = pytest.mark.restarted


def sign_up(db: Any, store_id: str = "shop") -> UUID:
    """Append an effect, and return the effect id that a consumer derives from its event."""
    store = db.store(store_id)
    assert not store.append("account", one(), command_id=to_command_id("sign-up")).duplicate
    return store.read("account").first().effect_id("bill")


@pytest.fixture
def backup(db: Any, tmp_path: Path) -> Path:
    """A backup of the store "shop", which has one event."""
    db.create_store("shop").append("settings", one())
    db.backup_store("shop", tmp_path / "shop.backup")
    return tmp_path / "shop.backup"


@pytest.mark.parametrize("way", ["empty", "copy", "selection", "seed"])
def test_a_new_tenant_has_other_effect_ids(clock: Any, db: Any, backup: Path, way: str) -> None:
    effect_ids = set[UUID]()
    for _ in range(2):
        if way == "empty":
            db.create_store("tenant")
        elif way == "seed":
            db.restore_backup(backup, as_="tenant")
        else:
            db.copy_store(
                "shop", "tenant", select=select.stream("settings") if way == "selection" else None
            )
        db.store("tenant").append("settings", one())
        clock.move(days=2)  # a copy with a selector marks no event on its first day
        effect_ids.add(sign_up(db, "tenant"))
        db.remove_store("tenant", purge=True)
    assert len(effect_ids) == 2


def test_set_backs_restores_and_recoveries_keep_the_effect_ids(db: Any, backup: Path) -> None:
    first = sign_up(db)
    db.restore_backup(backup, replace=True)
    db.backup_store("shop", backup.with_name("second"))
    assert sign_up(db) == first
    db.remove_store("shop")
    db.restore_backup(backup.with_name("second"))
    db.remove_store("shop")
    db.recover_store("shop")
    assert sign_up(db) == first


def test_a_store_that_returns_from_another_id_keeps_its_effect_ids(db: Any, backup: Path) -> None:
    first = sign_up(db)
    db.restore_backup(backup, as_="trial")
    db.backup_store("trial", backup.with_name("trial"))
    db.restore_backup(backup.with_name("trial"), as_="shop", replace=True)
    assert sign_up(db) == first


@pytest.mark.parametrize("is_backup_older", [False, True])
def test_a_store_that_was_recovered_under_another_id_keeps_its_effect_ids(
    db: Any, backup: Path, is_backup_older: bool
) -> None:
    db.remove_store("shop")
    db.recover_store("shop", as_="renamed")
    db.thaw_store("renamed")
    db.backup_store("renamed", backup.with_name("renamed"))
    first = sign_up(db, "renamed")
    if is_backup_older:
        db.restore_backup(backup, as_="renamed", replace=True)
    else:
        db.remove_store("renamed")
        db.restore_backup(backup.with_name("renamed"))
    assert sign_up(db, "renamed") == first

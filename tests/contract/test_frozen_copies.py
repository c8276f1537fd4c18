"""A restore or a copy with `frozen=True`, which keeps workers from repeating effects."""

from __future__ import annotations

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

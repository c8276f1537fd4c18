"""A store from before machine version 8 has no origin, and gets none under its id."""

from pathlib import Path
from uuid import UUID

import pytest

import pyesdb
from pyesdb.engine.node.node import Node
from pyesdb.model.raw_ids import derive_raw_id, with_mark

SIGN_UP = pyesdb.to_command_id("sign-up")
WITHOUT_ORIGIN = UUID(bytes=with_mark(derive_raw_id(SIGN_UP.bytes, "account", 0)))


def sign_up(store: pyesdb.Store) -> UUID:
    store.append("account", pyesdb.NewEvent("SignedUp"), command_id=SIGN_UP)
    return store.read("account").to_list()[0].id


def test_an_older_store_keeps_the_ids_of_its_effects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pyesdb.open(tmp_path / "data") as db:
        with monkeypatch.context() as patch:
            patch.setattr(Node, "machine", lambda _: 7)
            db.create_store("shop").append("settings", pyesdb.NewEvent("Opened"))
        db.backup_store("shop", tmp_path / "shop")
        assert sign_up(db.store("shop")) == WITHOUT_ORIGIN
        db.restore_backup(tmp_path / "shop", replace=True)
        assert sign_up(db.store("shop")) == WITHOUT_ORIGIN
        db.restore_backup(tmp_path / "shop", as_="trial")
        db.backup_store("trial", tmp_path / "trial")
        assert sign_up(db.store("trial")) != WITHOUT_ORIGIN
        db.restore_backup(tmp_path / "trial", as_="shop", replace=True)
        assert sign_up(db.store("shop")) == WITHOUT_ORIGIN

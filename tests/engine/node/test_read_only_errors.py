"""An invalid change of a read-only directory raises the same error as in the releases."""

from pathlib import Path

import pytest

import pyesdb
from pyesdb.api.sync.database import backend_of
from pyesdb.model.calls.administration import AddToken
from pyesdb.operations import add_token


def test_invalid_arguments_are_reported_before_the_read_only_error(data_dir: Path) -> None:
    pyesdb.open(data_dir, durability="os").close()
    with pyesdb.open(data_dir, read_only=True) as db:
        for store_id in ("Not Valid", "", "$x"):
            with pytest.raises(pyesdb.InvalidStoreId):
                db.create_store(store_id)
        for name, right in (("Not Valid", "read"), ("ada", "fly")):
            with pytest.raises(pyesdb.RequestError):
                add_token(db, name, stores=["*"], may=[right])
            with pytest.raises(pyesdb.RequestError):
                backend_of(db).administer(AddToken(name, bytes(32), ("*",), (right,)))
        with pytest.raises(pyesdb.AccessDenied):
            add_token(db, "ada", stores=["*"], may=["read"])
        with pytest.raises(pyesdb.AccessDenied):
            db.remove_template("Not Valid")

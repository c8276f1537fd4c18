"""A closed database has no space in use for logs, whichever process used its files last."""

from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent


@pytest.mark.parametrize("last", ["write", "read", "read in another process"])
def test_the_wal_is_empty_after_close(data_dir: Path, last: str) -> None:
    with pyesdb.open(data_dir, durability="os") as db:
        store = db.create_store("a")
        for _ in range(10):
            store.append("s", [NewEvent("E", {"p": "x" * 800})] * 100)
        if last == "read":
            store.read_all().to_list()
    if last == "read in another process":
        with pyesdb.open(data_dir) as db:
            assert len(db.store("a").read("s").to_list()) == 1000
    assert (data_dir / "stores" / "a" / "store.db-wal").stat().st_size == 0

"""The backups and buckets of release 0.3.0 say which history a restored store continues."""

from __future__ import annotations

from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from tests.support.versions.fixtures import Start

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("medium", ["file", "bucket"])
def test_the_record_passes_through_a_backup_by_the_release(
    start: Start, data_dir: Path, tmp_path: Path, medium: str
) -> None:
    url, file = (tmp_path / "bucket").as_uri(), tmp_path / "backup"
    release = start("efccb35e")
    release(f"db = open({str(data_dir)!r}, durability='os')")
    release("db.create_store('seed').append('s', NewEvent('E')); db.close()")
    recording = start("11d2fca5")  # it writes the record, in a format that 0.3.0 can open
    recording(f"db = open({str(data_dir)!r}, durability='os')")
    recording("db.copy_store('seed', 'shop').append('s', [NewEvent('E'), NewEvent('E')])")
    recording("db.close()")
    with pyesdb.open(data_dir, read_only=True) as db:
        seed, shop = db.store("seed").info(), db.store("shop").info()
    release(f"from pyesdb import operations; db = open({str(data_dir)!r}, durability='os')")
    assert release("db.store('shop').verify().ok")
    release(f"db.backup_store('shop', {str(file)!r}); operations.ship(db, {url!r})")
    release("db.copy_store('shop', 'empty', as_of=0); db.close()")
    with pyesdb.open(":memory:") as db:
        if medium == "file":
            db.restore_backup(file)
        else:
            operations.restore_store(db, "shop", url=url)
        assert db.store("shop").info().continues == (
            pyesdb.SharedHistory(seed.incarnation, seed.created, 1, "seed"),
            pyesdb.SharedHistory(shop.incarnation, shop.created, 3, "shop"),
        )
    with pyesdb.open(data_dir, durability="os") as db:
        db.store("empty").append("s", NewEvent("Other"))
        continues = db.copy_store("empty", "copy").info().continues
        assert [shared.store_id for shared in continues] == ["empty"]

"""A store that comes from a bucket says which histories it continues."""

from pathlib import Path

import pyesdb
from pyesdb import NewEvent, SharedHistory, operations
from tests.support.shipping import Site


def shared(info: pyesdb.StoreInfo, position: int) -> SharedHistory:
    return SharedHistory(info.incarnation, info.created, position, info.store_id)


def test_a_restore_to_a_time_continues_up_to_that_time(site: Site) -> None:
    site.write("acme", "a")
    at = site.write("acme", "b")
    site.write("acme", "c")
    operations.restore_store(site.db, "acme", at=at, as_="earlier")
    assert site.db.store("earlier").info().continues == (shared(site.db.store("acme").info(), 2),)


def test_the_record_survives_two_disasters(site: Site, tmp_path: Path) -> None:
    site.write("acme", "shipped")
    site.write("acme", "lost", ship=False)
    first = site.db.store("acme").info()
    with pyesdb.open(tmp_path / "second", durability="os") as db:
        assert operations.restore_if_empty(db, site.url)
        site.clock.move(seconds=10)
        db.store("acme").append("s", [NewEvent("E"), NewEvent("E")])
        second = db.store("acme").info()
        operations.ship(db, site.url)
    with pyesdb.open(tmp_path / "third", durability="os") as db:
        assert operations.restore_if_empty(db, site.url)
        assert db.store("acme").info().continues == (shared(first, 1), shared(second, 3))

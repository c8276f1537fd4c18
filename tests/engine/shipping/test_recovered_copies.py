"""A store that was recovered under another id shares no later erasure with its earlier id."""

from contextlib import suppress
from datetime import datetime
from pathlib import Path

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.api.sync.database import backend_of
from tests.support.shipping import Site

pytestmark = pytest.mark.slow


@pytest.fixture
def before(site: Site) -> datetime:
    """A time at which the store "acme" has the streams "ada" and "bob"."""
    site.write("acme", "ada")
    return site.write("acme", "bob")


def tombstone(site: Site, store_id: str, stream: str) -> None:
    site.clock.move(seconds=10)
    site.db.store(store_id).tombstone_stream(stream)
    site.shipper.ship()


def recover_as_copy(site: Site) -> None:
    site.clock.move(seconds=10)
    site.db.recover_store("acme", as_="copy")
    site.shipper.ship()


@pytest.mark.parametrize(("erasing", "other"), [("acme", "copy"), ("copy", "acme")])
def test_a_lost_disk_does_not_carry_an_erasure_to_the_other_store(
    site: Site, before: datetime, erasing: str, other: str
) -> None:
    site.clock.move(seconds=10)
    operations.restore_store(site.db, "acme", at=before, replace=True)
    site.shipper.ship()
    recover_as_copy(site)
    tombstone(site, erasing, "ada")
    assert site.restored(other) == ["ada", "bob"]
    assert site.restored(erasing) == site.restored(erasing, before) == ["bob"]


def test_each_id_keeps_the_erasures_up_to_its_end(site: Site, before: datetime) -> None:
    tombstone(site, "acme", "ada")
    site.db.remove_store("acme")
    recover_as_copy(site)
    tombstone(site, "copy", "bob")
    assert site.restored("acme", before) == ["bob"]
    assert site.restored("copy", before) == []


@pytest.mark.parametrize(("purged", "left"), [("acme", set()), ("copy", {"acme"})])
def test_a_purge_knows_the_copy_and_its_source_after_a_lost_disk(
    site: Site, before: datetime, purged: str, left: set[str]
) -> None:
    site.clock.move(seconds=10)
    operations.restore_store(site.db, "acme", at=before, replace=True)
    site.shipper.ship()
    recover_as_copy(site)
    with pyesdb.open(":memory:") as db:
        assert not operations.restore_database(db, site.url).errors
        with suppress(pyesdb.ErasureUnconfirmed):  # the earlier backup still has the stores
            db.remove_store(purged, purge=True, with_copies=True)
        assert db.list_stores().keys() & {"acme", "copy"} == left


def test_a_store_that_was_in_a_lost_trash_is_found_in_the_earlier_backup(
    site: Site, before: datetime, tmp_path: Path
) -> None:
    site.db.remove_store("acme")
    site.write("other", "eve")
    earlier = backend_of(site.db).identity
    site.clock.move(seconds=10)
    with pyesdb.open(tmp_path / "new") as db:
        assert not operations.restore_database(db, site.url).errors
        operations.ship(db, site.url)
        with pytest.raises(pyesdb.StoreNotFound, match=r"no store 'acne'\.$"):
            operations.restore_store(db, "acne")
        with pytest.raises(pyesdb.StoreNotFound, match=r"earlier backup has it.* --at"):
            operations.restore_store(db, "acme")
        with pytest.raises(pyesdb.StoreNotFound):
            db.remove_store("acne", purge=True)
        command = f"pyesdb backup erase acme --from .* --database {earlier}"
        with pytest.raises(pyesdb.ErasureUnconfirmed, match=command):
            db.remove_store("acme", purge=True)
        assert operations.erase_earlier_backup(db, "acme", site.url, database=earlier)
        db.remove_store("acme", purge=True)

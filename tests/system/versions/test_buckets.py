"""Today's version restores and continues the bucket of a release, and the release notices that."""

from __future__ import annotations

from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping.shipper import Shipper
from tests.support.versions.fixtures import BEFORE_THIS_FORMAT, LATEST, Process, Raised, Start, rare

pytestmark = pytest.mark.slow

SHIP = """
from datetime import UTC, datetime
from pyesdb import operations

db = open(BASE, durability='os')
shop = db.create_store('shop')
shop.append('s', NewEvent('E', 'base')); operations.ship(db, URL)
shop.append('s', NewEvent('E', 'entry')); operations.ship(db, URL)
shipped_at = datetime.now(UTC).isoformat()
shop.append('s', NewEvent('E', 'journal'))
db.close()
"""
RESTORE = """
with open(':memory:') as target:
    operations.restore_store(target, 'shop', at=at, url=URL)
    restored = [event.json() for event in target.store('shop').read('s')]
"""


@pytest.fixture
def url(tmp_path: Path) -> str:
    return (tmp_path / "bucket").as_uri()


@pytest.fixture(params=[LATEST, rare(BEFORE_THIS_FORMAT), rare("efccb35e"), rare("c22b414e")])
def released(request: pytest.FixtureRequest, start: Start, data_dir: Path, url: str) -> Process:
    """It has shipped a base and an entry. A third event is still in the journal."""
    process = start(request.param)
    process(f"BASE, URL = {str(data_dir)!r}, {url!r}" + SHIP)
    return process


def restore(url: str, at: datetime | None = None) -> list[str]:
    with pyesdb.open(":memory:") as db:
        operations.restore_store(db, "shop", at=at, url=url)
        return [event.json() for event in db.store("shop").read("s")]


def test_the_backup_continues_over_the_upgrade_without_a_gap(
    released: Process, data_dir: Path, url: str
) -> None:
    assert restore(url) == ["base", "entry"]
    before = operations.backup_windows(url, "shop")
    with pyesdb.open(data_dir, durability="os") as db:
        upgraded_at = datetime.now(UTC)
        db.store("shop").append("s", NewEvent("E", "today"))
        operations.ship(db, url)
    [window] = operations.backup_windows(url, "shop")
    assert (window.since, len(window.gaps)) == (before[0].since, 0)
    assert restore(url, datetime.fromisoformat(released("shipped_at"))) == ["base", "entry"]
    assert restore(url, upgraded_at) == ["base", "entry", "journal"]
    assert restore(url) == ["base", "entry", "journal", "today"]
    assert not operations.verify_restore(url).errors


@pytest.mark.parametrize("released", [LATEST], indirect=True)
def test_a_release_with_the_same_format_restores_what_the_current_code_has_shipped(
    released: Process, data_dir: Path, url: str
) -> None:
    with pyesdb.open(data_dir, durability="os") as db:
        db.store("shop").append("s", NewEvent("E", "today"))
        operations.ship(db, url)
    released("at = None" + RESTORE)
    assert released("restored") == ["base", "entry", "journal", "today"]


@pytest.mark.parametrize(
    "released", [BEFORE_THIS_FORMAT, rare("efccb35e"), rare("c22b414e")], indirect=True
)
def test_a_release_with_an_older_format_can_restore_only_times_before_the_upgrade(
    released: Process, data_dir: Path, url: str
) -> None:
    with pyesdb.open(data_dir, durability="os") as db:
        db.store("shop").append("s", NewEvent("E", "today"))
        operations.ship(db, url)
    released("at = datetime.fromisoformat(shipped_at)" + RESTORE)
    assert released("restored") == ["base", "entry"]
    with pytest.raises(Raised, match=r"^NewerFormat:"):
        released("at = None" + RESTORE)


FOLD = """
from contextlib import closing
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping.shipper import Shipper

with open(BASE, durability='os') as db, closing(Shipper(node_of(db), URL)) as shipper:
    db.save_template('gold', max_events=99)
    db.create_store('tenant', template='gold')
    for text in 'xy':
        db.store('shop').append('s', NewEvent('E', text))
        shipper.ship()
        shipper.fold()
"""


def test_folded_objects_of_the_release_are_restored_and_continued(
    released: Process, data_dir: Path, url: str, tmp_path: Path
) -> None:
    released(FOLD)
    texts = ["base", "entry", "journal", "x", "y"]
    with pyesdb.open(tmp_path / "new") as new:
        assert not operations.restore_database(new, url).errors
        assert [event.json() for event in new.store("shop").read("s")] == texts
        assert new.store("tenant").info().template == "gold"
    with (
        pyesdb.open(data_dir, durability="os") as db,
        closing(Shipper(node_of(db), url)) as shipper,
    ):
        db.store("shop").append("s", NewEvent("E", "today"))
        shipper.ship()
        shipper.fold()
    assert restore(url) == [*texts, "today"]
    assert not any(window.gaps for window in operations.backup_windows(url))
    released("at = datetime.fromisoformat(shipped_at)" + RESTORE)  # it reads today's index
    assert released("restored") == ["base", "entry"]


def test_an_empty_directory_is_restored_from_the_bucket_of_the_release(
    released: Process, url: str, tmp_path: Path
) -> None:
    expected = ["base", "entry"]
    for disk in "second", "third":
        with pyesdb.open(tmp_path / disk, durability="os") as db:
            assert operations.restore_if_empty(db, url)
            assert [event.json() for event in db.store("shop").read("s")] == expected
            db.store("shop").append("s", NewEvent("E", disk))
            operations.ship(db, url)
        expected.append(disk)

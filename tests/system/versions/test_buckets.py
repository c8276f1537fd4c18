"""The current code continues the continuous backup that a release has begun.

Each file `shipping-RELEASE.tar.xz` has two folders, each with a directory, its bucket, and times.
In `shipped`, the bucket has a base and an entry, and a third event is still in the journal.
In `folded`, the release has also shipped that event, two more and a second store, and folded them.
These commits wrote the files: c22b414e (0.2.0), efccb35e (0.3.0), 11d2fca5 (0.4.0), de45b318
(0.5.0), 8a4370e95 (0.6.0) and cfd47bee1 (0.7.0). `tests/engine/shipping/test_golden.py` restores a
bucket with every kind of entry.
"""

import json
import tarfile
from contextlib import closing
from datetime import datetime
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping.shipper import Shipper
from tests.support.clock import Clock
from tests.support.golden.look import HERE
from tests.support.versions.fixtures import LATEST, Raised, Start

WORK = Path("/proc/self/cwd")
"""The directories have recorded the URL of their bucket, which must not name a real folder."""
URL = (WORK / "bucket").as_uri()

pytestmark = pytest.mark.slow


@pytest.fixture
def folder() -> str:
    """The folder of the golden file. A test may override it."""
    return "shipped"


@pytest.fixture(params=["0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"])
def shipped_at(
    request: pytest.FixtureRequest,
    folder: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    clock: Clock,
) -> datetime:
    """Enter a copy of a golden folder, a minute after its time. Return when "entry" was shipped."""
    if not WORK.exists():
        pytest.skip("the recorded URL of the bucket needs Linux")
    with tarfile.open(HERE / f"shipping-{request.param}.tar.xz") as tar:
        tar.extractall(tmp_path)
    monkeypatch.chdir(tmp_path / folder)
    times = json.loads(Path("times.json").read_text("utf-8"))
    offset = datetime.fromisoformat(times["closed"]) - clock.now
    clock.move(seconds=offset.total_seconds() + 60)
    return datetime.fromisoformat(times["shipped"])


def restore(url: str, at: datetime | None = None) -> list[str]:
    with pyesdb.open(":memory:") as db:
        operations.restore_store(db, "shop", at=at, url=url)
        return [event.json() for event in db.store("shop").read("s")]


def test_the_backup_continues_over_the_upgrade_without_a_gap(
    shipped_at: datetime, clock: Clock
) -> None:
    assert restore(URL) == ["base", "entry"]
    [before] = operations.backup_windows(URL, "shop")
    with pyesdb.open("./data", durability="os") as db:
        upgraded_at = clock.now
        clock.move(seconds=10)
        db.store("shop").append("s", NewEvent("E", "today"))
        operations.ship(db, URL)
    [window] = operations.backup_windows(URL, "shop")
    assert (window.since, len(window.gaps)) == (before.since, 0)
    assert restore(URL, shipped_at) == ["base", "entry"]
    assert restore(URL, upgraded_at) == ["base", "entry", "journal"]
    assert restore(URL) == ["base", "entry", "journal", "today"]
    assert not operations.verify_restore(URL).errors


@pytest.mark.parametrize("shipped_at", ["0.5.0", "0.6.0"], indirect=True)
def test_a_redaction_after_the_upgrade_refuses_no_time_before_it(
    shipped_at: datetime, clock: Clock
) -> None:
    with pyesdb.open("./data", durability="os") as db:
        db.update_store("shop", allow_redaction=True)
        db.store("shop").append("other", NewEvent("E", {"name": "Ada"}))
        operations.ship(db, URL)
        clock.move(seconds=10)
        db.store("shop").redact([4], data={"name": ""}, reason="asked")
        clock.move(seconds=10)
        db.store("shop").scavenge()
        operations.ship(db, URL)
    assert restore(URL, shipped_at) == ["base", "entry"]


@pytest.mark.parametrize("shipped_at", ["0.5.0", "0.6.0"], indirect=True)
def test_a_restore_to_before_the_upgrade_says_which_redactions_it_repeats(
    shipped_at: datetime, clock: Clock
) -> None:
    with pyesdb.open("./data", durability="os") as db:
        db.update_store("shop", allow_redaction=True)
        db.store("shop").append("other", NewEvent("E", {"name": "Ada"}))
        db.store("shop").redact([4], data={"name": ""}, reason="asked")
        operations.ship(db, URL)
    with pyesdb.open(":memory:") as db:
        [warning] = operations.restore_store(db, "shop", at=shipped_at, url=URL).warnings
    assert "The restore repeats the erasures since the upgrade" in warning


@pytest.mark.parametrize("folder", ["folded"])
def test_folded_objects_of_a_release_are_restored_and_continued(shipped_at: datetime) -> None:
    texts = ["base", "entry", "journal", "x", "y"]
    with pyesdb.open("./new") as new:
        assert not operations.restore_database(new, URL).errors
        assert [event.json() for event in new.store("shop").read("s")] == texts
        assert new.store("tenant").info().template == "gold"
    with (
        pyesdb.open("./data", durability="os") as db,
        closing(Shipper(node_of(db), URL)) as shipper,
    ):
        db.store("shop").append("s", NewEvent("E", "today"))
        shipper.ship()
        shipper.fold()
    assert restore(URL) == [*texts, "today"]
    assert restore(URL, shipped_at) == ["base", "entry"]
    assert not any(window.gaps for window in operations.backup_windows(URL))


@pytest.mark.usefixtures("shipped_at")
def test_an_empty_directory_is_restored_from_the_bucket_of_a_release(clock: Clock) -> None:
    expected = ["base", "entry"]
    for disk in "second", "third":
        clock.move(seconds=10)
        with pyesdb.open(Path(disk), durability="os") as db:
            assert operations.restore_if_empty(db, URL)
            assert [event.json() for event in db.store("shop").read("s")] == expected
            db.store("shop").append("s", NewEvent("E", disk))
            operations.ship(db, URL)
        expected.append(disk)


SHIP = """
from pyesdb import operations

with open(BASE, durability='os') as db:
    shop = db.create_store('shop')
    shop.append('s', NewEvent('E', 'base')); operations.ship(db, URL)
    shop.append('s', NewEvent('E', 'entry')); operations.ship(db, URL)
    shop.append('s', NewEvent('E', 'journal'))
"""
RESTORE = """
with open(':memory:') as target:
    operations.restore_store(target, 'shop', url=URL)
    restored = [event.json() for event in target.store('shop').read('s')]
"""


def test_the_current_code_continues_a_bucket_which_the_latest_release_then_refuses(
    start: Start, data_dir: Path, tmp_path: Path
) -> None:
    url = (tmp_path / "bucket").as_uri()
    texts = ["base", "entry", "journal", "today"]
    released = start(LATEST)
    released(f"BASE, URL = {str(data_dir)!r}, {url!r}" + SHIP)
    with (
        pyesdb.open(data_dir, durability="os") as db,
        closing(Shipper(node_of(db), url)) as shipper,
    ):
        db.store("shop").append("s", NewEvent("E", "today"))
        for step in shipper.ship, shipper.fold:
            step()
            assert restore(url) == texts
            with pytest.raises(Raised, match="NewerFormat"):
                released(RESTORE)
    assert not any(window.gaps for window in operations.backup_windows(url))

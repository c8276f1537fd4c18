"""A directory with continuous backup to file://, whose rounds and clock a test controls."""

from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping import objects
from pyesdb.engine.shipping.shipper import Shipper
from tests.support.clock import Clock
from tests.support.purging import begin_purge
from tests.support.restarted import restart


class Site:
    """A database with its bucket. `shipper` has no threads."""

    def __init__(self, folder: Path, clock: Clock, **options: Any) -> None:
        self.data, self.bucket, self.clock = folder / "site", folder / "bucket", clock
        self.url, self._options = self.bucket.as_uri(), options
        self.db = pyesdb.open(self.data, durability="os", **options)
        self.shipper = Shipper(node_of(self.db), self.url)

    def restart_shipper(self) -> None:
        """Restart the database too, as the end of a shipper's process does."""
        self.shipper.close()
        restart(self.db, self.data, **self._options)
        self.shipper = Shipper(node_of(self.db), self.url)

    def write(self, store_id: str, text: str, *, ship: bool = True) -> datetime:
        """Append a text to the stream of that name, ten seconds later. Returns that time."""
        self.clock.move(seconds=10)
        self.db.create_store(store_id, exist_ok=True).append(text, NewEvent("E", text.encode()))
        if ship:
            self.shipper.ship()
        return self.clock.now

    def restored(self, store_id: str, at: datetime | None = None) -> list[str]:
        with pyesdb.open(":memory:", **self._options) as target:
            operations.restore_store(target, store_id, at=at, url=self.url)
            return texts_in(target.store(store_id))

    def purge(self, store_id: str) -> bool:
        """Purge a store. Returns whether the erasure of its backups is confirmed."""
        begin_purge(self.db, store_id, missing_ok=True)
        return operations.finish_backup_erasure(self.db, store_id)

    def warnings(self, store_id: str, at: datetime) -> tuple[str, ...]:
        (store,) = operations.verify_restore(self.url, stores=[store_id], at=at).stores
        return store.warnings

    def window(self, store_id: str) -> operations.BackupWindow:
        return operations.backup_windows(self.url, store_id)[-1]

    def objects(self, pattern: str, store_id: str | None = None) -> list[Path]:
        folder = f"{self.window(store_id).incarnation}/" if store_id else ""
        return sorted(self.bucket.rglob(folder + pattern))

    def close(self) -> None:
        self.shipper.close()
        self.db.close()


@pytest.fixture
def site(request: pytest.FixtureRequest, tmp_path: Path, clock: Clock) -> Iterator[Site]:
    """Its database has a past."""
    request.getfixturevalue("used_directories").copy_to(tmp_path / "site")
    with closing(Site(tmp_path, clock)) as site:
        yield site


@pytest.fixture
def empty_site(tmp_path: Path, clock: Clock) -> Iterator[Site]:
    """Its database has never had a store."""
    with closing(Site(tmp_path, clock)) as site:
        yield site


def after_each_call(
    patch: pytest.MonkeyPatch, owner: object, name: str, action: Callable[[], object]
) -> None:
    """Run `action` whenever a function or a method of `owner` has returned."""
    original = getattr(owner, name)

    def call(*arguments: Any, **options: Any) -> object:
        result = original(*arguments, **options)
        action()
        return result

    patch.setattr(owner, name, call)


def texts_in(store: pyesdb.Store) -> list[str]:
    return [event.data.decode() for event in store.read_all(hidden=False)]


def restore_texts(url: str, store_id: str, database: str) -> list[str]:
    with pyesdb.open(":memory:") as target:
        operations.restore_store(target, store_id, url=url, database=database)
        return texts_in(target.store(store_id))


def files_in(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def contents_of_objects(bucket: Path) -> dict[Path, bytes]:
    """Each object, decompressed."""
    files = files_in(bucket).items()
    return {path: b"".join(objects.read_frames(path.name, [data])) for path, data in files}


def bucket_content(bucket: Path) -> bytes:
    return b"".join(contents_of_objects(bucket).values())


def journal_content(folder: Path) -> bytes:
    return b"".join(path.read_bytes() for path in folder.rglob("journal*"))

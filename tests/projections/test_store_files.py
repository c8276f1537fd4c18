"""The file of a store is refused as a read model, however it is named; nothing is written to it."""

import asyncio
import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import AsyncProjection, Projection
from tests.support.programs import library


@pytest.fixture(autouse=True)
def closed_at_the_end(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Python warns of connections that are left to the garbage collector."""
    connect, made = sqlite3.connect, []

    def connected(*args: Any, **named: Any) -> sqlite3.Connection:
        made.append(connect(*args, **named))
        return made[-1]

    monkeypatch.setattr(sqlite3, "connect", connected)
    # once these connections are closed, a later test's file may get the inode of a store's file
    monkeypatch.setattr("pyesdb.projections.read_models.store_files._store_connections", {})
    yield
    for connection in made:
        with suppress(sqlite3.ProgrammingError):  # it belongs to another thread
            connection.close()


@pytest.fixture
def database(tmp_path: Path) -> Iterator[pyesdb.Database]:
    with pyesdb.open(tmp_path / "shop") as found:
        found.store().append("order-1", [NewEvent("OrderPlaced", {"n": n}) for n in range(20)])
        yield found


def totals() -> Projection:
    projection = Projection("totals")
    projection.setup(lambda tx: tx.execute("CREATE TABLE totals (total INTEGER)"))
    projection.on("OrderPlaced")(lambda tx, _: None)
    return projection


def store_file(database: pyesdb.Database) -> Path:
    return Path(database.get_store_config("default").data_dir, "store.db")


def relative(file: Path) -> str:
    return os.path.relpath(file)


def symbolic_link(file: Path) -> Path:
    link = file.parents[3] / "totals.db"
    link.symlink_to(file)
    return link


def hard_link(file: Path) -> Path:
    link = file.parents[3] / "totals.db"
    link.hardlink_to(file)
    return link


def catalog(file: Path) -> Path:
    return file.parents[1] / "$system" / "store.db"


def connection(file: Path) -> sqlite3.Connection:
    return sqlite3.connect(file)


def engine(file: Path) -> Any:
    return library("sqlalchemy").create_engine(f"sqlite:///{file}")


def engine_with_a_creator(file: Path) -> Any:
    sqlalchemy = library("sqlalchemy")
    return sqlalchemy.create_engine("sqlite://", creator=lambda: sqlite3.connect(file))


@pytest.mark.parametrize(
    "named",
    [
        Path,
        str,
        relative,
        symbolic_link,
        hard_link,
        catalog,
        connection,
        engine,
        engine_with_a_creator,
    ],
    ids=lambda named: named.__name__,
)
def test_the_file_of_a_store_is_refused(
    database: pyesdb.Database, named: Callable[[Path], Any]
) -> None:
    store, file = database.store(), store_file(database)
    target = named(file)
    with pytest.raises(pyesdb.RequestError, match="file of an event store"):
        totals().catch_up(store, target)
    with sqlite3.connect(f"file:{file}?mode=ro", uri=True) as look:
        assert not look.execute("SELECT 1 FROM sqlite_master WHERE name = 'totals'").fetchall()
    look.close()
    if isinstance(target, sqlite3.Connection):
        target.close()


def test_the_store_stays_usable_after_the_refusal(database: pyesdb.Database) -> None:
    store, file = database.store(), store_file(database)
    log = os.stat(f"{file}-wal").st_ino
    for target in (file, hard_link(file)):
        with pytest.raises(pyesdb.RequestError, match="file of an event store"):
            totals().catch_up(store, target)
    assert os.stat(f"{file}-wal").st_ino == log
    assert store.append("order-1", NewEvent("OrderPlaced")).version == 20
    assert store.verify().ok


def test_opening_the_store_with_sqlite_after_a_refusal_does_no_harm(
    database: pyesdb.Database,
) -> None:
    """SQLite finds the index of a log by the file, and the log itself by the name."""
    store, file = database.store(), store_file(database)
    with pytest.raises(pyesdb.RequestError, match="file of an event store"):
        totals().catch_up(store, hard_link(file))
    look = sqlite3.connect(file)
    look.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    look.close()
    assert store.append("order-1", NewEvent("OrderPlaced")).version == 20
    assert store.verify().ok


def test_a_backup_is_refused_as_a_read_model_and_stays_intact(
    database: pyesdb.Database, tmp_path: Path
) -> None:
    backup = tmp_path / "monday.backup"
    database.backup_store("default", backup)
    before = backup.read_bytes()
    with pytest.raises(pyesdb.RequestError, match="or a backup of one"):
        totals().catch_up(database.store(), backup)
    assert backup.read_bytes() == before
    assert [found.name for found in tmp_path.iterdir() if "monday" in found.name] == [backup.name]


def test_the_async_api_refuses_the_file_of_a_store_too(tmp_path: Path) -> None:
    sqlalchemy = library("sqlalchemy.ext.asyncio")
    library("aiosqlite")

    async def main() -> None:
        async with pyesdb.open_async(tmp_path / "shop") as found:
            store = found.store()
            await store.append("order-1", NewEvent("OrderPlaced"))
            config = await found.get_store_config("default")
            file = Path(config.data_dir, "store.db")
            for target in (file, sqlalchemy.create_async_engine(f"sqlite+aiosqlite:///{file}")):
                with pytest.raises(pyesdb.RequestError, match="file of an event store"):
                    await AsyncProjection("totals").catch_up(store, target)

    asyncio.run(main())


@pytest.mark.parametrize(
    "statement", ["CREATE TABLE shop.totals (n INTEGER)", "DELETE FROM shop.event"]
)
@pytest.mark.parametrize("hook", ["setup", "handler"])
def test_a_store_that_is_attached_can_be_read_and_not_written(
    database: pyesdb.Database, tmp_path: Path, statement: str, hook: str
) -> None:
    store, seen = database.store(), list[int]()
    target = sqlite3.connect(tmp_path / "totals.db")
    target.execute("ATTACH ? AS shop", (str(store_file(database)),))
    reading, writing = Projection("reading"), Projection("writing")

    @reading.on("OrderPlaced")
    def read(tx: sqlite3.Connection, _: object) -> None:
        seen.extend(tx.execute("SELECT count(*) FROM shop.events").fetchone())

    assert reading.catch_up(store, target).position == 20
    assert seen == [20] * 20

    def write(tx: sqlite3.Connection, *_: object) -> None:
        tx.execute(statement)

    def nothing(*_: object) -> None: ...

    writing.setup(write if hook == "setup" else nothing)
    writing.on("OrderPlaced")(write if hook == "handler" else nothing)
    for _ in range(2):
        with pytest.raises(pyesdb.PyesdbError, match="file of an event store"):
            writing.catch_up(store, target)
    target.close()
    assert store.append("order-1", NewEvent("OrderPlaced")).version == 20
    assert store.verify().ok
    with sqlite3.connect(f"file:{store_file(database)}?mode=ro", uri=True) as look:
        assert not look.execute("SELECT 1 FROM sqlite_master WHERE name = 'totals'").fetchall()
    look.close()


def test_other_files_may_be_attached(database: pyesdb.Database, tmp_path: Path) -> None:
    target = sqlite3.connect(tmp_path / "totals.db")
    target.execute("ATTACH ? AS more", (str(tmp_path / "more.db"),))
    target.execute("CREATE TABLE more.rates AS SELECT 2 AS rate")
    target.execute("CREATE TABLE seen (n INTEGER)")
    counting = Projection("counting")
    counting.owns("seen", store=None)
    counting.on("OrderPlaced")(
        lambda tx, _: tx.execute("INSERT INTO seen SELECT * FROM more.rates")
    )
    assert counting.catch_up(database.store(), target).position == 20
    assert target.execute("SELECT sum(n) FROM seen").fetchone() == (40,)
    target.close()


def test_a_file_next_to_the_stores_is_accepted_as_a_read_model(database: pyesdb.Database) -> None:
    """Also one that other files of a database have as neighbours, and one called store.db."""
    folder = store_file(database).parents[2]
    (folder.parent / "other").mkdir()
    for file in (folder / "totals.db", folder.parent / "other" / "store.db"):
        assert totals().catch_up(database.store(), file).position == 20

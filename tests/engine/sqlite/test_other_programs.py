"""Other SQLite programs at a store's file: what they do is repaired, and damage is still found."""

import logging
import random
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import apsw
import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.engine.sqlite import files, other_programs, wal_tail
from pyesdb.engine.sqlite.errors import PageVerdict
from pyesdb.engine.store.checking import repair

pytestmark = pytest.mark.usefixtures("unrecorded")  # other programs leave tables of their own
PAGE = 4096
SELECT = "SELECT count(*) FROM events"


def left_behind(folder: Path) -> Path:
    """A database as a killed application leaves it: the newest events stand in the log alone."""
    live, left = folder / "live", folder / "left"
    with pyesdb.open(live) as db:
        store = db.create_store("acme", indexed_payload=["kind"])
        store.save_subscription("all", select.everything)
        for number in range(30):
            _write(store, number)
        store.set_stream_metadata("order-1", custom={"owner": "ada" * 100})
        store.record_snapshot("totals", "order-1", 3, {"total": 12345})
        shutil.copytree(live, left)
    shutil.rmtree(live)
    return left


def _write(store: pyesdb.Store, number: int) -> None:
    data = {"n": number, "kind": f"k{number % 3}", "pad": "x" * (5000 if number % 10 == 9 else 90)}
    events = [NewEvent("OrderPlaced", data, tags=[f"customer:{number % 4}"])] * 2
    store.append(f"order-{number % 5}", [NewEvent(e.type, e.data, tags=e.tags) for e in events])


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return left_behind(tmp_path_factory.mktemp("original"))


@pytest.fixture
def left(original: Path, tmp_path: Path) -> Iterator[Path]:
    copy = tmp_path / "data"
    shutil.copytree(original, copy)
    yield copy
    foreign_pages = other_programs.find_mismatches(copy / "stores" / "$system" / "store.db")
    assert not foreign_pages


def file_of(data: Path, store: str = "acme") -> Path:
    return data / "stores" / store / "store.db"


def use(file: Path, *statements: str) -> None:
    """As people do: a plain connection that is the last to close."""
    with closing(sqlite3.connect(file, isolation_level=None)) as connection:
        for statement in statements:
            connection.execute(statement).fetchall()


def total(store: pyesdb.Store) -> int:
    return int(store.read_snapshot("totals", "order-1").json()["total"])


def numbers(store: pyesdb.Store) -> list[int]:
    return [event.json()["n"] for event in store.read_all(hidden=True)]


EXPECTED = [number for number in range(30) for _ in range(2)]


@pytest.mark.parametrize(
    "statements",
    [
        [SELECT],
        ["VACUUM"],
        ["PRAGMA journal_mode=DELETE"],
        ["PRAGMA journal_mode=DELETE", "VACUUM"],
        ["ANALYZE"],
        ["CREATE INDEX mine ON event (created)", SELECT],
        ["CREATE TABLE mine (x)", "INSERT INTO mine VALUES (1)"],
        ["PRAGMA wal_checkpoint(TRUNCATE)"],
        ["PRAGMA auto_vacuum=FULL", "VACUUM"],
    ],
    ids=lambda found: " ".join(found)[:40],
)
def test_a_store_stays_usable_after_another_sqlite_program_opened_it(
    left: Path, statements: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    use(file_of(left), *statements)
    assert other_programs.find_mismatches(file_of(left))
    with caplog.at_level(logging.WARNING), pyesdb.open(left) as db:
        store = db.store("acme")
        assert numbers(store) == EXPECTED
        assert store.append("order-1", NewEvent("OrderPaid")).version == 12
        result = store.verify()
        assert result.ok, result.problems
        assert total(store) == 12345
    assert not other_programs.find_mismatches(file_of(left))
    assert any("file:...?mode=ro" in record.getMessage() for record in caplog.records)
    with closing(sqlite3.connect(f"file:{file_of(left)}?mode=ro", uri=True)) as connection:
        assert connection.execute("PRAGMA journal_mode").fetchone() == ("wal",)


@pytest.mark.parametrize(
    "first",
    [
        lambda store: store.append("order-1", NewEvent("OrderPaid")),
        lambda store: store.verify(),
        lambda store: store.stats(),
        lambda store: store.read("order-0").to_list(),
    ],
    ids=["append", "verify", "stats", "read"],
)
def test_any_first_call_repairs_the_store(
    left: Path, first: Callable[[pyesdb.Store], object]
) -> None:
    use(file_of(left), SELECT)
    with pyesdb.open(left) as db:
        first(db.store("acme"))
        assert db.store("acme").verify().ok


def test_the_catalog_stays_usable_after_another_program_read_it(left: Path) -> None:
    use(file_of(left, "$system"), SELECT)
    with pyesdb.open(left) as db:
        assert list(db.list_stores()) == ["acme", "default"]
        assert db.create_store("next").append("s", NewEvent("T")).version == 0


def test_the_error_for_a_read_only_handle_explains_the_repair(left: Path) -> None:
    use(file_of(left), SELECT)
    with (
        pyesdb.open(left, read_only=True) as db,
        pytest.raises(pyesdb.Unavailable, match="once without read_only=True"),
    ):
        db.store("acme").read_all().to_list()
    with pyesdb.open(left) as db:
        assert numbers(db.store("acme")) == EXPECTED


def test_pages_torn_by_a_power_cut_are_read_from_the_wal(
    left: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Their checksums are left alone: the next checkpoint writes these pages again."""
    file = file_of(left)
    with closing(files.open_without_checkpoint(file)) as connection:
        logged = wal_tail.find_pages_in_wal(connection, file)
    before = file.read_bytes()
    number = max(n for n in logged if n * PAGE <= len(before) and n > 1)
    torn = bytearray(before)
    torn[(number - 1) * PAGE : (number - 1) * PAGE + 512] = b"\x77" * 512
    file.write_bytes(torn)
    assert list(other_programs.find_mismatches(file)) == [number]
    assert repair.try_repair(file) is PageVerdict.FIT
    assert file.read_bytes() == torn
    with pyesdb.open(left) as db:
        assert numbers(db.store("acme")) == EXPECTED
        assert db.store("acme").verify().ok
    assert not any("checksum" in record.message for record in caplog.records)


def test_an_interrupted_repair_is_finished(left: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After any number of pages."""
    file = file_of(left)
    use(file, SELECT)
    after, fit = file.read_bytes(), other_programs.write_checksums

    class Killed(BaseException):
        pass

    total = len(other_programs.find_mismatches(file))
    for pages in (0, 1, total // 2, total - 2, total - 1):
        file.write_bytes(after)
        room = pages

        def some(path: Path, found: dict[int, other_programs.Mismatch]) -> None:
            nonlocal room
            fit(path, dict(list(found.items())[:room]))
            if len(found) > room:
                raise Killed
            room -= len(found)

        monkeypatch.setattr(other_programs, "write_checksums", some)
        with suppress(Killed), pyesdb.open(left) as db:
            db.store("acme").read_all().to_list()
        monkeypatch.setattr(other_programs, "write_checksums", fit)
        with pyesdb.open(left) as db:
            assert numbers(db.store("acme")) == EXPECTED, pages
        assert not other_programs.find_mismatches(file)


def flip(file: Path, place: int, bit: int = 1) -> None:
    content = bytearray(file.read_bytes())
    content[place] ^= bit
    file.write_bytes(content)


def test_damage_in_a_page_that_another_program_wrote_is_found(left: Path) -> None:
    file = file_of(left)
    use(file, SELECT)
    place = file.read_bytes().rindex(b'"kind":"k1"') + 9
    assert place // PAGE + 1 in other_programs.find_mismatches(file)
    flip(file, place)
    with pyesdb.open(left) as db, pytest.raises(pyesdb.Corrupt, match="restore a backup"):
        db.store("acme").read_all().to_list()


def test_a_damaged_snapshot_is_found(left: Path) -> None:
    file = file_of(left)
    use(file, SELECT)
    flip(file, file.read_bytes().rindex(b"12345"))
    with pyesdb.open(left) as db, pytest.raises(pyesdb.Corrupt):
        db.store("acme").read_all().to_list()


@pytest.mark.parametrize("damage", [b"\0", b"\0" * 100])
def test_damage_without_another_program_is_never_repaired(left: Path, damage: bytes) -> None:
    """Not even where nothing would prove the data wrong."""
    with pyesdb.open(left) as db:
        db.store("acme").append("order-1", NewEvent("OrderPaid"))
    file = file_of(left)
    assert not other_programs.find_mismatches(file)
    content = bytearray(file.read_bytes())
    place = content.index(b"adaada")
    content[place : place + len(damage)] = damage
    file.write_bytes(content)
    damaged = list(other_programs.find_mismatches(file))
    assert len(damaged) == 1
    with pyesdb.open(left) as db, pytest.raises(pyesdb.Corrupt):
        db.store("acme").stream_info("order-1")
    assert list(other_programs.find_mismatches(file)) == damaged


@pytest.mark.slow
def test_any_flipped_bit_is_harmless_or_found(left: Path) -> None:
    """In pages that another program wrote, and in others."""
    file = file_of(left)
    use(file, SELECT)
    after = file.read_bytes()
    chance = random.Random(7)
    found = 0
    for _ in range(25):
        file.write_bytes(after)
        place = chance.randrange(100, len(after))
        flip(file, place, 1 << chance.randrange(8))
        with pyesdb.open(left) as db:
            store = db.store("acme")
            try:
                assert numbers(store) == EXPECTED, place
                assert total(store) == 12345
            except pyesdb.Corrupt:
                found += 1
    assert found


@pytest.mark.parametrize("first", [PageVerdict.DAMAGED, PageVerdict.FIT])
def test_a_file_that_changed_while_it_was_examined_is_examined_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first: PageVerdict
) -> None:
    """Pages that a checkpoint was writing looked damaged, or another program wrote new ones."""
    file = tmp_path / "store.db"
    file.write_bytes(b"")
    results = iter([first, PageVerdict.REPAIRED])

    def examine(path: Path, *, read_only: bool) -> PageVerdict:
        path.write_bytes(path.read_bytes() + b"x")
        return next(results)

    monkeypatch.setattr(repair, "_repair", examine)
    found = [repair.try_repair(file) for _ in range(3)]
    assert found == [first, PageVerdict.REPAIRED, PageVerdict.REPAIRED]


COUNTER = "CREATE TABLE tool (id TEXT PRIMARY KEY, n)", "INSERT INTO tool VALUES ('a', 5)"
COUNT = "UPDATE tool SET n = n + 1"


@pytest.fixture
def with_counter(left: Path) -> Path:
    """A database without a log, to which a tool has added a table."""
    for statements in (), COUNTER:
        use(file_of(left), *statements)
        with pyesdb.open(left) as db:
            db.store("acme").set_stream_metadata("order-2", max_count=100)
    assert not other_programs.find_mismatches(file_of(left))
    return left


@pytest.mark.parametrize(
    "change",
    [COUNT, "INSERT INTO tool VALUES ('b', zeroblob(20000))", "DROP TABLE tool", "ANALYZE"],
)
@pytest.mark.parametrize("first", ["backup", "verify"])
def test_another_program_may_change_tables_that_it_has_added(
    with_counter: Path, change: str, first: str
) -> None:
    if "DROP" in change and sqlite3.sqlite_version == apsw.sqlite_lib_version():
        pytest.skip("the header shows another program only if that has another release of SQLite")
    use(file_of(with_counter), change)
    assert other_programs.find_mismatches(file_of(with_counter))
    with pyesdb.open(with_counter) as db:
        if first == "backup":
            db.backup_store("acme", with_counter.with_name("backup"))
        assert db.store("acme").verify().ok
        assert numbers(db.store("acme")) == EXPECTED


@pytest.mark.parametrize("change", [COUNT, "DROP TABLE tool", "ANALYZE"])
@pytest.mark.parametrize("damaged", [b"adbada", b"bobbob"])
def test_damage_is_found_although_another_program_has_added_a_table(
    with_counter: Path, change: str, damaged: bytes
) -> None:
    file = file_of(with_counter)
    use(file, change)
    file.write_bytes(content := file.read_bytes().replace(b"adaada", damaged, 1))
    assert repair.try_repair(file) is PageVerdict.DAMAGED
    assert file.read_bytes() == content


def test_only_the_tables_of_another_program_count_as_foreign(with_counter: Path) -> None:
    with closing(files.open_without_checkpoint(file_of(with_counter))) as connection:
        assert set(other_programs.find_foreign_roots(connection)) == {
            "tool",
            "sqlite_autoindex_tool_1",
        }


@pytest.mark.parametrize("tables", [1, 2])
def test_a_store_is_repaired_after_added_tables_have_moved_its_pages(
    left: Path, tables: int
) -> None:
    for visit in range(10 // tables):
        with pyesdb.open(left) as db:
            db.store("acme").set_stream_metadata("order-2", max_count=100 + visit)
        use(file_of(left), *(f"CREATE TABLE tool_{visit}_{n} (x)" for n in range(tables)))
        assert repair.try_repair(file_of(left)) is PageVerdict.REPAIRED, visit

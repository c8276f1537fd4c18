"""The check of all pages, in files whose header is damaged or that shrink meanwhile."""

from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import apsw
import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.sqlite import files, pages
from pyesdb.engine.sqlite.backup import FileSnapshot
from pyesdb.engine.sqlite.compacting import Compactor
from pyesdb.engine.sqlite.connection import is_open


def with_flipped_header(data_dir: Path, place: int, bit: int) -> Path:
    with pyesdb.open(data_dir, durability="os") as db:
        db.create_store("shop").append("s", NewEvent("E", "AdaAda"))
    path = data_dir / "stores" / "shop" / "store.db"
    content = bytearray(path.read_bytes())
    content[place] ^= bit
    path.write_bytes(content)
    return path


@pytest.mark.parametrize(("place", "bit"), [(0, 1), (16, 1), (20, 8), (20, 1), (28, 128)])
def test_a_damaged_header_is_found(data_dir: Path, place: int, bit: int) -> None:
    path = with_flipped_header(data_dir, place, bit)
    assert pages.find_damaged(path, lambda *_: None, 1)[0][0] == 1


def test_a_damaged_header_hides_no_other_damage(data_dir: Path) -> None:
    path = with_flipped_header(data_dir, 20, 8)
    path.write_bytes(path.read_bytes().replace(b"AdaAda", b"AdaEve"))
    with pyesdb.open(data_dir) as db:
        with pytest.raises(pyesdb.Corrupt):
            db.store("shop").read("s").to_list()
        with pytest.raises(pyesdb.Corrupt):
            db.store("shop").append("s", NewEvent("E"))


@pytest.mark.parametrize("read_only", [False, True])
@pytest.mark.parametrize("content", [b"nothing of ours" * 5000, bytes(8192), b"short"], ids=len)
def test_a_file_without_a_header_is_damaged_and_left_unchanged(
    data_dir: Path, content: bytes, *, read_only: bool
) -> None:
    path = with_flipped_header(data_dir, 0, 1)
    path.write_bytes(content)
    with pyesdb.open(data_dir, read_only=read_only) as db, pytest.raises(pyesdb.Corrupt):
        db.store("shop").read("s").to_list()
    assert path.read_bytes() == content


def test_a_file_that_shrinks_meanwhile_is_not_damaged(data_dir: Path) -> None:
    with pyesdb.open(data_dir, durability="os") as db:
        db.store().append("s", [NewEvent("E", bytes(100_000)) for _ in range(30)])
        db.store().delete_stream("s")
    path = data_dir / "stores" / "default" / "store.db"
    before = path.stat().st_size
    with pyesdb.open(data_dir, durability="os") as db:
        assert pages.find_damaged(path, lambda *_: db.store().scavenge(rewrite=True), 1) == []
        assert path.stat().st_size < before // 4


def test_a_snapshot_that_cannot_begin_closes_its_file(data_dir: Path) -> None:
    """The error's traceback would keep the file open, and Windows could not delete it."""
    with pyesdb.open(data_dir, durability="os") as db:
        db.create_store("shop").append("s", NewEvent("E", "AdaAda"))
    path = data_dir / "stores" / "shop" / "store.db"
    with closing(files.open_reader(path)) as reader:
        page = reader.execute("SELECT rootpage FROM sqlite_schema WHERE name = 'meta'").get
    content = bytearray(path.read_bytes())
    content[page * 4096 - 100] ^= 1
    path.write_bytes(content)
    with pytest.raises(pyesdb.Corrupt) as raised:
        FileSnapshot(path, read_only=False)
    assert not is_open(path), raised.value


def test_a_staging_file_that_cannot_be_filled_is_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files.template()
    monkeypatch.setattr(files, "set_pragmas", Mock(side_effect=apsw.FullError("disk is full")))
    with pytest.raises(pyesdb.PyesdbError) as raised:
        files.create_staging(tmp_path / "store.db", {})
    assert not is_open(tmp_path / "store.db"), raised.value


def test_a_compactor_that_cannot_be_set_up_closes_its_file(monkeypatch: pytest.MonkeyPatch) -> None:
    connection = Mock(execute=Mock(side_effect=apsw.IOError("disk I/O error")))
    monkeypatch.setattr(files, "open_keyed", Mock(return_value=connection))
    with pytest.raises(pyesdb.PyesdbError):
        Compactor(Path("store.db"), None)
    connection.close.assert_called_once()

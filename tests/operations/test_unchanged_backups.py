"""A round links the backup of an unchanged store, and copies every store that has changed."""

import errno
import shutil
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec
import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.engine.sqlite.backup_format import read_manifest
from pyesdb.model.calls.administration import CompareBackup
from pyesdb.operations import BackedUp, back_up, backups_in
from pyesdb.testing import frozen_clock
from tests.support.cli.fixtures import run_here
from tests.support.restarted import UsedDirectories, restart
from tests.support.server.tools import serving


@pytest.fixture
def shop(data_dir: Path, used_directories: UsedDirectories) -> Iterator[pyesdb.Database]:
    used_directories.copy_to(data_dir)
    with pyesdb.open(data_dir, durability="os") as db:
        db.save_template("small", max_events=100)
        db.create_store("a", template="small").append("ada", NewEvent("Moved", "Ada Lovelace"))
        restart(db, data_dir)
        yield db


def one_round(db: pyesdb.Database, folder: Path, keep: int = 2) -> BackedUp:
    (row,) = back_up(db, folder / "backups", keep=keep, stores=["a"])
    assert not row.error
    return row


def test_backup_names_stay_in_order_when_the_clock_does_not_advance(
    shop: Any, tmp_path: Path
) -> None:
    with frozen_clock():
        paths = [one_round(shop, tmp_path, keep=1).info.path for _ in range(4)]
    assert paths == sorted(set(paths))
    assert backups_in(tmp_path / "backups", "a") == [Path(paths[-1])]


def test_an_unchanged_store_keeps_a_current_backup_through_a_hard_link(
    shop: Any, tmp_path: Path
) -> None:
    first = one_round(shop, tmp_path, keep=1)
    inode = Path(first.info.path).stat().st_ino
    rows = [one_round(shop, tmp_path, keep=1) for _ in range(2)]
    assert [row.unchanged for row in (first, *rows)] == [False, True, True]
    (path,) = backups_in(tmp_path / "backups", "a")
    assert path.stat().st_ino == inode
    assert rows[-1].info == msgspec.structs.replace(first.info, path=str(path))
    assert rows[-1].info.sha256 == sha256(path.read_bytes()).hexdigest()
    assert shop.restore_backup(path, as_="b").read("ada").first().json() == "Ada Lovelace"


def test_every_kind_of_change_causes_a_new_backup(shop: Any, tmp_path: Path) -> None:
    store = shop.store("a")
    one_round(shop, tmp_path)
    for change in (
        lambda: store.append("s", NewEvent("E")),
        lambda: store.delete_stream("s"),
        lambda: store.save_subscription("mails", select.everything),
        lambda: shop.update_store("a", description="Acme"),
        lambda: shop.save_template("small", max_events=100, trash_keep=5),
        lambda: shop.freeze_store("a"),
    ):
        change()
        assert [one_round(shop, tmp_path).unchanged for _ in range(2)] == [False, True]


def test_erased_data_leaves_the_backups_of_an_idle_store_by_rotation(
    shop: Any, tmp_path: Path
) -> None:
    def copies() -> int:
        paths = backups_in(tmp_path / "backups", "a")
        return sum(b"Lovelace" in path.read_bytes() for path in paths)

    one_round(shop, tmp_path)
    shop.store("a").delete_stream("ada")
    shop.store("a").scavenge()
    one_round(shop, tmp_path)
    assert copies() == 1
    assert one_round(shop, tmp_path).unchanged
    assert copies() == 0


def test_a_damaged_backup_is_not_reused_for_an_unchanged_store(shop: Any, tmp_path: Path) -> None:
    path = Path(one_round(shop, tmp_path).info.path)
    path.write_bytes(path.read_bytes().replace(b"Lovelace", b"Lovelacy"))
    assert not one_round(shop, tmp_path).unchanged


def test_without_hard_links_the_store_is_copied(
    shop: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EPERM, "no hard links")

    one_round(shop, tmp_path)
    monkeypatch.setattr(Path, "hardlink_to", refuse)
    assert not one_round(shop, tmp_path).unchanged


@pytest.mark.slow
def test_a_store_with_another_history_of_the_same_length_is_backed_up_again(
    shop: Any, tmp_path: Path, data_dir: Path
):
    shop.close()
    shutil.copytree(data_dir, tmp_path / "snapshot")
    for place in data_dir, tmp_path / "snapshot":
        with pyesdb.open(place) as db:
            db.store("a").append("s", NewEvent("E", place.name))
            assert not one_round(db, tmp_path).unchanged


@pytest.mark.slow
def test_the_command_skips_unchanged_stores_through_a_server(shop: Any, tmp_path: Path) -> None:
    with serving(shop, open_to_all=True) as server:
        words = "store", "backup", "--all", "--dir", str(tmp_path / "b"), "--url", server.url()
        assert "unchanged" not in run_here(*words).out
        shop.store("a").append("s", NewEvent("E"))
        rows = run_here(*words, "--json").documents
        assert {row["store"]: row["unchanged"] for row in rows} == {"a": False, "default": True}
        assert run_here(*words).out.count("(unchanged)") == 2


def test_a_backup_with_another_key_is_not_current(shop: Any, tmp_path: Path) -> None:
    manifest = read_manifest(Path(one_round(shop, tmp_path).info.path))
    encrypted = msgspec.json.encode(msgspec.structs.replace(manifest, encrypted=True))
    assert not shop._backend.administer(CompareBackup("a", encrypted))
    with pytest.raises(pyesdb.RequestError, match="manifest"):
        shop._backend.administer(CompareBackup("a", b"\xff"))

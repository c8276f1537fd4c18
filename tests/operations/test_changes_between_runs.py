"""A restore from a directory brings back nothing that was erased or revoked after the last run."""

import asyncio
import shutil
from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import apsw
import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.api.operation_warnings import collect_warnings
from pyesdb.engine.sqlite.statements import statement
from pyesdb.operations import back_up, backups, backups_in
from pyesdb.operations.backup_schedule import BackupSchedule
from pyesdb.operations.directory_restore import DirectorySource
from pyesdb.operations.restore_all import restore_all
from tests.support.cli.fixtures import run_here
from tests.support.restarted import UsedDirectories, restart
from tests.support.server.process_group import ServerGroup, one_id_for_each, running
from tests.support.server.tools import serving
from tests.support.waiting import until

EMAIL = "ada@example.org"
FIELDS: list[Any] = [{"type": "Issued", "person": "id", "personal": {"email": "anonymous"}}]
UNCHANGED = {"acme", "ada", "email", "former", "operator"}


def fill(db: Any, store_id: str = "acme") -> None:
    store = db.create_store(store_id, allow_redaction=True)
    store.append("ada", NewEvent("Registered", {"name": "Ada"}))
    store.append("invoices", NewEvent("Issued", {"id": "ada", "email": EMAIL}))


def erase_person(db: Any, store_id: str = "acme") -> None:
    db.store(store_id).erase_person("ada", streams=["ada"], fields=FIELDS, reason="asked")


def redact(db: Any) -> None:
    db.store("acme").redact(2, data={"email": ""}, reason="asked")


def delete_and_rewrite(db: Any) -> None:
    db.store("acme").delete_stream("ada")
    db.store("acme").scavenge(rewrite=True)


def erase_from_trash(db: Any) -> None:
    db.remove_store("acme")
    db.erase_from_trash("acme")


CHANGES: dict[str, tuple[Callable[[Any], object], set[str]]] = {
    "person": (erase_person, {"ada", "email"}),
    "redaction": (redact, {"email"}),
    "tombstone": (lambda db: db.store("acme").tombstone_stream("ada"), {"ada"}),
    "rewrite": (delete_and_rewrite, {"ada"}),
    "token": (lambda db: operations.remove_token(db, "former"), {"former"}),
    "purge": (lambda db: db.remove_store("acme", purge=True), {"acme", "ada", "email"}),
    "trash": (erase_from_trash, {"acme", "ada", "email"}),
}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "backups"


@pytest.fixture
def shop(data_dir: Path, folder: Path, used_directories: UsedDirectories) -> Iterator[Any]:
    """A restarted database that a command has backed up."""
    used_directories.copy_to(data_dir)
    with pyesdb.open(data_dir, durability="os") as db:
        fill(db)
        for name in "operator", "former":
            operations.add_token(db, name, stores=["*"], may=["admin"])
    answer = run_here("store", "backup", "--all", "--dir", str(folder), "--data", str(data_dir))
    assert (answer.code, answer.err) == (0, "")
    with pyesdb.open(data_dir, durability="os") as db:
        yield db


def list_facts(db: Any, store_id: str = "acme") -> set[str]:
    facts = {token.name for token in operations.tokens(db)}
    if store_id in db.list_stores():
        events = list(db.store(store_id).read_all(hidden=True))
        facts.add(store_id)
        facts.update("ada" for event in events if b"Ada" in event.data)
        facts.update("email" for event in events if EMAIL.encode() in event.data)
    return facts & UNCHANGED


def restore(folder: Path, store_id: str = "acme", **options: Any) -> set[str]:
    with pyesdb.open(":memory:", **options) as db:
        source = DirectorySource(db, folder, None)
        restore_all(db, source)
        assert source.report.errors == {}
        return list_facts(db, store_id)


def read_files(folder: Path, pattern: str = "*.*") -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob(pattern) if path.is_file()}


def test_without_a_change_everything_returns(shop: Any, folder: Path) -> None:
    assert restore(folder) == UNCHANGED


@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize("change", CHANGES)
def test_a_change_reaches_the_directory_and_no_backup_changes(
    shop: Any, folder: Path, change: str, is_remote: bool
) -> None:
    action, gone = CHANGES[change]
    before = read_files(folder, "*.pyesdb")
    if is_remote:
        with serving(shop, local="own") as server, pyesdb.open(server.url("own")) as remote:
            action(remote)
    else:
        action(shop)
    assert restore(folder) == UNCHANGED - gone
    assert read_files(folder, "*.pyesdb") == before


def test_an_async_tombstone_reaches_the_directory(shop: Any, folder: Path, data_dir: Path) -> None:
    async def erase() -> None:
        async with pyesdb.open_async(data_dir, durability="os") as db:
            await db.store("acme").tombstone_stream("ada")

    asyncio.run(erase())
    assert restore(folder) == UNCHANGED - {"ada"}


def test_a_restore_into_a_server_repeats_the_erasure(
    shop: Any, folder: Path, tmp_path: Path
) -> None:
    erase_person(shop)
    with pyesdb.open(tmp_path / "new") as new, serving(new, local="own") as server:
        answer = run_here("store", "restore", "--from", str(folder), "--url", server.url("own"))
        assert answer.code == 0, answer
        assert list_facts(new) == UNCHANGED - {"ada", "email"}


def test_a_rotated_secret_does_not_return(shop: Any, folder: Path) -> None:
    before = read_files(folder, "*.json")
    secret = operations.rotate_token(shop, "former")
    assert read_files(folder, "*.json") != before
    with pyesdb.open(":memory:") as new:
        restore_all(new, DirectorySource(new, folder, None))
        with serving(new) as server:
            pyesdb.open(server.url(secret)).close()


@pytest.mark.parametrize("has_mount_point", [False, True])
@pytest.mark.parametrize("change", ["person", "token", "purge"])
def test_a_directory_out_of_reach_is_reported_and_catches_up(
    shop: Any, folder: Path, data_dir: Path, change: str, has_mount_point: bool
) -> None:
    action, gone = CHANGES[change]
    unmounted = folder.rename(folder.with_name("unmounted"))
    if has_mount_point:
        folder.mkdir()
    with collect_warnings() as warnings:
        action(shop)
    assert [str(folder) in warning for warning in warnings] == [True]
    assert (folder.exists(), read_files(folder)) == (has_mount_point, {})
    shutil.rmtree(folder, ignore_errors=True)
    unmounted.rename(folder)
    restart(shop, data_dir)
    shop.store().tombstone_stream("unrelated", missing_ok=True)
    assert restore(folder) == UNCHANGED - gone


def test_a_schedule_catches_up_without_a_new_backup(shop: Any, folder: Path) -> None:
    unmounted = folder.rename(folder.with_name("unmounted"))
    erase_person(shop)
    unmounted.rename(folder)
    assert BackupSchedule(shop, folder, every_s=86400, keep=1).back_up_due() == []
    assert restore(folder) == UNCHANGED - {"ada", "email"}


def test_the_warning_says_how_to_forget_a_directory(shop: Any, folder: Path) -> None:
    shutil.rmtree(folder)
    with collect_warnings() as warnings:
        operations.remove_token(shop, "former")
        Path(warnings.pop().partition("delete ")[2].partition(" if ")[0]).unlink()
        erase_person(shop)
    assert warnings == []


@pytest.mark.parametrize("is_shared", [False, True])
def test_the_files_of_another_database_stay_unchanged(
    shop: Any, folder: Path, tmp_path: Path, is_shared: bool
) -> None:
    if not is_shared:
        shutil.rmtree(folder)
    own = read_files(folder)
    with pyesdb.open(tmp_path / "other") as other:
        other.restore_backup(shop.backup_store("acme", tmp_path / "acme.pyesdb").path)
        back_up(other, folder)
    foreign = {path: data for path, data in read_files(folder).items() if path not in own}
    for change in "person", "token", "purge":
        CHANGES[change][0](shop)
    after = read_files(folder)
    assert foreign.items() <= after.items()
    assert {path.with_suffix("") for path in after.keys() - foreign - own.keys()} <= own.keys()


def test_a_copy_of_the_data_directory_changes_no_file(
    shop: Any, folder: Path, data_dir: Path, tmp_path: Path
) -> None:
    shop.close()
    before = read_files(folder)
    with pyesdb.open(shutil.copytree(data_dir, tmp_path / "staging")) as copy:
        for change in "person", "token", "purge":
            CHANGES[change][0](copy)
    assert read_files(folder) == before


def test_a_server_does_not_remember_the_path_of_a_client(shop: Any, tmp_path: Path) -> None:
    with serving(shop, local="own") as server, pyesdb.open(server.url("own")) as remote:
        back_up(remote, tmp_path / "client")
        before = read_files(tmp_path / "client")
        erase_person(remote)
    assert read_files(tmp_path / "client") == before


def test_a_rebuilt_catalog_takes_no_token_from_the_record(
    shop: Any, folder: Path, data_dir: Path
) -> None:
    shop.close()
    shutil.rmtree(data_dir / "stores" / "$system")
    operations.rebuild_catalog(data_dir)
    with pyesdb.open(data_dir) as db:
        erase_person(db)
    assert restore(folder) == UNCHANGED - {"ada", "email"}


def test_an_erasure_after_a_set_back_reaches_the_earlier_backup(shop: Any, folder: Path) -> None:
    shop.restore_backup(backups_in(folder, "acme")[-1], replace=True)
    erase_person(shop)
    assert restore(folder) == UNCHANGED - {"ada", "email"}


def test_an_erasure_under_a_new_id_reaches_the_earlier_backup(shop: Any, folder: Path) -> None:
    shop.remove_store("acme")
    shop.recover_store("acme", as_="renamed")
    erase_person(shop, "renamed")
    assert restore(folder) == UNCHANGED - {"ada", "email"}


def test_an_erasure_in_a_new_tenant_leaves_the_former_tenant_alone(shop: Any, folder: Path) -> None:
    shop.remove_store("acme")
    fill(shop)
    erase_person(shop)
    assert restore(folder) == UNCHANGED


def test_an_erasure_during_a_backup_reaches_that_backup(
    shop: Any, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write_late(db: Any, store_id: str, target: Path, _: object) -> Any:
        info = db.backup_store(store_id, target.with_suffix(".part"))
        erase_person(db)
        Path(info.path).rename(target)
        return info

    shop.store("acme").append("other", NewEvent("E"))
    monkeypatch.setattr(backups, "_write_backup", write_late)
    assert [row.error for row in back_up(shop, folder, stores=["acme"])] == [""]
    assert restore(folder) == UNCHANGED - {"ada", "email"}


def test_the_records_leave_with_their_backup(shop: Any, folder: Path) -> None:
    erase_person(shop)
    assert len(read_files(folder, "*.later")) == 1
    back_up(shop, folder, keep=1)
    assert read_files(folder, "*.later") == {}
    assert restore(folder) == UNCHANGED - {"ada", "email"}


@pytest.mark.parametrize("damage", ["changed", "cut", "empty"])
def test_damaged_records_fail_the_restore_of_their_store(
    shop: Any, folder: Path, damage: str
) -> None:
    erase_person(shop)
    [(path, content)] = read_files(folder, "*.later").items()
    path.write_bytes({"changed": content.swapcase(), "cut": content[:-9], "empty": b""}[damage])
    with pyesdb.open(":memory:") as db:
        source = DirectorySource(db, folder, None)
        restore_all(db, source)
        assert isinstance(source.report.errors["acme"], pyesdb.Corrupt)
        assert "acme" not in db.list_stores()


@pytest.mark.encryption
def test_the_records_of_an_encrypted_store_are_encrypted(folder: Path, data_dir: Path) -> None:
    config: Any = {"encryption": {"key": lambda _: "a1" * 32}}
    with pyesdb.open(data_dir, config=config) as db:
        fill(db)
        back_up(db, folder)
        erase_person(db)
        db.store("acme").tombstone_stream("invoices")
    [content] = read_files(folder, "*.later").values()
    lines = [b64decode(line) for line in content[20:].splitlines()]
    assert [b"records" in line for line in lines] == [False, False]
    assert restore(folder, config=config) == {"acme"}


@pytest.mark.slow
def test_each_process_of_a_server_updates_the_directory(folder: Path, tmp_path: Path) -> None:
    ids = one_id_for_each(2, "shop")
    server = ServerGroup(tmp_path, 2, "--backup-to", str(folder))
    with pyesdb.open(server.data) as db:
        for store_id in ids:
            fill(db, store_id)
    with running(server), pyesdb.open(server.url, timeout=60) as db:
        until(lambda: all(backups_in(folder, store_id) for store_id in ids))
        for store_id in ids:
            assert restore(folder, store_id) == {"ada", "email"}
            erase_person(db, store_id)
            assert restore(folder, store_id) == set()


def test_an_undone_tombstone_is_not_repeated(shop: Any, folder: Path) -> None:
    shop.store("acme").tombstone_stream("ada")
    shop.restore_backup(backups_in(folder, "acme")[-1], replace=True, undo_erasures=["ada"])
    assert restore(folder) == UNCHANGED


def test_a_tombstone_costs_the_same_after_many_others(
    shop: Any, folder: Path, data_dir: Path
) -> None:
    store = shop.store("acme")
    for number in range(12):
        store.append(f"s{number}", NewEvent("E"))
        store.tombstone_stream(f"s{number}")
    restart(shop, data_dir)
    [(path, before)] = read_files(folder, "*.later").items()
    inode = path.stat().st_ino
    shop.store("acme").tombstone_stream("ada")
    after = path.read_bytes()
    assert (path.stat().st_ino, after[20 : len(before)]) == (inode, before[20:])
    assert len(after) - len(before) < 250
    assert restore(folder) == UNCHANGED - {"ada"}
    with closing(apsw.Connection(str(data_dir / "stores" / "acme" / "store.db"))) as connection:
        for name in "erasures_after", "unremoved_erasures":
            plan = connection.execute("EXPLAIN QUERY PLAN " + statement(name), (0,)).fetchall()
            assert "erasure_by_time (time>?)" in str(plan)


@pytest.mark.parametrize("written", [0.5, 1])
def test_a_crash_before_the_header_is_written_loses_nothing(
    shop: Any, folder: Path, data_dir: Path, written: float
) -> None:
    redact(shop)
    [(path, before)] = read_files(folder, "*.later").items()
    shop.store("acme").tombstone_stream("ada")
    line = path.read_bytes()[len(before) :]
    path.write_bytes(before + line[: int(len(line) * written)])
    assert restore(folder) == UNCHANGED - {"email"}
    restart(shop, data_dir)
    operations.remove_token(shop, "former")
    assert restore(folder) == {"acme", "operator"}


@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize("undo", [False, True])
def test_a_single_file_gets_its_later_erasures(
    shop: Any, folder: Path, tmp_path: Path, is_remote: bool, undo: bool
) -> None:
    erase_person(shop)
    [path] = backups_in(folder, "acme")
    with pyesdb.open(tmp_path / "new") as new, serving(new, local="own") as server:
        with pyesdb.open(server.url("own")) as remote:
            (remote if is_remote else new).restore_backup(path, undo_erasures=undo)
        assert list_facts(new) == ({"acme", "ada", "email"} if undo else {"acme"})

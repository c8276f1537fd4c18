"""A restore of everything brings back templates and access tokens, from the record of a round."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.client.database import SyncRemoteDatabase
from pyesdb.engine.node.backups import catalog_record
from pyesdb.model.calls import administration as a
from pyesdb.operations import back_up, backup_catalog, backup_schedule, backups, restore_catalog
from pyesdb.operations.backup_schedule import BackupSchedule
from tests.support.cli.fixtures import Answer, run_here
from tests.support.server.guarded import is_open
from tests.support.server.tools import serving
from tests.support.waiting import equals, until


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "backups"


@pytest.fixture
def new(tmp_path: Path) -> Any:
    with pyesdb.open(tmp_path / "new", durability="os") as db:
        yield db


def add(db: Any, name: str, *may: str) -> str:
    return operations.add_token(db, name, stores=["*"], may=may or ["read"])


def names(db: Any) -> list[str]:
    return [token.name for token in operations.tokens(db)]


def restore(folder: Path, *words: str, code: int = 0) -> Answer:
    target = () if "--url" in words else ("--data", str(folder.parent / "new"))
    answer = run_here("store", "restore", "--from", str(folder), *target, *words)
    assert answer.code == code, answer
    return answer


def record_of(db: Any, folder: Path) -> Path:
    return catalog_record.record_path(folder, backup_catalog.identity_of(db))


@pytest.mark.parametrize("way", ["directory", "server", "open server"])
def test_templates_and_tokens_are_restored(database: Any, new: Any, folder: Path, way: str) -> None:
    database.save_template("tenant", timeout=7.0, tags=["eu"], max_events=50)
    database.create_store("acme", template="tenant", max_events=60).append("s", NewEvent("E"))
    database.freeze_store("acme")
    operations.add_token(database, "shop", stores=["ac*"], may=["read"], calls_per_second=99)
    token, removed = operations.rotate_token(database, "shop"), add(database, "removed")
    operations.remove_token(database, "removed")
    with serving(database, local="own") as server, pyesdb.open(server.url("own")) as remote:
        back_up(database if way == "directory" else remote, folder)
    assert token.encode() not in record_of(database, folder).read_bytes()
    assert record_of(database, folder).stat().st_mode & 0o777 == 0o600

    with serving(new, local="own", open_to_all=way == "open server") as server:
        url = server.url("own" if way == "server" else "")
        answer = restore(folder, *(() if way == "directory" else ("--url", url)))
        assert answer.lines[-2] == "template tenant is restored"
        assert answer.lines[-1].startswith("access token shop is restored as of 2")
        assert answer.lines[-1].endswith("may read on ac*")
        with pyesdb.open(server.url(token)) as db:
            assert list(db.list_stores()) == ["acme"]
        for refused in removed, "":
            with pytest.raises(pyesdb.Unauthenticated):
                pyesdb.open(server.url(refused))
    assert [found.calls_per_second for found in operations.tokens(new)] == [99]
    assert new.templates() == database.templates()
    new.save_template("tenant", timeout=8.0, max_events=50)
    info = new.store("acme").info()
    assert (info.template, info.config.timeout, info.config.max_events) == ("tenant", 8.0, 60)
    assert info.status == "frozen"


@pytest.mark.parametrize("is_applied", [True, False])
def test_restoring_tokens_to_an_open_server_handles_a_lost_answer(
    database: Any, new: Any, folder: Path, monkeypatch: pytest.MonkeyPatch, is_applied: bool
) -> None:
    administer = SyncRemoteDatabase.administer

    def lose_the_answer(self: Any, request: Any, *args: Any) -> Any:
        if not isinstance(request, a.RestoreCatalog):
            return administer(self, request, *args)
        if is_applied:
            new._backend.administer(request)
        raise pyesdb.OutcomeUnknown("the connection has ended")

    add(database, "shop")
    back_up(database, folder)
    monkeypatch.setattr(SyncRemoteDatabase, "administer", lose_the_answer)
    with serving(new, open_to_all=True) as server:
        answer = restore(folder, "--url", server.url(""), code=0 if is_applied else 7)
    assert ("access token shop is restored" in answer.out) == is_applied


def test_with_json_only_stores_are_printed_to_stdout(database: Any, folder: Path) -> None:
    add(database, "shop")
    back_up(database, folder)
    answer = restore(folder, "--json")
    assert [document["store"] for document in answer.documents] == ["default"]
    token, reminder = map(json.loads, answer.err.splitlines())
    assert (token["code"], token["token"], reminder["code"]) == ("restored", "shop", "warning")


@pytest.mark.parametrize("had_token", [True, False])
def test_a_restored_database_requires_tokens_only_if_the_original_did(
    database: Any, new: Any, folder: Path, had_token: bool
) -> None:
    if had_token:
        add(database, "leaked")
        operations.remove_token(database, "leaked")
    back_up(database, folder)
    assert ("none is left" in restore(folder).err) is had_token
    assert is_open(new) is not had_token


def test_a_restored_database_requires_tokens_even_if_its_catalog_had_been_rebuilt(
    database: Any, new: Any, folder: Path, tmp_path: Path
) -> None:
    add(database, "shop")
    back_up(database, folder)
    database.close()
    shutil.rmtree(tmp_path / "data" / "stores" / "$system")
    operations.rebuild_catalog(tmp_path / "data")
    with pyesdb.open(tmp_path / "data") as db:
        back_up(db, folder)
    restore(folder)
    assert not is_open(new)


def test_a_repeated_restore_does_not_undo_later_changes_to_tokens_and_templates(
    database: Any, new: Any, folder: Path
) -> None:
    add(database, "removed")
    add(database, "rotated")
    database.save_template("tenant", timeout=7.0)
    back_up(database, folder)
    restore(folder)
    operations.remove_token(new, "removed")
    operations.rotate_token(new, "rotated")
    new.save_template("tenant", timeout=8.0)
    before = backup_catalog.summarize(new)
    answer = restore(folder)
    assert backup_catalog.summarize(new) == before
    assert answer.err.count("has or had one of that name") == 3


def test_a_backup_of_a_new_empty_server_does_not_hide_the_earlier_backups(
    database: Any, new: Any, folder: Path
) -> None:
    add(database, "shop")
    database.store().append("s", NewEvent("E"))
    back_up(database, folder)
    add(new, "ops", "admin")
    back_up(new, folder)
    restore(folder)
    assert names(new) == ["ops", "shop"]
    assert new.store().stats().events == 1


def test_tokens_are_restored_from_the_newest_backup_round(
    database: Any, new: Any, folder: Path, tmp_path: Path
) -> None:
    add(database, "former")
    database.create_store("only-there")
    back_up(database, folder)
    with pyesdb.open(tmp_path / "later", durability="os") as later:
        add(later, "later")
        back_up(later, folder)
    restore(folder)
    assert names(new) == ["later"]


def restored_ids(folder: Path) -> set[str]:
    with pyesdb.open(folder.parent / "new", durability="os") as db:
        return set(db.list_stores()) - {"default"}


def test_a_store_that_got_another_id_between_two_checks_is_restored(
    database: Any, folder: Path
) -> None:
    schedule = BackupSchedule(database, folder, every_s=3600, keep=2)
    database.create_store("acme")
    schedule.back_up_due()
    database.remove_store("acme")
    database.recover_store("acme", as_="renamed")
    schedule.back_up_due()
    restore(folder)
    assert restored_ids(folder) == {"renamed"}


@pytest.mark.parametrize("way", ["run", "schedule"])
def test_a_removed_store_is_named_but_not_restored(database: Any, folder: Path, way: str) -> None:
    schedule = BackupSchedule(database, folder, every_s=3600, keep=2)
    run = schedule.back_up_due if way == "schedule" else lambda: back_up(database, folder)
    for store_id in "acme", "former":
        database.create_store(store_id)
    run()
    database.remove_store("former")
    run()
    add(database, "later")
    backups.record_catalog(database, folder, always=False, lists_stores=False)
    (path,) = (folder / "former").iterdir()
    assert f"pyesdb store restore {path}" in restore(folder).err
    assert restored_ids(folder) == {"acme"}
    assert run_here("store", "restore", str(path), "--data", str(folder.parent / "new")).code == 0


def test_a_former_tenant_does_not_return_under_a_reused_id(database: Any, folder: Path) -> None:
    database.create_store("acme")
    back_up(database, folder)
    database.remove_store("acme")
    database.create_store("acme")
    backups.record_catalog(database, folder)  # the run ends before it reaches the new store
    assert "acme is left out" in restore(folder).err
    assert restored_ids(folder) == set()


def test_stores_that_the_last_run_has_not_backed_up_are_restored(
    database: Any, folder: Path, tmp_path: Path
) -> None:
    with pyesdb.open(tmp_path / "other", durability="os") as other:
        other.create_store("foreign")
        back_up(other, folder)
    database.create_store("set-back").append("s", NewEvent("E"))
    back_up(database, folder)
    database.restore_backup(operations.newest_backups(folder)["set-back"], replace=True)
    backups.record_catalog(database, folder)
    database.create_store("later")
    back_up(database, folder, stores=["later"])
    assert "left out" not in restore(folder).err
    assert restored_ids(folder) == {"foreign", "set-back", "later"}


def test_a_run_that_sees_only_some_stores_leaves_out_none(database: Any, folder: Path) -> None:
    for store_id in "acme", "globex":
        database.create_store(store_id)
    back_up(database, folder)
    token = operations.add_token(database, "acme", stores=["acme"], may=["manage", "read"])
    with serving(database) as server:
        run = run_here("store", "backup", "--all", "--dir", str(folder), "--url", server.url(token))
    assert run.code == 0
    restore(folder)
    assert restored_ids(folder) == {"acme", "globex"}


def test_backups_without_a_catalog_record_are_restored(database: Any, folder: Path) -> None:
    back_up(database, folder)
    record_of(database, folder).unlink()
    (folder / "lost+found").mkdir()
    answer = restore(folder)
    assert len(answer.lines) == 1
    assert "no record" in answer.err


@pytest.mark.parametrize(
    "damage",
    [
        lambda content: b"",
        lambda content: content[:-40],
        lambda content: content.replace(b'"read"', b'"admin"'),
        lambda content: b"\xff" + content,
        lambda content: b"[]",
    ],
)
def test_a_damaged_catalog_record_stops_the_restore(
    database: Any, new: Any, folder: Path, damage: Callable[[bytes], bytes]
) -> None:
    add(database, "shop")
    database.create_store("acme")
    back_up(database, folder)
    path = record_of(database, folder)
    path.write_bytes(damage(path.read_bytes()))
    assert f"{path}, is damaged" in restore(folder, code=9).err
    assert (list(new.list_stores()), names(new)) == (["default"], [])
    back_up(database, folder)  # the next round replaces it
    restore(folder)
    assert names(new) == ["shop"]


def test_a_catalog_record_of_a_later_release_is_refused(database: Any, folder: Path) -> None:
    back_up(database, folder)
    path = record_of(database, folder)
    path.write_text(
        json.dumps(json.loads(path.read_text()) | {"version": catalog_record.VERSION + 1})
    )
    with pytest.raises(pyesdb.NewerFormat):
        catalog_record.read(folder, backup_catalog.identity_of(database))


def test_a_backup_fails_if_its_catalog_record_cannot_be_written(
    database: Any, folder: Path
) -> None:
    record_of(database, folder).mkdir(parents=True)
    rows = back_up(database, folder)
    assert [(row.store_id, bool(row.error)) for row in rows] == [
        ("default", False),
        ("$system", True),
    ]


def test_the_backup_of_a_tenant_has_no_tokens_or_templates_of_others(
    database: Any, new: Any, folder: Path
) -> None:
    token = operations.add_token(database, "acme", stores=["acme"], may=["manage"])
    database.save_template("of-globex", timeout=7.0)
    database.create_store("globex", template="of-globex")
    database.remove_store("globex", purge=True)
    database.create_store("acme")
    with serving(database) as server, pyesdb.open(server.url(token)) as db:
        summary = backup_catalog.summarize(db)
        assert summary is not None
        assert (summary.tokens, summary.templates, summary.erased) == (None, {}, {})
        made = run_here(
            "store", "backup", "--all", "--dir", str(folder), "--url", server.url(token)
        )
    assert (made.code, "tokens are not recorded" in made.err) == (0, True)
    assert "without the token of an administrator" in restore(folder).err
    assert not is_open(new)


def test_only_an_administrator_restores_tokens(database: Any, new: Any, folder: Path) -> None:
    add(database, "ops", "admin")
    back_up(database, folder)
    with serving(new) as server:
        answer = restore(folder, "--url", server.url(add(new, "manager", "manage")))
    assert "token of an administrator" in answer.err
    assert names(new) == ["manager"]


def test_many_tokens_travel_in_several_requests(
    database: Any, new: Any, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restore_catalog, "_REQUEST_BYTES", 100)
    for number in range(5):
        add(database, f"tenant-{number}")
    back_up(database, folder)
    with serving(new, local="own") as server:
        restore(folder, "--url", server.url("own"))
    assert names(new) == names(database)


def test_a_directory_drops_replicas_from_the_template_of_a_cluster(new: Any) -> None:
    new._backend.administer(a.RestoreCatalog({"tenant": {"replicas": 5, "timeout": 7.0}}))
    assert new.templates() == {"tenant": {"timeout": 7.0}}


def test_a_server_rewrites_the_catalog_record_when_a_token_changes(
    database: Any, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def recorded() -> list[str] | None:
        found = catalog_record.read(folder, backup_catalog.identity_of(database))
        return found and [token.name for token in found.catalog.tokens or ()]

    monkeypatch.setattr(backup_schedule, "WATCH_S", 0.01)
    monkeypatch.setattr(BackupSchedule, "_run", lambda _: None)  # as during a long backup
    with BackupSchedule(database, folder, every_s=86400, keep=2).running():
        add(database, "leaked")
        until(lambda: equals(recorded(), ["leaked"]))
        operations.remove_token(database, "leaked")
    until(lambda: equals(recorded(), []))  # also if the server stops at once

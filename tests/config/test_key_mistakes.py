"""Keys that are configured with a typing error: no store is created without encryption by it."""

from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.config.keys import KeySource
from pyesdb.engine.sqlite import cipher
from pyesdb.model.keys import Key
from pyesdb.operations.bucket_restore import plan_store
from pyesdb.operations.directory_restore import plan_file
from tests.support.server.tools import serving

RAW = bytes(range(32))

MISTAKES: list[tuple[dict[str, Any], str]] = [
    ({"key_file": "keys/{STORE}.key"}, r"has \{STORE\}, but only \{store\}"),
    ({"key_file": "keys/{id}/{store}"}, r"has \{id\}"),
    ({"key_file": "kyes/{store}.key"}, "there is no directory .*/kyes"),
    ({"key_file": "/nowhere/of/{store}/key"}, "there is no directory /nowhere/of"),
    ({"key_env": "KEY_{store}"}, r"has \{store\}, but only \{STORE\}"),
]


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(cipher, "require", lambda: None)
    (tmp_path / "keys").mkdir()
    return tmp_path


@pytest.mark.parametrize(("table", "match"), MISTAKES)
def test_a_wrong_key_setting_prevents_the_creation_of_stores(
    table: dict[str, Any], match: str
) -> None:
    with pytest.raises(pyesdb.InvalidConfig, match=match):
        pyesdb.open("data", config={"encryption": table})
    with pyesdb.open("data") as db:
        assert "default" in db.list_stores()
    with pytest.warns(UserWarning, match=match):
        db = pyesdb.open("data", config={"encryption": table})
    with db:
        assert db.store().version("s") == pyesdb.StreamState.NO_STREAM  # those that exist go on
        with pytest.raises(pyesdb.InvalidConfig, match=match):
            db.create_store("tenant")
        assert "tenant" not in db.list_stores()


def test_a_relative_path_is_resolved_when_the_database_is_opened(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (directory / "keys" / "x.key").write_bytes(RAW)
    source = KeySource.from_config({"key_file": "keys/{store}.key"})
    monkeypatch.chdir("/")
    assert source.for_new("x") == Key(RAW)


def test_a_tilde_is_the_home_directory(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(directory))
    (directory / "keys" / "x.key").write_bytes(RAW)
    monkeypatch.chdir("/")
    assert KeySource.from_config({"key_file": "~/keys/{store}.key"}).for_new("x") == Key(RAW)


SOURCES: list[Any] = [{"key_file": "keys/{store}.key"}, {"key_env": "K_{STORE}"}, {"key": {}.get}]


@pytest.mark.parametrize("table", SOURCES)
def test_a_new_store_without_a_key_is_refused(table: dict[str, Any]) -> None:
    with pyesdb.open("data", config={"encryption": table | {"required": False}}) as db:
        db.create_store("plain").append("s", pyesdb.NewEvent("E"))
        db.backup_store("plain", "plain.backup")
    with pyesdb.open("data", config={"encryption": table}) as db:
        for create in (
            lambda: db.create_store("x"),
            lambda: db.copy_store("plain", "x"),
            lambda: db.copy_store("plain", "x", select=pyesdb.select.stream("s")),
            lambda: db.restore_backup("plain.backup", as_="x"),
        ):
            with pytest.raises(pyesdb.AccessDenied, match=r"'x' has no key .*required = false"):
                create()
        assert set(db.list_stores()) == {"default", "plain"}


def test_a_plain_store_still_opens_and_is_restored_under_its_own_id(directory: Path) -> None:
    url = (directory / "bucket").as_uri()
    with pyesdb.open("data") as db:
        db.store().append("s", pyesdb.NewEvent("E"))
        db.create_store("plain").append("s", pyesdb.NewEvent("E"))
        db.backup_store("plain", "plain.backup")
        operations.ship(db, url)
    config: Any = {"encryption": SOURCES[0]}
    with pyesdb.open("data", config=config) as db:
        db.create_store("plain", exist_ok=True).append("s", pyesdb.NewEvent("E"))
        plan_file(db, Path("plain.backup"), None, None, replace=True)
        assert db.restore_backup("plain.backup", replace=True).version("s") == 0
        db.remove_store("plain")
        db.recover_store("plain")
    with pyesdb.open("new", config=config) as db:
        for store_id in "default", "plain":
            plan_store(db, store_id, at=None, as_=None, url=url, database=None)
            operations.restore_store(db, store_id, url=url)
            assert db.store(store_id).version("s") == 0
    config = {"encryption": SOURCES[0] | {"required": True}}
    with pyesdb.open("strict", config=config) as db, pytest.raises(pyesdb.AccessDenied):
        db.restore_backup("plain.backup")


@pytest.mark.slow
def test_a_default_store_without_a_key_takes_no_events() -> None:
    with pyesdb.open("data") as db:
        db.create_store("plain")
        db.backup_store("plain", "plain.backup")
    db = pyesdb.open("new", config={"encryption": SOURCES[0]})
    with db, serving(db, open_to_all=True) as server, pyesdb.open(server.url()) as remote:
        for handle in db, remote:
            with pytest.raises(pyesdb.StoreNotFound, match="default store has no key"):
                handle.store().append("s", pyesdb.NewEvent("E"))
        remote.restore_backup("plain.backup")
        assert list(remote.list_stores()) == ["plain"]

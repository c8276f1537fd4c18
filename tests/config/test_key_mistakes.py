"""Keys that are configured with a typing error: no store is created without encryption by it."""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.config.keys import KeySource
from pyesdb.engine.sqlite import cipher
from pyesdb.model.keys import Key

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


@pytest.mark.parametrize("table", [{"key_file": "keys/{store}.key"}, {"key_env": "K_{STORE}"}])
def test_a_missing_key_is_a_warning(table: dict[str, Any]) -> None:
    with pytest.warns(UserWarning, match=r"'x' has no key .* encryption\.required = true"):
        assert KeySource.from_config(table).for_new("x") is None
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert KeySource.from_config({**table, "required": False}).for_new("x") is None
        assert KeySource.from_config({"key": lambda _: None}).for_new("x") is None

"""Where keys come from: files, variables, functions; and what is not a key."""

import base64
import pickle
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import encryption
from pyesdb.config.keys import KeySource
from pyesdb.engine.sqlite import cipher
from pyesdb.model.keys import Key, parse_key

RAW = bytes(range(32))
FORMS = [RAW, RAW.hex(), RAW.hex().upper(), base64.b64encode(RAW), base64.urlsafe_b64encode(RAW)]
FORMS += [f" {RAW.hex()}\n", base64.b64encode(RAW).decode().rstrip("="), bytearray(RAW)]


@pytest.mark.parametrize("form", FORMS)
def test_a_key_is_32_bytes_or_their_text_form(form: Any) -> None:
    assert KeySource.from_config({"key": lambda _: form}).keys("x") == (Key(RAW),)


BAD: list[Any] = [b"", "", "password", b"\xff" * 31, b"\xff" * 33, "g" * 64, "a" * 43 + "!", 5]
BAD += [[b"short"], ["a1" * 32, None], "a1" * 31, " "]


@pytest.mark.parametrize("value", BAD)
def test_any_other_key_is_refused_and_not_shown(value: Any) -> None:
    with pytest.raises(pyesdb.InvalidConfig, match="a key is 32 bytes") as caught:
        KeySource.from_config({"key": lambda _: value}).keys("x")
    assert "password" not in str(caught.value)
    assert "short" not in str(caught.value)


def test_keys_come_from_a_file_per_store_with_several_keys_each(tmp_path: Path) -> None:
    source = KeySource.from_config({"key_file": tmp_path / "{store}.key"})
    assert source.keys("x") == ()
    (tmp_path / "x.key").write_bytes(RAW)
    assert source.keys("x") == (Key(RAW),)
    (tmp_path / "x.key").write_text("b2" * 32 + "\n" + RAW.hex() + "\n")
    assert source.keys("x") == (Key(b"\xb2" * 32), Key(RAW))
    (tmp_path / "x.key").write_text("")
    with pytest.raises(pyesdb.InvalidConfig, match="is not a key"):
        source.keys("x")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_a_file_may_have_a_byte_order_mark(tmp_path: Path, encoding: str) -> None:
    source = KeySource.from_config({"key_file": tmp_path / "x.key"})
    (tmp_path / "x.key").write_bytes(f"\ufeff{'b2' * 32}\r\n{RAW.hex()}\r\n".encode(encoding))
    assert source.keys("x") == (Key(b"\xb2" * 32), Key(RAW))
    raw = "\ufeff".encode(encoding).ljust(32, b"\xb2")  # a raw key that only seems to have one
    for content in (raw, raw + b"\r\n"):
        (tmp_path / "x.key").write_bytes(content)
        assert source.keys("x") == (Key(raw),)


def test_an_unreadable_key_file_is_an_error_and_not_a_missing_key(tmp_path: Path) -> None:
    (tmp_path / "x.key").mkdir()
    source = KeySource.from_config({"key_file": str(tmp_path / "{store}.key")})
    with pytest.raises(pyesdb.AccessDenied, match="could not be read"):
        source.keys("x")


def test_keys_come_from_a_variable_per_store(monkeypatch: pytest.MonkeyPatch) -> None:
    source = KeySource.from_config({"key_env": "KEY_{STORE}"})
    assert source.keys("tenant-a") == ()
    monkeypatch.setenv("KEY_TENANT_A", RAW.hex())
    monkeypatch.setenv("KEY__SYSTEM", "b2" * 32)
    assert source.keys("tenant-a") == (Key(RAW),)
    assert source.keys("$system") == (Key(b"\xb2" * 32),)
    monkeypatch.setenv("KEY_TENANT_A", "")
    with pytest.raises(pyesdb.InvalidConfig, match="is not a key"):
        source.keys("tenant-a")


def test_the_error_names_a_failing_key_function() -> None:
    def ask(_: str) -> bytes:
        raise TimeoutError

    with pytest.raises(pyesdb.AccessDenied, match="TimeoutError"):
        KeySource.from_config({"key": ask}).keys("x")


def test_a_required_key_that_is_missing_is_refused() -> None:
    source = KeySource.from_config({"key": {"x": RAW}.get, "required": True})
    assert source.for_new("x") == Key(RAW)
    assert source.for_new("$system") is None
    with pytest.raises(pyesdb.AccessDenied, match="encryption is required"):
        source.for_new("y")


TABLES: list[tuple[dict[str, Any], str]] = [
    ({}, "exactly one of key_file, key_env and key, not none"),
    ({"key_file": "a", "key_env": "b"}, "not key_file and key_env"),
    ({"keyfile": "a"}, "did you mean 'key_file'"),
    ({"key": "ab" * 32}, "must be a function"),
    ({"key_file": b""}, "must be a path"),
    ({"key_file": ""}, "must be a path"),
    ({"key_env": 5}, "must be a name"),
    ({"key": print, "required": 1}, "required must be true or false"),
]


@pytest.mark.parametrize(("table", "match"), TABLES)
def test_an_invalid_encryption_table_is_refused_without_showing_keys(
    table: dict[str, Any], match: str
) -> None:
    with pytest.raises(pyesdb.InvalidConfig, match=match) as caught:
        KeySource.from_config(table)
    assert "abab" not in str(caught.value)


def test_a_key_is_never_printed() -> None:
    key = parse_key(RAW, "here")
    source = KeySource.from_config({"key": lambda _: RAW})
    assert (repr(key), str(key), f"{key}") == ("<Key ***>",) * 3
    assert RAW.hex() not in repr(source) + repr(source.keys("x"))
    with pytest.raises(TypeError):
        pickle.dumps(key)


def test_key_sources_are_released_with_their_handles(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cipher, "require", lambda: None)
    asked: list[str] = []

    def key(store_id: str) -> None:
        asked.append(store_id)

    def opened(**table: Any) -> pyesdb.Database:
        return pyesdb.open(data_dir, durability="os", config={"encryption": table})

    with pyesdb.open(data_dir, durability="os") as db:
        ring = db._backend.node.keys
        tables: list[dict[str, Any]] = [
            {"key": key},
            {"key_file": data_dir.parent / "{store}.key"},
            {"key_file": data_dir.parent / "{store}.other"},
            {"key_env": "NONE_{STORE}"},
            {"key_env": "NONE_{STORE}", "required": False},
            {"key": {}.get},
        ]
        several = [opened(**table) for table in tables * 3]
        asked.clear()
        assert ring.find_keys("x") == ()
        assert asked == ["x"]
        for handle in several[:-1]:
            handle.close()
            handle.close()
        assert ring.find_keys("x") == ()
        assert asked == ["x"]
        assert len(ring._sources) == 1
        several[-1].close()
        assert ring._sources == ()


def test_new_keys_are_different_and_valid() -> None:
    made = {encryption.new_key() for _ in range(100)}
    assert len(made) == 100
    assert all(len(parse_key(text, "here").material) == 32 for text in made)


def test_without_ciphers_a_database_with_keys_is_refused_with_the_remedy(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cipher, "available", lambda: False)
    with pytest.raises(pyesdb.AccessDenied, match="--force-reinstall --no-deps apsw-sqlite3mc"):
        pyesdb.open(data_dir, config={"encryption": {"key": {"x": RAW}.get}})
    pyesdb.open(data_dir, durability="os").close()  # and nothing is left of it


def test_an_encrypted_store_is_recognized_without_ciphers(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its check says that it is encrypted; whether this process could read it comes second."""
    monkeypatch.setattr(cipher, "available", lambda: False)
    with pyesdb.open(data_dir, durability="os") as db:
        db.create_store("x")
        path = db._backend.node.layout.file("x")
        cipher.write_key_check(path, cipher.new_key_check(Key(RAW)))
        with pytest.raises(pyesdb.AccessDenied, match="apsw-sqlite3mc"):
            db.store("x").read("s", missing_ok=True)
        assert "apsw-sqlite3mc" in db.list_stores()["x"].reason
        cipher.key_check_path(path).write_text("{}")
        with pytest.raises(pyesdb.Corrupt, match=r"key\.json is damaged"):
            db.store("x").read("s", missing_ok=True)
        cipher.key_check_path(path).write_text(
            '{"format": 2, "cipher": "chacha30", "salt": "", "check": ""}'
        )
        with pytest.raises(pyesdb.NewerFormat, match="chacha30"):
            db.store("x").read("s", missing_ok=True)

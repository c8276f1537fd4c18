"""A mistyped address never becomes a directory, and its errors never show the token."""

import traceback
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import pyesdb
from pyesdb import operations, transfer
from pyesdb.cli.app import main
from pyesdb.client.address import parse
from tests.support.server.tools import serving

SECRET = "Sx7-_" * 8 + "abc"
TOKEN = f"pyesdb_{SECRET}"
ADDRESS = f"pyesdb://{TOKEN}@127.0.0.1:2115"


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (folder := tmp_path / "here").mkdir()
    monkeypatch.chdir(folder)
    return folder


def refusal(target: Any) -> str:
    """The message of the error. Checks that neither it nor its traceback has the token."""
    with pytest.raises(pyesdb.InvalidTarget) as caught:
        pyesdb.open(target)
    assert SECRET not in "".join(traceback.format_exception(caught.value)) + repr(caught.value)
    assert list(Path().iterdir()) == []
    return str(caught.value)


@pytest.mark.parametrize(
    ("target", "advice"),
    [
        (f'"{ADDRESS}"', "quotes"),
        (f"'{ADDRESS}'", "quotes"),
        (f"\u201c{ADDRESS}\u201d", "quotes"),
        (f"\t {ADDRESS}", "spaces"),
        (f"\ufeff{ADDRESS}", "other characters"),
        (f"PYESDB_URL={ADDRESS}", "other characters"),
        (Path(ADDRESS), "pathlib"),
        (Path("data", "pyesdb://host"), "pathlib"),
        (Path(f"postgres://user:{SECRET}@host/db"), "postgres:// is not supported"),
        (f'"https://{SECRET}:x@host"', "https:// is not supported"),
        (f"{TOKEN}@host", "Write it as"),
        (f"{SECRET}@host:443", "Write it as"),
        ("ab" * 32 + "@a,b,c", "Write it as"),
        (TOKEN, "Write it as"),
        ("pyesdb:host", "Write it as"),
        ("pyesdb//localhost:7000", "Write it as"),
        ("127.0.0.1:7000/shop", "Write it as"),
        ("[::1]:7000", "Write it as"),
        ("events.example.com:443", "Write it as"),
        ("db:2115", "Write it as"),
        ("db?tls=off", "Write it as"),
        (ADDRESS.encode(), "A target is a directory"),
    ],
)
def test_a_mistyped_address_is_not_taken_for_a_directory(target: Any, advice: str) -> None:
    assert advice in refusal(target)


@pytest.mark.parametrize("value", ["localhost", "10.0.0.1", "db:7000", "x@db", "db.example.com"])
def test_a_host_in_the_address_variable_is_not_taken_for_a_directory(
    value: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYESDB_URL", value)
    assert "pyesdb://[TOKEN@]HOST" in refusal(None)


@pytest.mark.parametrize(
    "name",
    [
        "pyesdb",
        "pyesdb_data",
        "pyesdb/shop.db",
        "ann@example.com",
        "example.com",
        "shop:2024",
        "2024-01-31T12:00:00",
        "copies/shop@2024-01-31T12:30",
        " my 'data'",
        "./localhost:2115",
    ],
)
def test_unusual_names_are_still_directories(name: str) -> None:
    pyesdb.open(name).close()
    assert Path(name, "pyesdb.json").exists()


def test_directories_that_exist_stay_readable(here: Path) -> None:
    pyesdb.open("./db:2115").close()
    pyesdb.open("db:2115", create=False).close()
    Path(ADDRESS).parent.mkdir()
    Path("db:2115").rename(Path(ADDRESS))  # what the mistake used to create
    with pytest.raises(pyesdb.InvalidTarget, match="events that the server lacks"):
        pyesdb.open(Path(ADDRESS))
    pyesdb.open(here / ADDRESS, create=False).close()


@pytest.mark.parametrize(
    "rest",
    [
        TOKEN[:-3] + ":2115",
        f"host:{TOKEN}",
        f"host,{TOKEN}",
        f"host/{TOKEN}",
        f"host?{TOKEN}",
        f"host?tls={TOKEN}",
        SECRET * 2,
    ],
)
def test_a_token_in_the_wrong_part_of_an_address_is_not_shown(rest: str) -> None:
    with pytest.raises(pyesdb.InvalidTarget, match="TOKEN@HOST") as caught:
        parse(f"pyesdb://{rest}")
    assert SECRET[:30] not in str(caught.value)


@pytest.mark.parametrize(
    "words",
    [
        ("append", "s", "E", "--data", f'"{ADDRESS}"'),
        ("append", "s", "E", "--url", f'"{ADDRESS}"'),
        ("append", "s", "E", "--data", f"{TOKEN}@host", "--json"),
        ("demo", "--data", f"{TOKEN}@host"),
        ("cluster", "dev", "--data", ADDRESS),
        ("--data", ADDRESS, "cluster", "dev"),
        ("doctor", ADDRESS),
        ("streams", ADDRESS, "and", "more", ADDRESS),
        ("config", "show", "--config", ADDRESS, "--json"),
        (ADDRESS,),
    ],
)
def test_the_command_line_creates_nothing_and_shows_no_token(words: tuple[str, ...]) -> None:
    result = CliRunner().invoke(main, words)
    assert result.exit_code == 2, result.output
    assert SECRET not in result.output
    assert list(Path().iterdir()) == []


def test_the_doctor_knows_the_variables_of_tokens_and_shows_none(database: Any) -> None:
    token = operations.add_token(database, "root", stores=["*"], may=["admin"])
    with serving(database) as server:
        environ = {"PYESDB_URL": server.url(token), "PYESDB_TOKEN": token, "PYESDB_TOKEN_FILE": "x"}
        found = repr(operations.doctor(environ=environ))
    assert token not in found
    assert "is not a setting" not in found


def test_backups_do_not_go_to_a_directory_named_like_an_address() -> None:
    with pytest.raises(pyesdb.InvalidConfig, match="not an address"):
        pyesdb.open("data", config={"backup_to": "sftp://localhost/events"})
    assert list(Path().iterdir()) == []


@pytest.mark.parametrize("path", [ADDRESS, Path(ADDRESS), f"s3://key:{SECRET}@bucket/events"])
def test_an_address_in_place_of_a_file_is_not_shown(path: Any, database: Any) -> None:
    store = database.store()
    for call in (
        lambda: database.backup_store("default", path),
        lambda: database.restore_backup(path),
        lambda: transfer.export_events(store, path),
        lambda: transfer.import_events(store, path),
    ):
        with pytest.raises(pyesdb.RequestError, match="is an address") as caught:
            call()
        assert SECRET not in str(caught.value)
    assert list(Path().iterdir()) == []


def test_a_file_may_have_a_name_like_a_host(database: Any) -> None:
    database.store()
    database.backup_store("default", "shop.backup:2024")
    assert Path("shop.backup:2024").is_file()


def test_an_address_in_place_of_the_settings_is_not_shown() -> None:
    with pytest.raises(pyesdb.InvalidConfig, match="not an address"):
        pyesdb.open("data", config=ADDRESS)


@pytest.mark.parametrize("hosts", ["db:0", "db:00", "[::1]:0", "a:1,b:0", "db:65536", "db:x"])
def test_an_invalid_port_is_refused(hosts: str) -> None:
    with pytest.raises(pyesdb.InvalidTarget, match="Invalid port"):
        parse(f"pyesdb://{hosts}")

"""Beyond loopback, only `--open` lets a server without tokens start. No test opens a port."""

from pathlib import Path
from typing import NoReturn

import click
import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.cli.commands import serve
from tests.support.cli.fixtures import run_here

STARTS = "The server would listen."
PUBLIC = "--host", "0.0.0.0", "--insecure"

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def stop_before_listening(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def listen(*_: object) -> NoReturn:
        raise click.UsageError(STARTS)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(serve, "listen", listen)
    monkeypatch.setattr(serve, "raise_file_limit", lambda: 100)
    monkeypatch.setattr(serve, "use_one_malloc_arena", lambda: None)


def start(*options: str) -> str:
    answer = run_here("serve", "--data", "data", "--processes", "1", *options)
    return " ".join(answer.err.split())


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "192.0.2.1"])
def test_a_new_database_needs_the_option(host: str) -> None:
    for _ in range(2):
        assert "--open to admit everybody" in start("--host", host, "--insecure")
    assert STARTS in start("--host", host, "--insecure", "--open")


def test_the_settings_file_may_have_the_option() -> None:
    Path("pyesdb.toml").write_text("[serve]\nopen = true\n", "utf-8")
    assert STARTS in start(*PUBLIC, "--config", "pyesdb.toml")


def test_the_option_needs_insecure() -> None:
    assert "--open needs --insecure" in start("--open")


def test_loopback_needs_no_option() -> None:
    assert STARTS in start("--insecure")


def test_a_token_file_needs_no_option() -> None:
    assert STARTS in start(*PUBLIC, "--admin-token-file", "admin.token")


def test_a_database_whose_last_token_was_removed_needs_no_option() -> None:
    with pyesdb.open("data") as db:
        operations.add_token(db, "app", stores=["*"], may=["read"])
        operations.remove_token(db, "app")
    assert STARTS in start(*PUBLIC)


@pytest.mark.parametrize("has_token", [False, True])
def test_the_tokens_of_a_restored_database_count(tmp_path: Path, *, has_token: bool) -> None:
    url = (tmp_path / "bucket").as_uri()
    with pyesdb.open("lost") as db:
        db.store().append("s", NewEvent("E"))
        if has_token:
            operations.add_token(db, "app", stores=["*"], may=["read"])
        operations.ship(db, url)
    assert (STARTS if has_token else "--open") in start(*PUBLIC, "--backup-to", url)

"""`pyesdb serve --admin-token-file` on a directory without a token."""

import logging
from pathlib import Path

import click
import pytest

import pyesdb
from pyesdb import operations
from pyesdb.cli.options.first_start import FirstStart
from pyesdb.platform.files import is_open_to_others


def start(data: Path, file: Path) -> str:
    """Prepare a directory as a server does, and return the token in the file."""
    with pyesdb.open(data, durability="os") as db:
        FirstStart(False, "", None, str(file)).prepare(db)
        assert [token.name for token in operations.tokens(db)] == ["admin"]
    return file.read_text()


def copies(file: Path) -> list[Path]:
    return sorted(file.parent.glob(f"{file.name}.*"))


def test_each_earlier_token_is_kept(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    file = tmp_path / "admin.token"
    tokens = [start(tmp_path / name, file) for name in ("shop", "typo", "unmounted")]
    assert [path.read_text() for path in (*copies(file), file)] == tokens
    assert len(set(tokens)) == 3
    assert not any(is_open_to_others(path.stat()) for path in copies(file))
    assert [f"{file}.old-{n}" in text for n, text in enumerate(caplog.messages, 1)] == [True] * 2

    copies(file)[0].replace(file)
    assert start(tmp_path / "shop", file) == tokens[0]
    assert len(copies(file)) == 1


@pytest.mark.parametrize("content", [None, "", "\n"])
def test_the_log_names_a_new_token_but_not_its_secret(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, content: str | None
) -> None:
    file = tmp_path / "admin.token"
    if content is not None:
        file.write_text(content)
    with caplog.at_level(logging.INFO, "pyesdb.server"):
        token = start(tmp_path / "shop", file)
    assert caplog.messages == [f"Created the access token 'admin', and wrote it to {file}."]
    assert (token.strip() in caplog.text, copies(file)) == (False, [])


def test_a_directory_is_refused_before_a_token_is_added(tmp_path: Path) -> None:
    (folder := tmp_path / "folder").mkdir()
    with pytest.raises(click.UsageError, match="is not a file"):
        start(tmp_path / "shop", folder)
    assert not copies(folder)
    assert start(tmp_path / "shop", tmp_path / "admin.token")


def test_the_target_of_a_link_gets_the_token(tmp_path: Path) -> None:
    (link := tmp_path / "link").symlink_to("target")
    assert start(tmp_path / "shop", link) == (tmp_path / "target").read_text()
    assert link.is_symlink()


def test_a_start_after_a_crash_keeps_the_earlier_token_once(tmp_path: Path) -> None:
    file = tmp_path / "admin.token"
    start(tmp_path / "shop", file)
    for suffix, text in (("", "earlier"), (".old-1", "earlier"), (".new", "")):
        Path(f"{file}{suffix}").write_text(text)
    assert start(tmp_path / "shop", file) != "earlier"
    assert [path.read_text() for path in copies(file)] == ["earlier"]

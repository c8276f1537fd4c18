"""A database that has had an access token never lets clients in without one again."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import operations
from tests.support.cli.fixtures import run_here
from tests.support.server.guarded import is_open
from tests.support.server.tools import serving


def test_an_open_server_warns_at_each_start(
    database: Any, caplog: pytest.LogCaptureFixture
) -> None:
    assert is_open(database)
    assert is_open(database)
    assert caplog.text.count("lets everybody in") == 2


def test_a_server_still_requires_a_token_after_its_last_token_was_removed(
    database: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    operations.add_token(database, "leaked", stores=["*"], may=["read"])
    operations.remove_token(database, "leaked")
    assert not is_open(database)
    assert "lets everybody in" not in caplog.text

    advice = caplog.text.partition("on this machine: pyesdb ")[2].splitlines()[0]
    words = advice.replace("NAME", "ops").replace("DIRECTORY", str(tmp_path / "data")).split()
    with serving(database, open_to_all=True) as server:
        (token,) = run_here(*words).lines
        with pyesdb.open(server.url(token)) as db:
            assert [found.name for found in operations.tokens(db)] == ["ops"]


def test_a_running_server_requires_tokens_once_any_token_has_been_added(database: Any) -> None:
    with serving(database, open_to_all=True) as server:
        operations.add_token(database, "brief", stores=["*"], may=["read"])
        operations.remove_token(database, "brief")
        with pytest.raises(pyesdb.Unauthenticated):
            pyesdb.open(server.url())


@pytest.mark.parametrize("had_token", [True, False])
def test_a_server_still_requires_tokens_after_its_catalog_is_rebuilt(
    tmp_path: Path, had_token: bool
) -> None:
    """The catalog is an older copy, which lacks a store. The second rebuild reads the first one."""
    data, catalog = tmp_path / "data", tmp_path / "data" / "stores" / "$system"
    with pyesdb.open(data, durability="os") as db:
        if had_token:
            operations.add_token(db, "shop", stores=["*"], may=["read"])
    for store_id in "first", "second":
        older = shutil.copytree(catalog, tmp_path / store_id)
        with pyesdb.open(data, durability="os") as db:
            db.create_store(store_id)
        shutil.rmtree(catalog)
        shutil.copytree(older, catalog)
        assert operations.rebuild_catalog(data).guarded is had_token
    with pyesdb.open(data) as db:
        assert operations.tokens(db) == []
        assert is_open(db) is not had_token

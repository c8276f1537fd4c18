"""A database that has had an access token never lets clients in without one again."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.api.sync.database import backend_of
from pyesdb.engine.node import directory
from pyesdb.model.calls.administration import RestoreCatalog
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


def add_and_remove_token(db: pyesdb.Database) -> None:
    operations.add_token(db, "shop", stores=["*"], may=["read"])
    operations.remove_token(db, "shop")


def restore_guard(db: pyesdb.Database) -> None:
    backend_of(db).administer(RestoreCatalog(guarded=True))


@pytest.mark.parametrize("guard", [add_and_remove_token, restore_guard, None])
@pytest.mark.parametrize("lost", ["stores/$system", "stores"])
def test_a_database_stays_guarded_if_its_whole_catalog_is_lost(
    tmp_path: Path, guard: Callable[[pyesdb.Database], None] | None, lost: str
) -> None:
    with pyesdb.open(data := tmp_path / "data", durability="os") as db:
        if guard:
            guard(db)
    shutil.rmtree(data / lost)
    if lost != "stores":  # without stores, an open begins a new catalog
        assert operations.rebuild_catalog(data).guarded is bool(guard)
    with pyesdb.open(data) as db:
        assert is_open(db) is not bool(guard)


def test_an_open_records_the_guard_of_an_earlier_release(tmp_path: Path) -> None:
    with pyesdb.open(data := tmp_path / "data", durability="os") as db:
        unguarded = json.loads((data / "pyesdb.json").read_text())
        add_and_remove_token(db)
    (data / "pyesdb.json").write_text(json.dumps(unguarded | {"format": 6}))
    pyesdb.open(data).close()
    shutil.rmtree(data / "stores" / "$system")
    assert operations.rebuild_catalog(data).guarded


def test_a_node_keeps_the_guard_of_the_directory_that_it_took_over(tmp_path: Path) -> None:
    with pyesdb.open(data := tmp_path / "data", durability="os") as db:
        add_and_remove_token(db)
        database = backend_of(db).identity
    directory.set_format(data, database, directory.CLUSTERED)
    directory.create_for_node(data, database)
    directory.set_format(data, database)  # the take-over is undone
    assert directory.is_marked_guarded(data)

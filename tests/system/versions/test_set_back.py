"""Programs, servers and nodes of release 0.5.0 work beside a store that is set back."""

from __future__ import annotations

from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from tests.support.crash.set_back import Appends
from tests.support.server.tools import serving
from tests.support.versions.fixtures import LATEST, Raised, Sources, Start
from tests.system.versions.test_client_and_server import Server
from tests.system.versions.test_cluster_directories import Mixed, program

__all__ = ["program"]
pytestmark = pytest.mark.slow

TYPES = "[event.type for event in db.store('shop').read_all()]"


def begin(db: pyesdb.Database, backup: Path) -> None:
    db.create_store("shop").append("s", NewEvent("Kept", -1))
    db.backup_store("shop", backup)
    db.store("shop").append("s", NewEvent("Undone", -2))


@pytest.mark.parametrize("place", ["directory", "server"])
def test_a_released_program_follows_a_replacement(
    start: Start, data_dir: Path, tmp_path: Path, place: str
) -> None:
    released, backup = start(LATEST), tmp_path / "backup"
    with pyesdb.open(data_dir) as db, serving(db) as server:
        begin(db, backup)
        token = operations.add_token(db, "released", stores=["*"], may=["write", "read"])
        released(f"db = open({str(data_dir) if place == 'directory' else server.url(token)!r})")
        released("old = db.store('shop'); old.append('s', NewEvent('Undone'))")
        db.restore_backup(backup, replace=True)
        with pytest.raises(Raised, match="StoreRemoved"):
            released("old.append('s', NewEvent('Late'))")
        released("db.store('shop').append('s', NewEvent('New'))")
        released("db.close()")
    released(f"db = open({str(data_dir)!r})")
    assert released(TYPES) == ["Kept", "New"]
    assert released("db.store('shop').verify().ok")
    assert released("db.recover_store('shop', as_='undone').stats().events") == 3
    released("db.close()")


def test_a_released_server_refuses_to_replace(
    start: Start, sources: Sources, data_dir: Path, tmp_path: Path
) -> None:
    server, backup = Server(data_dir, sources, start(LATEST)), tmp_path / "backup"
    with pyesdb.open(data_dir) as db:
        begin(db, backup)
        operations.ship(db, (tmp_path / "bucket").as_uri())
    try:
        server.start(LATEST)
        with pyesdb.open(server.url(), timeout=60) as db:
            with pytest.raises(pyesdb.StoreAlreadyExists):
                db.restore_backup(backup, replace=True)
            with pytest.raises(pyesdb.StoreAlreadyExists):
                operations.restore_store(db, "shop", replace=True)
            assert (db.store("shop").stats().events, db.trash()) == (2, [])
            db.restore_backup(backup, as_="copy").scavenge()
            db.remove_store("copy", purge=True)
    finally:
        server.kill()


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("program")
def test_a_store_is_set_back_beside_released_nodes(sources: Sources, tmp_path: Path) -> None:
    cluster, appends, backup = Mixed(tmp_path, sources, ()), Appends(), tmp_path / "backup"
    try:
        cluster.run(LATEST, "abc")
        cluster.run("today", "a")
        with (
            pyesdb.open(cluster.url("a"), timeout=60) as new,
            pyesdb.open(cluster.url("b"), timeout=60) as released,
        ):
            begin(new, backup)
            with appends.running(released):
                new.restore_backup(backup, replace=True)
            assert appends.try_one(released.store("shop"))
            assert "Undone" not in {event.type for event in released.store("shop").read_all()}
            assert appends.check(released) == 1
        cluster.wait_for("verify")
    finally:
        cluster.stop()

"""A backup is current, or it is reported as stale and displaces no better backup."""

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from pyesdb.engine.sqlite.backup_format import read_manifest
from pyesdb.operations import BackedUp, add_token, back_up, backups_in
from pyesdb.operations.backup_schedule import BackupSchedule
from pyesdb.operations.backups import back_up_one
from pyesdb.operations.cluster import open_stopped_node
from tests.support.cli.fixtures import run_here
from tests.support.replicated.nodes import replicate
from tests.support.server.http import http_client
from tests.support.server.tools import serving


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[pyesdb.Database]:
    replicate(monkeypatch)
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        db.create_store("shop").append("s", NewEvent("E"))
        yield db


@contextmanager
def cut_off(db: pyesdb.Database) -> Iterator[None]:
    """Let the barriers of the store and of the catalog fail."""
    node, fail = node_of(db), Mock(side_effect=pyesdb.LeaderUnavailable("no majority"))
    with (
        patch.object(node.runtime("shop"), "catch_up", fail),
        patch.object(node.system, "catch_up", fail),
    ):
        yield


def back_up_shop(db: pyesdb.Database, directory: Path) -> BackedUp:
    return back_up(db, directory, keep=1, stores=["shop"])[0]


def positions(directory: Path) -> list[int]:
    return [read_manifest(path).position for path in backups_in(directory, "shop")]


def test_every_interface_reports_a_stale_backup(shop: pyesdb.Database, tmp_path: Path) -> None:
    token = add_token(shop, "admin", stores=["*"], may=["admin"])

    def reports(name: str) -> set[bool]:
        path = f"{tmp_path}/{name}"
        command = run_here("store", "backup", "shop", f"{path}-1", "--url", url, "--json")
        whole_round = run_here("store", "backup", "--all", "--dir", path, "--url", url)
        headers = client.get("/stores/shop/backup").headers
        assert Path(f"{path}-1").exists()
        return {
            command.code == 1,
            shop.backup_store("shop", f"{path}-2").stale,
            json.loads(command.out)["stale"],
            "may lack" in command.err,
            whole_round.code != 0,
            "$system" in whole_round.out,
            headers["backup-stale"] == "true",
            "shop.stale.backup" in headers["content-disposition"],
        }

    with serving(shop) as server, http_client(server.port, token) as client:
        url = server.url(token)
        assert reports("current") == {False}
        with cut_off(shop):
            assert reports("stale") == {True}


@contextmanager
def outdated(db: pyesdb.Database) -> Iterator[None]:
    """Stop the replica of the store, while its log has further entries."""
    node: Any = node_of(db)
    node.runtime("shop").queue.follower._stop(pyesdb.StoreFailed("entry 7 cannot be applied"))
    with (
        patch.object(node.replication, "last_entry", lambda _: 10**6),
        patch.object(node.replication, "fetch", Mock(side_effect=pyesdb.Unavailable("no node"))),
    ):
        yield


def test_no_interface_backs_up_a_replica_that_is_known_to_lack_events(
    shop: pyesdb.Database, tmp_path: Path
) -> None:
    token, target = add_token(shop, "admin", stores=["*"], may=["admin"]), tmp_path / "backup"
    with serving(shop) as server, http_client(server.port, token) as client, outdated(shop):
        with pytest.raises(pyesdb.Unavailable, match="outdated replica"):
            shop.backup_store("shop", target)
        with pytest.raises(pyesdb.Unavailable, match="outdated replica"):
            shop.copy_store("shop", "twin")
        command = run_here("store", "backup", "shop", str(target), "--url", server.url(token))
        assert command.code != 0
        assert "outdated replica" in command.err
        assert client.get("/stores/shop/backup").status_code == 503
        assert "outdated replica" in back_up_one(shop, tmp_path / "round", "shop", 1)[0].error
    assert [*tmp_path.glob("backup*"), *tmp_path.glob("round/shop/*")] == []


def test_without_a_majority_an_outdated_replica_is_backed_up_as_stale(
    shop: pyesdb.Database, tmp_path: Path
) -> None:
    with outdated(shop), patch.object(node_of(shop).replication, "stale_since", lambda _: 1):
        assert shop.backup_store("shop", tmp_path / "last").stale


def test_an_outdated_backup_from_another_node_is_refused(
    shop: pyesdb.Database, tmp_path: Path
) -> None:
    old, node = shop.backup_store("shop", tmp_path / "old"), node_of(shop)

    def fetch(_id: str, _incarnation: int, path: Path) -> None:
        shutil.copy(old.path, path)

    with (
        outdated(shop),
        patch.object(node.replication, "fetch", fetch),
        patch.object(node, "confirm_elsewhere", lambda *_: None),
        pytest.raises(pyesdb.Unavailable, match="outdated replica"),
    ):
        shop.backup_store("shop", tmp_path / "new")


def test_a_stale_backup_displaces_no_current_one(shop: pyesdb.Database, tmp_path: Path) -> None:
    backups = tmp_path / "backups"
    assert not back_up_shop(shop, backups).error
    with cut_off(shop):
        for position in 2, 3:
            shop.store("shop").append("s", NewEvent("E"))
            assert "may lack" in back_up_shop(shop, backups).error
            assert positions(backups) == [1, position]
    assert not back_up_shop(shop, backups).error
    assert positions(backups) == [3]


def test_a_stale_backup_does_not_hide_a_better_one(shop: pyesdb.Database, tmp_path: Path) -> None:
    backups = tmp_path / "backups"
    with cut_off(shop):
        old = shop.backup_store("shop", tmp_path / "old")
    shop.store("shop").append("s", NewEvent("E"))
    back_up_shop(shop, backups)
    before = list((backups / "shop").iterdir())

    def write_old(_db: object, _id: str, path: Path, **_: object) -> pyesdb.BackupInfo:
        shutil.copy(old.path, path)
        return old

    with cut_off(shop), patch.object(pyesdb.Database, "backup_store", write_old):
        assert "none was added" in back_up_shop(shop, backups).error
    assert list((backups / "shop").iterdir()) == before


def test_a_schedule_counts_no_stale_backup(shop: pyesdb.Database, tmp_path: Path) -> None:
    def newest_after_restart() -> float:
        schedule = BackupSchedule(shop, tmp_path / "backups", every_s=3600, keep=1)
        assert "shop" in schedule.back_up_due()
        return schedule.newest["shop"]

    with cut_off(shop):
        assert newest_after_restart() == newest_after_restart() == 0
    assert newest_after_restart() > 0
    assert len(list((tmp_path / "backups" / "shop").iterdir())) == 1


def test_barriers_do_not_cause_a_new_backup_of_an_idle_store(
    shop: pyesdb.Database, tmp_path: Path
) -> None:
    store, backups = shop.store("shop"), tmp_path / "backups"
    # The simulated log repeats entries at random, and a repeated append counts as a change.
    assert any(back_up_shop(shop, backups).unchanged for _ in range(50))
    store.record_snapshot("totals", "s", 0, {})
    assert not back_up_shop(shop, backups).unchanged


def test_a_backup_without_a_majority_does_not_overwrite_the_catalog_record(
    shop: pyesdb.Database, tmp_path: Path
) -> None:
    backups = tmp_path / "backups"
    with cut_off(shop):
        back_up(shop, backups)
        (record,) = backups.glob("catalog.*.json")
        before = record.read_bytes()
        assert back_up(shop, backups)[-1].store_id == "$system"
    assert record.read_bytes() == before


@pytest.mark.parametrize(("confirmed", "is_stale"), [(1, False), (10**6, True), (None, True)])
def test_a_backup_fetched_from_another_node_is_stale_unless_it_has_the_confirmed_entry(
    shop: pyesdb.Database, tmp_path: Path, confirmed: int | None, *, is_stale: bool
) -> None:
    node: Any = node_of(shop)
    replica = node.runtime("shop")
    replica.queue.follower._stop(pyesdb.StoreFailed("entry 7 cannot be applied"))
    own = shop.backup_store("shop", tmp_path / "own")
    assert own.stale
    node.replication.fetch = lambda _id, _incarnation, path: shutil.copy(own.path, path)
    node.confirm_elsewhere = lambda *_: confirmed
    assert shop.backup_store("shop", tmp_path / "fetched").stale == is_stale


def test_a_stopped_node_displaces_no_newer_backup(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        db.create_store("shop").append("s", NewEvent("E"))
    shutil.copytree(tmp_path / "data", tmp_path / "stopped")
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        db.store("shop").append("s", NewEvent("E"))
        back_up_shop(db, tmp_path / "backups")
    with open_stopped_node(tmp_path / "stopped") as stopped:
        assert back_up_shop(stopped, tmp_path / "backups").info is None
        row = back_up_shop(stopped, tmp_path / "rescued")
    assert (row.info and row.info.stale, row.error) == (True, "")
    assert positions(tmp_path / "backups") == [2]


def test_a_backup_of_a_stopped_lagging_node_does_not_overwrite_the_catalog_record(
    tmp_path: Path,
) -> None:
    data, backups = tmp_path / "data", tmp_path / "backups"
    with pyesdb.open(data, durability="os") as db:
        db.create_store("shop")
    shutil.copytree(data, tmp_path / "behind")
    with pyesdb.open(data, durability="os") as db:
        db.store("shop").append("s", NewEvent("E"))
        back_up(db, backups)
        add_token(db, "new-token", stores=["*"], may=["admin"])
    (record,) = backups.glob("catalog.*.json")
    for name, failed in ("data", []), ("behind", ["shop", "$system"]):
        with open_stopped_node(tmp_path / name) as stopped:
            rows = back_up(stopped, backups)
        assert b"new-token" in record.read_bytes()
        assert [row.store_id for row in rows if row.error] == failed

"""A `reset` hook lets a cache follow its events, although no rollback undoes its changes."""

import signal
import subprocess
import sys
from collections import Counter
from typing import Any

import pytest

import pyesdb
from pyesdb.projections import HandlerFailed, Projection, RebuildRefused
from pyesdb.projections.transactions.open_model import OpenModel
from tests.support.projections.kits import Kit
from tests.support.projections.old_tables import drop_columns
from tests.support.projections.owning import ORDERS, PLACE, create, declare, on, place, work

DATABASES = on("sqlite", "psycopg")
STARTS = pytest.mark.parametrize("start", ["worker", "catch_up"])
KILLED_REBUILD = """
import os, signal, sys
import pyesdb
from pyesdb.projections import Projection

cache = Projection("cache")
cache.on("Counted")(lambda *_: None)
cache.reset(lambda *_: os.kill(os.getpid(), signal.SIGKILL))
with pyesdb.open(sys.argv[1]) as db:
    cache.rebuild(db.store("s"), sys.argv[2])
"""


class Cache:
    """The last number of each stream, for each store."""

    def __init__(self, kit: Kit) -> None:
        self.kit = kit
        self.entries: dict[str, dict[str, int]] = {}
        self.resets = Counter[str]()
        self.is_down = False

    def declare(self, name: str = "cache", **options: Any) -> Projection:
        projection = Projection(name, **options)
        projection.reset(self._clear)
        projection.on("Counted")(self._put)
        return projection

    def project(self, start: str = "worker", **options: Any) -> None:
        if start == "worker":
            assert work(self.kit, self.declare(**options)) == []
        else:
            self.kit.catch_up(self.declare(**options))

    def _clear(self, _tx: Any, store_id: str) -> None:
        self.resets[store_id] += 1
        self.entries.pop(store_id, None)

    def _put(self, _tx: Any, event: pyesdb.RecordedEvent) -> None:
        if self.is_down:
            raise ConnectionError("The cache is down.")
        self.entries.setdefault(event.store, {})[event.stream] = event.json()["n"]


def fill(kit: Kit, start: str = "worker") -> Cache:
    cache = Cache(kit)
    kit.append("a", 1)
    cache.project(start)
    return cache


def assert_outdated(cache: Cache) -> None:
    kit = cache.kit
    assert kit.status(cache.declare()).loss == "outdated"
    with pytest.raises(pyesdb.DeadlineExceeded):
        cache.declare().wait_for(kit.store, kit.target, 1, timeout=0)


@DATABASES
@STARTS
def test_the_hook_runs_before_the_first_event_and_for_a_new_version(kit: Kit, start: str) -> None:
    cache = Cache(kit)
    cache.entries = {"s": {"stale": 0}, "other": {"kept": 0}}
    for number in 1, 2:
        kit.append("a", number)
        cache.project(start)
    assert (cache.entries, cache.resets) == ({"s": {"a": 2}, "other": {"kept": 0}}, {"s": 1})
    cache.entries["s"]["stale"] = 0
    cache.project(start, version=1)
    assert (cache.entries["s"], cache.resets) == ({"a": 2}, {"s": 2})


@DATABASES
def test_a_set_back_and_a_purge_reach_the_cache(kit: Kit) -> None:
    cache = fill(kit)
    kit.db.backup_store("s", kit.folder / "backup")
    kit.append("undone", 2)
    cache.project()
    kit.db.restore_backup(kit.folder / "backup", replace=True)
    cache.project()
    assert cache.entries == {"s": {"a": 1}}
    kit.db.remove_store("s", purge=True)
    cache.project()
    assert (cache.entries, cache.declare().stores(kit.target)) == ({}, [])


@STARTS
def test_a_restore_is_rebuilt_even_if_the_checkpoint_fits(lite: Kit, start: str) -> None:
    cache = fill(lite, start)
    lite.db.backup_store("s", lite.folder / "backup")
    cache.entries["s"]["of a batch that was rolled back"] = 2
    lite.db.remove_store("s")
    lite.store = lite.db.restore_backup(lite.folder / "backup")
    cache.project(start)
    assert cache.entries == {"s": {"a": 1}}


def test_a_restore_that_lacks_handled_events_keeps_the_cache(lite: Kit) -> None:
    cache = fill(lite)
    lite.db.backup_store("s", lite.folder / "backup")
    lite.append("lost", 2)
    cache.project()
    lite.db.remove_store("s")
    lite.db.restore_backup(lite.folder / "backup")
    with pytest.raises(pyesdb.HistoryChanged):
        cache.project()
    assert cache.entries == {"s": {"a": 1, "lost": 2}}


@DATABASES
def test_scavenged_events_refuse_the_rebuild_before_the_hook(kit: Kit) -> None:
    cache = fill(kit)
    kit.store.delete_stream("a")
    kit.store.scavenge()
    with pytest.raises(RebuildRefused, match="totals could fall"):
        kit.rebuild(cache.declare())
    assert (cache.entries, kit.status(cache.declare()).loss) == ({"s": {"a": 1}}, None)
    kit.rebuild(cache.declare(), accept_loss=True)
    assert cache.entries == {}


@DATABASES
@STARTS
def test_a_failed_rebuild_is_repeated(kit: Kit, start: str) -> None:
    cache = fill(kit)
    cache.is_down = True
    with pytest.raises(HandlerFailed):
        kit.rebuild(cache.declare())
    assert cache.entries == {}
    assert_outdated(cache)
    assert not cache.declare().accept_loss("s", kit.target)
    cache.is_down = False
    cache.project(start)
    assert (cache.entries, kit.status(cache.declare()).loss) == ({"s": {"a": 1}}, None)


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(signal, "SIGKILL"), reason="needs SIGKILL")
def test_a_killed_rebuild_is_repeated(lite: Kit) -> None:
    cache = fill(lite)
    command = [sys.executable, "-c", KILLED_REBUILD, lite.folder / "data", lite.target]
    assert subprocess.run(command, check=False).returncode == -signal.SIGKILL
    cache.entries.clear()
    assert_outdated(cache)
    cache.project()
    assert cache.entries == {"s": {"a": 1}}


def test_a_failed_removal_leaves_the_store_outdated(lite: Kit) -> None:
    cache = fill(lite)
    broken = cache.declare()
    broken.reset(lambda *_: (cache.entries.clear(), 1 / 0))
    with pytest.raises(ZeroDivisionError):
        broken.forget("s", lite.target)
    assert_outdated(cache)
    cache.project()
    assert cache.entries == {"s": {"a": 1}}


@DATABASES
def test_a_failed_rename_leaves_the_old_name_outdated(kit: Kit) -> None:
    cache = fill(kit)
    cache.is_down = True
    with pytest.raises(HandlerFailed):
        cache.project(name="renamed", replaces="cache")
    assert cache.entries == {}
    assert_outdated(cache)
    cache.is_down = False
    cache.project()
    assert cache.entries == {"s": {"a": 1}}


@DATABASES
def test_the_old_name_leaves_the_cache_of_a_new_store_alone(kit: Kit) -> None:
    cache = fill(kit)
    store = kit.db.create_store("s2")
    store.append("a", pyesdb.NewEvent("Counted", {"n": 2}))
    cache.declare("renamed", replaces="cache").catch_up(store, kit.target)
    with pytest.raises(pyesdb.ConflictError, match="'renamed' replaces it"):
        cache.declare().catch_up(store, kit.target)
    assert cache.resets["s2"] == 1


@pytest.mark.parametrize("has_taken_a_store", [False, True])
def test_the_old_release_repairs_a_cache_without_stopping_the_name_that_goes_back(
    lite: Kit, has_taken_a_store: bool
) -> None:
    cache = fill(lite)
    store = lite.db.create_store("s2")
    store.append("a", pyesdb.NewEvent("Counted", {"n": 2}))
    cache.project(name="renamed", replaces="cache")
    back = cache.declare(version=1, replaces="renamed")
    if has_taken_a_store:
        lite.catch_up(back)
    cache.is_down = True
    with pytest.raises(HandlerFailed):
        back.catch_up(store, lite.target)
    cache.is_down = False
    cache.declare("renamed", replaces="cache").catch_up(store, lite.target)
    assert cache.entries["s2"] == {"a": 2}
    cache.project(version=1, replaces="renamed")


@on("psycopg")
@pytest.mark.parametrize("change", ["version", "purge"])
def test_a_late_mark_does_not_undo_the_work_of_another_worker(
    kit: Kit, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    cache = fill(kit)
    transact = OpenModel.transact

    async def let_another_worker_pass(access: Any, step: Any, *args: Any) -> Any:
        if "_mark_" in repr(step):
            monkeypatch.undo()
            cache.project(version=1)
        return await transact(access, step, *args)

    if change == "purge":
        kit.db.remove_store("s", purge=True)
        kit.store = kit.db.create_store("s")
        kit.append("a", 1)
    monkeypatch.setattr(OpenModel, "transact", let_another_worker_pass)
    cache.project(version=1)
    assert OpenModel.transact is transact
    assert cache.resets["s"] == {"version": 2, "purge": 3}[change]


def test_forget_migrates_the_checkpoints_before_it_marks_one(lite: Kit) -> None:
    cache = fill(lite)
    drop_columns(lite, "built")
    assert cache.declare().forget("s", lite.target)
    assert cache.entries == {}


def test_a_projection_with_a_hook_has_no_check(lite: Kit) -> None:
    create(lite, ORDERS)
    cache = Cache(lite)
    projection = cache.declare()
    projection.owns("orders", store="shop")
    with pytest.raises(pyesdb.RequestError, match="no `reset` hook"):
        projection.check(lite.store, lite.target)
    assert not cache.resets


# -- hooks for SQL tables


def test_a_hook_without_the_stores_id_names_its_upgrade_step() -> None:
    with pytest.raises(pyesdb.RequestError, match="Add store_id"):
        Projection("p").reset(lambda _tx: None)


def declare_with_hook(kit: Kit, statement: str) -> Any:
    projection = declare(kit, PLACE)
    projection.also_writes("orders")
    projection.reset(lambda tx, shop: kit.run_sql(tx, statement.format(shop=shop)))
    return projection


@DATABASES
@STARTS
@pytest.mark.parametrize(
    "statement", ["DELETE FROM orders", "UPDATE orders SET n = 0", "TRUNCATE orders"]
)
def test_a_hook_that_ignores_its_id_is_refused_at_a_sign_up(
    kit: Kit, start: str, statement: str
) -> None:
    if statement.startswith("TRUNCATE") and not kit.schema:
        statement = "DROP TABLE orders"
    create(kit, ORDERS)
    place(kit, declare_with_hook(kit, "DELETE FROM orders WHERE shop = '{shop}'"), store_ids="s2")
    place(kit, store_ids="s")
    careless = declare_with_hook(kit, statement)
    with pytest.raises(pyesdb.RequestError, match="before the first event of store 's'"):
        work(kit, careless) if start == "worker" else kit.catch_up(careless)
    assert kit.rows("SELECT shop, n FROM orders ORDER BY n") == [("s2", 1), ("s2", 2)]


@DATABASES
def test_a_hook_that_uses_its_id_serves_sign_ups_rebuilds_and_removals(kit: Kit) -> None:
    create(kit, ORDERS)
    projection = declare_with_hook(kit, "DELETE FROM orders WHERE shop = '{shop}'")
    place(kit, projection)
    kit.rebuild(projection)
    assert projection.forget("s2", kit.target)
    assert kit.rows("SELECT shop, n FROM orders ORDER BY n") == [("s", 1), ("s", 2)]


@DATABASES
def test_a_table_that_only_the_hook_knows_cannot_be_doubled(kit: Kit) -> None:
    create(kit, ORDERS, "CREATE TABLE totals (n INTEGER)")
    forgetful = declare(kit, PLACE, "INSERT INTO totals VALUES (:n)")
    forgetful.reset(lambda tx, shop: kit.run_sql(tx, f"DELETE FROM orders WHERE shop = '{shop}'"))
    with pytest.raises(pyesdb.RequestError, match="tables orders, totals, which the projection"):
        place(kit, forgetful)
    assert kit.rows("SELECT n FROM totals") == []

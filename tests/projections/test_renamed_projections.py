"""The first build under a new name stops the old name, which would count each event again."""

from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import RebuildRefused
from pyesdb.worker import Worker
from tests.support.projections.kits import Kit
from tests.support.projections.owning import ORDERS, create, declare, on, place, work

DATABASES = on("sqlite", "psycopg")
TOTALS = "CREATE TABLE totals (shop TEXT PRIMARY KEY, n INTEGER)"
COUNT = "INSERT INTO totals VALUES (:shop, 1) ON CONFLICT (shop) DO UPDATE SET n = totals.n + 1"


def declare_totals(kit: Kit, name: str, way: str = "owns", version: int = 0) -> Any:
    projection = declare(kit, COUNT, name=name, auto_rebuild=True, version=version)
    if way == "owns":
        projection.owns("totals", store="shop")
    else:
        projection.reset(kit.hook("DELETE FROM totals WHERE shop = :store", "store"))
    return projection


def rename(kit: Kit, way: str = "owns") -> tuple[Any, Any]:
    old, new = declare_totals(kit, "old", way), declare_totals(kit, "new", way)
    create(kit, TOTALS)
    place(kit, old, store_ids="s")
    assert work(kit, new) == []
    return old, new


@DATABASES
@pytest.mark.parametrize("way", ["owns", "reset"])
def test_the_old_name_stops_with_a_loss_that_says_why(kit: Kit, way: str) -> None:
    old, new = rename(kit, way)
    place(kit, new, store_ids="s")
    with pytest.raises(pyesdb.ConflictError, match="'new' has replaced its rows in table totals"):
        work(kit, old)
    with pytest.raises(pyesdb.ConflictError, match="has stopped"):
        kit.catch_up(old)
    status = kit.status(old)
    assert (status.loss, "After a rename" in status.error) == ("table", True)
    assert kit.rows("SELECT n FROM totals") == [(4,)]


@DATABASES
def test_a_running_projector_of_the_old_name_stops(kit: Kit) -> None:
    old = declare_totals(kit, "old")
    create(kit, TOTALS)
    place(kit, store_ids="s")
    with kit.running(old.projector(kit.store, kit.target)) as future:
        old.wait_for(kit.store, kit.target, 2, timeout=60)
        assert work(kit, declare_totals(kit, "new")) == []
        place(kit, store_ids="s")
        kit.until(lambda: future.done() or kit.rows("SELECT n FROM totals") != [(2,)])
        assert kit.rows("SELECT n FROM totals") == [(2,)]
        assert "has stopped" in str(future.exception())


@pytest.mark.parametrize("remedy", ["accept_loss", "rebuild"])
def test_an_operator_can_let_the_old_name_continue(lite: Kit, remedy: str) -> None:
    old, _ = rename(lite)
    worker = Worker(lite.db, prefix="s")
    worker.projection(old, into=lite.target)
    getattr(worker, remedy)("old")
    place(lite, store_ids="s")
    assert (work(lite, old), lite.rows("SELECT n FROM totals")) == ([], [(4,)])


@pytest.mark.parametrize("way", ["owns", "reset"])
def test_forgetting_the_old_name_keeps_the_rows_of_the_new_one(lite: Kit, way: str) -> None:
    old, new = rename(lite, way)
    assert old.forget("s", lite.target)
    assert (old.stores(lite.target), lite.rows("SELECT n FROM totals")) == ([], [(2,)])
    assert lite.status(new).loss is None


def test_forgetting_the_new_name_gives_the_rows_up(lite: Kit) -> None:
    old, new = rename(lite)
    assert new.forget("s", lite.target)
    lite.change("INSERT INTO totals VALUES ('s', 1)")
    assert old.forget("s", lite.target)
    assert lite.rows("SELECT n FROM totals") == []


def test_forget_gives_another_writer_of_the_table_a_loss(lite: Kit) -> None:
    first, second = declare_totals(lite, "first"), declare_totals(lite, "second")
    create(lite, TOTALS)
    place(lite, first, second)
    assert first.forget("s", lite.target)
    losses = [second.status(lite.db.store(id_), lite.target).loss for id_ in ("s", "s2")]
    assert losses == ["table", None]


@pytest.mark.parametrize(("way", "loss"), [("owns", "table"), ("reset", None)])
def test_a_first_rebuild_by_hand_stops_the_old_name_with_owns(
    lite: Kit, way: str, loss: str
) -> None:
    create(lite, TOTALS)
    place(lite, old := declare_totals(lite, "old", way), store_ids="s")
    lite.rebuild(declare_totals(lite, "new", way))
    assert lite.status(old).loss == loss


def test_going_back_to_the_old_name_stops_the_new_one(lite: Kit) -> None:
    old, new = rename(lite)
    lite.rebuild(old)
    place(lite, old, store_ids="s")
    with pytest.raises(pyesdb.ConflictError, match="'old' has replaced its rows"):
        work(lite, new)
    assert lite.rows("SELECT n FROM totals") == [(4,)]


def test_the_old_name_does_not_take_a_new_store_from_the_new_name(lite: Kit) -> None:
    old, new = declare_totals(lite, "old"), declare_totals(lite, "new")
    create(lite, TOTALS)
    place(lite, old, store_ids="s")
    place(lite, new, store_ids="s2")
    with pytest.raises(RebuildRefused, match="newer projection 'new'"):
        work(lite, old)
    assert (work(lite, new), lite.rows("SELECT n FROM totals")) == ([], [(2,), (2,)])


def test_the_new_name_may_lack_the_events_that_the_old_name_lacked(lite: Kit) -> None:
    create(lite, TOTALS)
    lite.append("erased", 1, type="Placed")
    lite.store.delete_stream("erased")
    lite.store.scavenge()
    place(lite, declare_totals(lite, "old"), store_ids="s")
    assert work(lite, declare_totals(lite, "new")) == []


@DATABASES
@pytest.mark.parametrize("deletes", ["its own rows", "all rows"])
def test_projections_of_other_types_may_divide_a_table(kit: Kit, deletes: str) -> None:
    create(kit, ORDERS, "INSERT INTO orders VALUES ('loaded', 's', 0)")
    place(kit, old := declare(kit, "INSERT INTO orders VALUES (:id, :shop, :n)"), store_ids="s")
    kit.store.append("order", NewEvent("Paid"))
    new: Any = type(old)("payments", auto_rebuild=True)
    new.on("Paid")(kit.handler("INSERT INTO orders VALUES ('loaded', 's', 0)", lambda _: {}))
    condition = "AND n = 0" if deletes == "its own rows" else ""
    new.reset(kit.hook(f"DELETE FROM orders WHERE shop = :store {condition}", "store"))
    assert work(kit, new) == []
    assert kit.status(old).loss == (None if deletes == "its own rows" else "table")


@on("psycopg")
def test_the_old_name_cannot_commit_a_batch_during_the_first_build(kit: Kit) -> None:
    def clear(tx: Any, store_id: str) -> None:
        free.append(kit.rows("SELECT 1 FROM pyesdb_checkpoint FOR UPDATE SKIP LOCKED"))
        tx.execute("DELETE FROM totals WHERE shop = %s", [store_id])

    free: list[Any] = []
    create(kit, TOTALS)
    place(kit, declare_totals(kit, "old"), store_ids="s")
    new = declare_totals(kit, "new", "reset")
    new.reset(clear)
    assert work(kit, new) == []
    assert free[-1] == []


@pytest.mark.parametrize("way", ["owns", "reset"])
def test_a_higher_version_under_the_old_name_goes_back(lite: Kit, way: str) -> None:
    _, new = rename(lite, way)
    place(lite, new, store_ids="s s0 s2")
    assert work(lite, declare_totals(lite, "old", way, version=1)) == []
    assert lite.rows("SELECT n FROM totals ORDER BY shop") == [(4,), (2,), (2,)]
    assert lite.status(new).loss == "table"


@on("alchemy-sqlite", "django-sqlite", "django-postgres", "async-alchemy-postgres-asyncpg-session")
def test_each_library_shows_that_reset_deletes_all_rows_of_the_store(kit: Kit) -> None:
    old, _ = rename(kit, "reset")
    assert kit.status(old).loss == "table"


def declare_part(kit: Kit, name: str, part: str, condition: str) -> Any:
    count = (
        f"INSERT INTO parts VALUES (:shop, '{part}', 1) "
        "ON CONFLICT (shop, part) DO UPDATE SET n = parts.n + 1"
    )
    projection = declare(kit, count, name=name, auto_rebuild=True)

    @projection.reset
    def clear(tx: Any, store_id: str) -> None:
        shop = {"shop": store_id} if ":shop" in condition else {}
        kit.run_sql(tx, f"DELETE FROM parts WHERE {condition}", part=part, **shop)

    return projection


@DATABASES
@pytest.mark.parametrize("condition", ["shop = :shop AND part = :part", "part = :part"])
def test_projections_of_one_type_may_divide_a_table_that_has_rows(kit: Kit, condition: str) -> None:
    """The rows come from a dump without checkpoints, and each projection has its own worker."""
    create(
        kit,
        "CREATE TABLE parts (shop TEXT, part TEXT, n INTEGER, PRIMARY KEY (shop, part))",
        "INSERT INTO parts VALUES ('s', 'sales', 1), ('s', 'stock', 1)",
    )
    sales = declare_part(kit, "sales", "sales", condition)
    stock = declare_part(kit, "stock", "stock", condition)
    renamed = declare_part(kit, "revenue", "sales", condition)
    for projections in [sales, stock], [sales, stock], [renamed, stock]:
        place(kit, store_ids="s")
        assert [work(kit, projection) for projection in projections] == [[], []]
    assert kit.rows("SELECT n FROM parts") == [(6,), (6,)]


@DATABASES
def test_forgetting_the_old_name_deletes_the_rows_that_only_it_has(kit: Kit) -> None:
    old = declare(kit, COUNT, "INSERT INTO people VALUES (:shop)", name="old")

    @old.reset
    def clear(tx: Any, store_id: str) -> None:
        for table in "totals", "people":
            kit.run_sql(tx, f"DELETE FROM {table} WHERE shop = :shop", shop=store_id)

    create(kit, TOTALS, "CREATE TABLE people (shop TEXT)")
    place(kit, old, store_ids="s")
    new = declare_totals(kit, "new", "reset")
    assert work(kit, new) == []
    assert old.forget("s", kit.target)
    assert (kit.rows("SELECT * FROM people"), kit.status(new).loss) == ([], "table")

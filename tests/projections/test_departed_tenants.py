"""A purge deletes a tenant's rows, or says that it could not, also after its own row is gone."""

import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import pyesdb
from pyesdb.projections import RebuildRefused
from pyesdb.worker import Worker
from tests.support.cli.fixtures import run_here
from tests.support.projections.kits import Kit
from tests.support.projections.owning import (
    DATABASES,
    LIBRARIES,
    ORDERS,
    PLACE,
    create,
    declare,
    declare_orders,
    on,
    place,
    work,
)

Logs = pytest.LogCaptureFixture
WORKERS = on("sqlite", "psycopg", "async-psycopg-pool")
TENANTS = "CREATE TABLE tenants (id INTEGER PRIMARY KEY, slug TEXT)"
BILL = "INSERT INTO invoices SELECT id FROM tenants WHERE slug = :shop"
LINES = "CREATE TABLE lines (shop TEXT)"
ADD_LINE = "INSERT INTO lines VALUES (:shop)"


def list_invoices(kit: Kit) -> list[Any]:
    return [number for (number,) in kit.rows("SELECT DISTINCT tenant_id FROM invoices ORDER BY 1")]


def drop_records(kit: Kit) -> None:
    """As a worker of 0.6.0 may do."""
    kit.change("UPDATE pyesdb_checkpoint SET losses = NULL")


# -- value=


def start_numbered(kit: Kit, numbers: dict[str, int], statement: str = BILL) -> Any:
    create(kit, TENANTS, "CREATE TABLE invoices (tenant_id INTEGER)")
    kit.change("INSERT INTO tenants VALUES (1, 's'), (2, 's2')")
    projection = declare(kit, statement)
    projection.owns("invoices", store="tenant_id", value=numbers.__getitem__)
    place(kit, projection)
    return projection


@LIBRARIES
@pytest.mark.parametrize("writer", ["batch", "rebuild", "later batch"])
def test_forget_needs_no_lookup(kit: Kit, writer: str) -> None:
    projection = start_numbered(kit, numbers := {"s": 1, "s2": 2})
    if writer != "batch":
        drop_records(kit)
    if writer == "rebuild":
        kit.rebuild(projection)
    elif writer == "later batch":
        place(kit, projection)
    del numbers["s"]
    assert kit.call(projection.forget, "s", kit.target)
    assert list_invoices(kit) == [2]


@pytest.mark.parametrize("value", [b"\x00\xff", 7, "7", 1.5, True, "s'\"%:x"])
def test_a_recorded_value_keeps_its_type(lite: Kit, value: object) -> None:
    create(lite, "CREATE TABLE invoices (tenant_id)")
    values = {"s": value}
    projection = declare(lite)
    projection.on("Billed")(lambda tx, _: tx.execute("INSERT INTO invoices VALUES (?)", [value]))
    projection.owns("invoices", store="tenant_id", value=values.__getitem__)
    lite.store.append("s", pyesdb.NewEvent("Billed"))
    projection.catch_up(lite.store, lite.target)
    values.clear()
    assert (projection.forget("s", lite.target), list_invoices(lite)) == (True, [])


@DATABASES
def test_forget_follows_a_renumbering(kit: Kit) -> None:
    projection = start_numbered(kit, numbers := {"s": 1, "s2": 2})
    kit.change("UPDATE invoices SET tenant_id = tenant_id + 10")
    numbers.update(s=11, s2=12)
    projection.forget("s", kit.target)
    assert list_invoices(kit) == [12]


@DATABASES
def test_forget_spares_the_new_holder_of_a_number(kit: Kit) -> None:
    start_numbered(kit, {"s": 1, "s2": 2}, f"{BILL} AND slug <> 's'")
    kit.change("UPDATE tenants SET slug = 's3' WHERE id = 1")
    restarted = declare(kit, BILL)
    restarted.owns("invoices", store="tenant_id", value={"s2": 2, "s3": 1}.__getitem__)
    place(kit, restarted, store_ids="s3")
    assert restarted.forget("s", kit.target)
    assert list_invoices(kit) == [1, 2]


def test_forget_deletes_the_rows_of_the_new_holder_of_a_number(lite: Kit) -> None:
    start_numbered(lite, {"s": 1, "s2": 2}, f"{BILL} AND slug <> 's'")
    lite.change("UPDATE tenants SET slug = 's3' WHERE id = 1")
    restarted = declare(lite, BILL)
    restarted.owns("invoices", store="tenant_id", value={"s2": 2, "s3": 1}.__getitem__)
    place(lite, restarted, store_ids="s3")
    assert restarted.forget("s3", lite.target)
    assert list_invoices(lite) == [2]


# -- rows that the declaration does not find


@LIBRARIES
def test_a_batch_may_not_insert_rows_that_owns_does_not_find(kit: Kit) -> None:
    create(kit, ORDERS)
    statement = "INSERT INTO orders VALUES (:id, 'tenant-' || CAST(:shop AS TEXT), :n)"
    projection = declare(kit, statement)
    projection.owns("orders", store="shop")
    for _ in range(2):
        with pytest.raises(pyesdb.RequestError, match=r"table orders that lack the value 's'"):
            place(kit, projection)
    assert not kit.rows("SELECT * FROM orders")
    corrected = declare(kit, statement)
    corrected.owns("orders", store="shop", value="tenant-{}".format)
    place(kit, corrected)
    assert kit.rows("SELECT count(*) FROM orders") == [(8,)]


@WORKERS
def test_a_worker_checks_each_table_of_a_store_that_has_rows(kit: Kit) -> None:
    create(kit, ORDERS, LINES)
    place(kit, declare_orders(kit))
    place(kit)
    projection = declare_orders(kit, "INSERT INTO lines VALUES ('acme')")
    projection.owns("lines", store="shop")
    with pytest.raises(pyesdb.PyesdbError, match="table lines that lack the value"):
        work(kit, projection)
    assert not kit.rows("SELECT * FROM lines")


@DATABASES
@pytest.mark.parametrize(
    "statements",
    [
        (PLACE, "DELETE FROM orders WHERE shop = :shop"),
        ("INSERT INTO orders SELECT :id, 'other', 0 WHERE 1 = 0",),
        ("INSERT INTO orders VALUES ('legacy', :shop, 0) ON CONFLICT DO NOTHING",),
        ("INSERT INTO orders (id) VALUES (:id)", "UPDATE orders SET shop = :shop WHERE id = :id"),
    ],
)
def test_correct_handlers_need_not_leave_a_row(kit: Kit, statements: tuple[str, ...]) -> None:
    create(kit, ORDERS, "INSERT INTO orders VALUES ('legacy', 'other', 0)")
    projection = declare(kit, *statements)
    projection.owns("orders", store="shop")
    place(kit, projection)
    assert kit.rows("SELECT position FROM pyesdb_checkpoint") == [(2,), (2,)]


ITEMS = "CREATE TABLE items (order_id TEXT REFERENCES orders, n INTEGER)"


@DATABASES
def test_a_row_may_get_its_parent_in_a_later_batch(kit: Kit) -> None:
    create(kit, ORDERS, ITEMS)
    projection = declare(
        kit,
        "INSERT INTO items SELECT NULL, 1 WHERE :n = 1",
        "INSERT INTO orders SELECT :id, :shop, 2 WHERE :n = 2",
        "UPDATE items SET order_id = :id WHERE order_id IS NULL AND :n = 2",
        batch=1,
    )
    projection.owns("orders", store="shop")
    projection.owns("items", store="order.shop")
    place(kit, projection)
    assert kit.rows("SELECT order_id FROM items ORDER BY 1") == [("s/2",), ("s2/2",)]


@DATABASES
def test_a_batch_may_not_insert_rows_whose_parent_has_another_value(kit: Kit) -> None:
    create(kit, ORDERS, ITEMS, "INSERT INTO orders VALUES ('1', 'acme', 0)")
    projection = declare(kit, "INSERT INTO items VALUES ('1', 0)")
    projection.owns("items", store="order.shop")
    with pytest.raises(pyesdb.RequestError, match="table items that lack the value"):
        place(kit, projection)


def test_a_row_that_awaits_its_parent_blocks_no_other_purge(lite: Kit, status: Any) -> None:
    create(lite, ORDERS, ITEMS, LINES)
    projection = declare(
        lite, ADD_LINE, "INSERT INTO orders SELECT :id, :shop, 0 WHERE :shop = 's'"
    )
    projection.owns("lines", store="shop")
    projection.owns("orders", store="shop")
    projection.owns("items", store="order.shop")
    place(lite, projection)
    lite.change("INSERT INTO items VALUES ('s/3', 0)")
    lite.db.remove_store("s2", purge=True)
    assert status(projection).code == 0
    assert lite.rows("SELECT DISTINCT shop FROM lines") == [("s",)]


# -- a path whose end is gone


def start_with_path(kit: Kit, action: str = "", statement: str = BILL) -> Any:
    create(kit, TENANTS, f"CREATE TABLE invoices (tenant_id INTEGER REFERENCES tenants {action})")
    kit.change("INSERT INTO tenants VALUES (1, 's'), (2, 's2')")
    projection = declare(kit, statement)
    projection.owns("invoices", store="tenant.slug")
    place(kit, projection)
    return projection


@pytest.fixture
def status(lite: Kit, monkeypatch: pytest.MonkeyPatch) -> Any:
    def run(projection: Any) -> Any:
        worker = Worker(lite.db, prefix="s")
        worker.projection(projection, into=lite.target)
        worker.run_until_idle()
        monkeypatch.setattr(sys, "path", [*sys.path])  # the command extends it
        monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(worker=worker))
        return run_here("work", "shop:worker", "--status")

    return run


@pytest.mark.parametrize("repair", ["DELETE FROM invoices WHERE tenant_id = 2", "restore"])
def test_rows_without_a_parent_keep_the_status_red(lite: Kit, status: Any, repair: str) -> None:
    projection = start_with_path(lite)
    lite.db.remove_store("s2", purge=True)
    lite.change("DELETE FROM tenants WHERE id = 2")
    result = status(projection)
    assert result.code != 0
    assert "table invoices has rows without a parent" in result.err
    lite.change("INSERT INTO tenants VALUES (2, 's2')" if repair == "restore" else repair)
    result = status(projection)
    assert (result.code, "s2" in result.err, list_invoices(lite)) == (0, False, [1])


@pytest.mark.parametrize("reason", ["no rows", "no record"])
def test_orphans_of_others_do_not_turn_the_status_red(lite: Kit, status: Any, reason: str) -> None:
    projection = start_with_path(lite, statement=f"{BILL} AND id = 1")
    if reason == "no record":
        drop_records(lite)
    lite.change("INSERT INTO invoices VALUES (99)")
    lite.db.remove_store("s2", purge=True)
    lite.change("DELETE FROM tenants WHERE id = 2")
    result = status(projection)
    assert (result.code, "s2" in result.err) == (0, False)


@on("psycopg")
@pytest.mark.parametrize("action", ["SET NULL", "CASCADE"])
def test_a_null_key_counts_only_if_a_deletion_sets_it(kit: Kit, action: str) -> None:
    projection = start_with_path(kit, f"ON DELETE {action}")
    kit.change("DELETE FROM tenants WHERE id = 1")
    if action == "CASCADE":
        kit.change("INSERT INTO invoices VALUES (NULL)")
        assert projection.forget("s", kit.target)
    else:
        with pytest.raises(RebuildRefused, match="without a parent"):
            projection.forget("s", kit.target)


# -- rows that stay


@pytest.mark.parametrize("name", ["lines", "lin*"])
@pytest.mark.parametrize("has_hook", [False, True])
def test_a_purge_names_what_no_hook_covers(
    lite: Kit, caplog: Logs, name: str, has_hook: bool
) -> None:
    create(lite, ORDERS, LINES)
    projection = declare_orders(lite, ADD_LINE)
    projection.also_writes(name)
    if has_hook:
        projection.reset(lambda tx, shop: tx.execute("DELETE FROM lines WHERE shop = ?", [shop]))
    place(lite, projection)
    lite.db.remove_store("s2", purge=True)
    work(lite, projection)
    assert (f"has left {name} alone" in caplog.text) != has_hook


def test_an_expired_store_keeps_its_rows_until_a_purge(
    lite: Kit, status: Any, tmp_path: Path
) -> None:
    create(lite, ORDERS)
    place(lite, projection := declare_orders(lite))
    lite.db.backup_store("s2", backup := tmp_path / "s2.backup")
    lite.db.remove_store("s2")
    lite.db.erase_from_trash("s2", keep_backups=True)
    assert "(erased, with backups kept): s2" in status(projection).err
    assert lite.rows("SELECT count(*) FROM orders") == [(4,)]
    lite.db.restore_backup(backup)
    lite.db.remove_store("s2", purge=True)
    assert "s2" not in status(projection).err
    assert lite.rows("SELECT count(*) FROM orders") == [(2,)]


# -- a table that a migration has dropped and created


def declare_lines(kit: Kit, *more: str) -> Any:
    projection = declare_orders(kit, ADD_LINE, *more)
    projection.owns("lines", store="shop")
    return projection


@WORKERS
@pytest.mark.parametrize("way", ["worker", "projector"])
def test_a_recreated_table_is_rebuilt(kit: Kit, way: str) -> None:
    create(kit, ORDERS, LINES)
    place(kit, declare_lines(kit))
    for _ in range(2):
        create(kit, "DROP TABLE lines", LINES)
        if way == "worker":
            assert work(kit, declare_lines(kit)) == []
        else:
            for store_id in "s", "s2":
                store = kit.call(kit.db.store, store_id)
                kit.call(declare_lines(kit).catch_up, store, kit.target)
        assert kit.rows("SELECT count(*) FROM lines") == [(4,)]


@WORKERS
@pytest.mark.parametrize("cause", ["handlers", "forget", "copy"])
def test_other_changes_of_a_table_start_no_rebuild(kit: Kit, caplog: Logs, cause: str) -> None:
    create(kit, ORDERS, LINES)
    more = ["DELETE FROM lines WHERE shop = :shop AND :n = 3"]
    projection = declare_lines(kit, *more, "DELETE FROM lines WHERE shop = 's2' AND :shop = 's2'")
    place(kit, projection)
    if cause == "handlers":
        place(kit, projection, store_ids="s", count=1)
    elif cause == "forget":
        kit.call(projection.forget, "s", kit.target)
    else:
        create(kit, "ALTER TABLE lines RENAME TO old", LINES, "INSERT INTO lines SELECT * FROM old")
    kit.change("UPDATE orders SET n = 99")
    assert work(kit, projection) == []
    assert (kit.rows("SELECT max(n) FROM orders"), caplog.messages) == ([(99,)], [])

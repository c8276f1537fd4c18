"""A wrong `owns` gets an error that names its line, and the similar correct one works."""

import inspect
import uuid
from typing import Any

import pytest

import pyesdb
from pyesdb.projections import Projection
from pyesdb.projections.ownership import to_table_name
from tests.support.projections.kits import Kit
from tests.support.projections.owning import (
    DATABASES,
    LIBRARIES,
    ORDERS,
    PLACE,
    check,
    create,
    declare,
    declare_orders,
    dump,
    on,
    place,
    work,
)

Logs = pytest.LogCaptureFixture
LINE = r"`owns\(.*\)` in projections.test_owned_declarations\.py, line \d+"


@pytest.mark.parametrize(
    ("table", "arguments", "problem"),
    [
        (5, {"store": "shop"}, "A table is a name"),
        ("", {"store": "shop"}, "Write a name"),
        ("a.b.c", {"store": "shop"}, "Write a name"),
        ("a\nb", {"store": "shop"}, "printable"),
        ("100%", {"store": "shop"}, "no : or %"),
        ("pyesdb_checkpoint", {"store": "store"}, "PyESDB itself"),
        ("lines", {"store": "shop"}, "already declared"),
        ("orders", {"store": ""}, "store must name"),
        ("orders", {"store": "order."}, "store must name"),
        ("orders", {"store": 1}, "store must name"),
        ("orders", {"store": None, "value": str}, "needs store="),
        ("orders", {"store": "shop", "value": 7}, "must be a function"),
        ("orders", {"store": "shop", "generated": [1]}, "names of columns"),
        ("orders", {"store": "shop", "generated": None}, "names of columns"),
    ],
)
def test_a_wrong_argument_is_refused_at_once(table: Any, arguments: Any, problem: str) -> None:
    projection = Projection("orders")
    projection.owns("lines", store="shop", generated="id")
    with pytest.raises(pyesdb.RequestError, match=f"{problem}.*{LINE}"):
        projection.owns(table, **arguments)


@pytest.mark.parametrize(
    ("name", "parts"),
    [("a.b", ("a", "b")), ('"a.b"', (None, "a.b")), ('"a.b"."c""d"', ("a.b", 'c"d'))],
)
def test_a_quoted_name_is_not_split(name: str, parts: Any) -> None:
    assert to_table_name(name) == parts


@DATABASES
@pytest.mark.parametrize(
    ("table", "arguments", "problem"),
    [
        ("order", {"store": "shop"}, "has no table order"),
        ("listing", {"store": "shop"}, "has no table listing"),
        ("orders", {"store": "tenant"}, "no column tenant, only id, shop, n"),
        ("orders", {"store": "n.shop"}, "Column n of table orders has no foreign key"),
        ("orders", {"store": "shop", "generated": ["seen"]}, "no column seen"),
        ("orders", {"store": "shop", "value": int}, "gives no value.*ValueError"),
        ("orders", {"store": "shop", "value": {}.get}, "the result is None"),
    ],
)
def test_a_declaration_that_does_not_fit_stops_every_operation(
    kit: Kit, table: str, arguments: Any, problem: str
) -> None:
    create(kit, ORDERS, "CREATE VIEW listing AS SELECT * FROM orders")
    place(kit, declare_orders(kit))
    wrong = declare(kit, PLACE)
    wrong.owns(table, **arguments)
    frame: Any = inspect.currentframe()
    expected = f"{problem}.*line {frame.f_lineno - 2}"
    before = dump(kit, "orders")
    for operation in wrong.rebuild, wrong.check:
        with pytest.raises(pyesdb.RequestError, match=expected):
            operation(kit.store, kit.target)
    with pytest.raises(pyesdb.RequestError, match=expected):
        wrong.forget("s", kit.target)
    assert dump(kit, "orders") == before
    with pytest.raises(pyesdb.RequestError, match=expected):
        place(kit, wrong, store_ids="s3")
    assert dump(kit, "orders")["orders"] == before["orders"]


@LIBRARIES
def test_names_stay_names(kit: Kit) -> None:
    table = '"My ""big"" orders; --"'
    create(kit, f'CREATE TABLE {table} ("The.Shop" TEXT, "select" INTEGER, "5% :off" TEXT)')
    projection = declare(kit, f'INSERT INTO {table} ("The.Shop", "select") VALUES (:shop, :n)')
    name = f"{kit.schema or 'main'}.{table}"
    projection.owns(name, store='"The.Shop"')
    place(kit, projection)
    kit.change(f"""UPDATE {table} SET "5% :off" = 'x' WHERE "select" = 1""")
    result = check(kit, projection)
    assert (result.missing, result.extra) == (1, 1)
    kit.rebuild(projection)
    assert [check(kit, projection, store_id).ok for store_id in ("s", "s2")] == [True, False]


@on("psycopg")
def test_postgresql_explains_a_name_with_capitals(kit: Kit) -> None:
    create(kit, ORDERS)
    projection = declare(kit, PLACE)
    projection.owns("Orders", store="shop")
    with pytest.raises(pyesdb.RequestError, match="lower case"):
        place(kit, projection)


def test_sqlite_ignores_the_case_of_names(lite: Kit) -> None:
    create(lite, ORDERS)
    projection = declare(lite, PLACE)
    projection.owns("ORDERS", store="Shop")
    place(lite, projection)
    assert check(lite, projection).rows == 2
    projection.also_writes("Orders")
    with pytest.raises(pyesdb.RequestError, match="already declared"):
        check(lite, projection)


@LIBRARIES
@pytest.mark.parametrize("kind", ["INTEGER", "UUID"])
def test_a_value_selects_the_rows(kit: Kit, kind: str) -> None:
    def to_value(store_id: str) -> Any:
        return len(store_id) if kind == "INTEGER" else uuid.UUID(int=len(store_id))

    length = "length(CAST(:shop AS text))"
    text = f"'{str(uuid.UUID(int=0))[:-1]}' || {length}"
    value = {"INTEGER": length, "UUID": f"CAST({text} AS UUID)" if kit.schema else text}[kind]
    create(kit, f"CREATE TABLE orders (shop {kind})")
    projection = declare(kit, f"INSERT INTO orders VALUES ({value})")
    projection.owns("orders", store="shop", value=to_value)
    place(kit, projection)
    assert kit.call(projection.forget, "s", kit.target)
    assert [str(shop) for (shop,) in kit.rows("SELECT * FROM orders")] == [str(to_value("s2"))] * 2


@on("psycopg")
def test_an_id_that_is_no_number_asks_for_a_value(kit: Kit) -> None:
    create(kit, ORDERS)
    projection = declare(kit, PLACE)
    projection.owns("orders", store="n")
    with pytest.raises(pyesdb.RequestError, match="Pass a function"):
        place(kit, projection)


@on("psycopg")
@pytest.mark.parametrize("kind", ["varchar(1)", "char(1)", "letter"])
def test_a_long_id_is_not_cut_to_the_id_of_another_store(kit: Kit, kind: str) -> None:
    create(kit, "CREATE DOMAIN letter AS varchar(1)", f"CREATE TABLE orders (shop {kind})")
    projection = declare(kit, "INSERT INTO orders VALUES (:shop)")
    projection.owns("orders", store="shop")
    place(kit, projection, store_ids="s")
    projection.rebuild(kit.db.create_store("s2"), kit.target)
    assert kit.rows("SELECT count(*) FROM orders") == [(2,)]


@DATABASES
def test_two_stores_cannot_have_one_value(kit: Kit) -> None:
    def declare_with_initials() -> Any:
        projection = declare(kit, "INSERT INTO orders VALUES (:id, substr(:shop, 1, 1), :n)")
        projection.owns("orders", store="shop", value=lambda store_id: store_id[0])
        return projection

    create(kit, ORDERS)
    place(kit, projection := declare_with_initials(), store_ids="s t")
    other = kit.db.create_store("s2")
    for attempt in projection, declare_with_initials():
        with pytest.raises(pyesdb.RequestError, match=f"'s' and 's2' have the same value.*{LINE}"):
            attempt.rebuild(other, kit.target)
    projection.forget("s", kit.target)
    place(kit, projection, store_ids="s2")
    assert check(kit, projection, "s2").ok


@on("psycopg-connection")
def test_row_security_is_refused_only_for_the_roles_that_it_applies_to(kit: Kit) -> None:
    create(kit, ORDERS, "ALTER TABLE orders ENABLE ROW LEVEL SECURITY")
    place(kit, projection := declare_orders(kit))
    assert check(kit, projection).ok
    kit.change(f"GRANT ALL ON ALL TABLES IN SCHEMA {kit.schema} TO pg_write_all_data")
    kit.target.execute("SET ROLE pg_write_all_data")
    kit.target.commit()
    with pytest.raises(pyesdb.RequestError, match=r"Row security.*BYPASSRLS"):
        kit.rebuild(projection)


# -- a whole table


def declare_whole_table(kit: Kit, table: str = "orders", **options: Any) -> Any:
    projection = declare(kit, PLACE.replace("orders", table), **options)
    projection.owns(table, store=None)
    return projection


@DATABASES
def test_a_whole_table_needs_a_read_model_for_each_store(kit: Kit) -> None:
    create(kit, ORDERS)
    place(kit, projection := declare_whole_table(kit), store_ids="s")
    with pytest.raises(pyesdb.RequestError, match=f"has another store there.*{LINE}"):
        place(kit, projection, store_ids="s2")
    with pytest.raises(pyesdb.RequestError, match="'orders' has another store there"):
        declare_whole_table(kit, name="renamed").rebuild(kit.db.store("s2"), kit.target)
    kit.change("INSERT INTO orders VALUES ('by hand', NULL, 0)")
    assert check(kit, projection).extra == 1
    kit.rebuild(projection)
    assert kit.rows("SELECT id FROM orders ORDER BY 1") == [("s/1",), ("s/2",)]


def test_a_worker_gives_a_whole_table_to_only_one_store(lite: Kit) -> None:
    create(lite, ORDERS)
    place(lite)
    with pytest.raises(pyesdb.RequestError, match="store=None"):
        work(lite, declare_whole_table(lite))
    assert len(lite.rows("SELECT DISTINCT shop FROM orders")) <= 1


@on("psycopg")
def test_a_whole_table_must_be_in_the_schema_of_the_checkpoints(kit: Kit) -> None:
    table = f"{kit.schema}_shared.orders"
    create(kit, f"CREATE SCHEMA {kit.schema}_shared", ORDERS.replace("orders", table))
    with pytest.raises(pyesdb.RequestError, match="outside the schema"):
        place(kit, declare_whole_table(kit, table), store_ids="s")
    projection = declare(kit, PLACE.replace("orders", table))
    projection.owns(table, store="shop")
    place(kit, projection)
    assert kit.rebuild(projection).lag == 0


# -- undeclared tables


@DATABASES
def test_a_batch_that_writes_an_undeclared_table_fails(kit: Kit) -> None:
    notes = "CREATE TABLE notes (id TEXT REFERENCES orders ON DELETE CASCADE)"
    create(kit, ORDERS, notes, "CREATE TABLE audit (n INTEGER)", "CREATE TABLE totals (n INTEGER)")
    more = [f"INSERT INTO {table} VALUES (:n)" for table in ("audit", "totals")]
    projection = declare_orders(kit, *more, "DELETE FROM orders WHERE id = :id")
    projection.also_writes("audit")
    place(kit)
    for _ in range(2):
        with pytest.raises(pyesdb.RequestError, match=r"writes table totals, .*`owns\('totals'"):
            kit.catch_up(projection)
    assert kit.rows("SELECT n FROM audit UNION ALL SELECT n FROM totals") == []
    projection.also_writes("tot*")
    assert kit.catch_up(projection).lag == 0


def test_a_path_needs_the_value_of_the_table_in_which_it_ends(lite: Kit) -> None:
    create(lite, ORDERS, "CREATE TABLE lines (order_id REFERENCES orders)")
    projection = declare(lite, PLACE)
    projection.owns("orders", store="shop", value=str.upper)
    projection.owns("lines", store="order.shop")
    with pytest.raises(pyesdb.RequestError, match=r"needs the same value=.*owns\('lines'"):
        place(lite, projection)


def test_forget_warns_if_the_declaration_finds_no_row(lite: Kit, caplog: Logs) -> None:
    create(lite, ORDERS)
    projection = declare(lite, PLACE)
    projection.owns("orders", store="shop", value=str.lower)
    place(lite, projection)
    lite.change("UPDATE orders SET shop = upper(shop)")
    assert projection.forget("s", lite.target)
    assert "has found no rows" in caplog.text

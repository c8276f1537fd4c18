"""A handler must not read another projection's table, but ordinary programs are not refused."""

from typing import Any

import pytest
from sqlalchemy import ForeignKey, insert, orm

from pyesdb import RequestError
from pyesdb.projections import Projection
from pyesdb.projections.drivers.statement_tables import find_read
from pyesdb.projections.owned import lookups
from tests.projections.test_triggers import add_trigger, count
from tests.support.projections.kits import Kit
from tests.support.projections.owning import (
    DATABASES,
    LIBRARIES,
    ORDERS,
    check,
    create,
    declare,
    declare_orders,
    on,
    place,
    work,
)
from tests.support.projections.turns import Workers, workers
from tests.support.projections.turns import on as on_workers

__all__ = ["workers"]

PRODUCTS = "CREATE TABLE products (id TEXT PRIMARY KEY, shop TEXT, price INTEGER)"
LOOK_UP = "UPDATE orders SET n = (SELECT max(price) FROM products) WHERE id = :id"
REFUSAL = r"read table products, which projection 'products' owns.*Keep a look-up table"
TRACERS = on("sqlite-connection", "alchemy-sqlite", "psycopg")


def declare_products(kit: Kit, name: str = "products") -> Any:
    products = declare(kit, "INSERT INTO products VALUES (:id, :shop, 10)", name=name)
    products.owns("products", store="shop")
    return products


def start(kit: Kit, *tables: str) -> Any:
    """Project two products of the store."""
    create(kit, PRODUCTS, *(tables or [ORDERS]))
    place(kit, products := declare_products(kit), store_ids="s")
    return products


@LIBRARIES
def test_a_look_up_is_refused_until_it_is_declared(kit: Kit) -> None:
    start(kit)
    orders = declare_orders(kit, LOOK_UP)
    for run in kit.catch_up, kit.catch_up, kit.rebuild:
        with pytest.raises(RequestError, match=REFUSAL):
            run(orders)
    assert count(kit, "orders") == 0
    orders.also_reads("products")
    kit.catch_up(orders)
    assert kit.rows("SELECT n FROM orders") == [(10,), (10,)]


@TRACERS
def test_each_form_of_a_look_up_is_refused(kit: Kit) -> None:
    views = "prices AS SELECT price FROM products", "highest AS SELECT max(price) AS n FROM prices"
    start(kit, ORDERS, *(f"CREATE VIEW {view}" for view in views))
    for statement in (
        "SELECT count(*) FROM Products",
        f'SELECT p.price FROM orders o, {kit.schema or "main"}."products" p WHERE p.id = o.id',
        "UPDATE orders SET n = price FROM products WHERE products.id = orders.id",
        "WITH p AS (SELECT id FROM products) DELETE FROM orders WHERE id IN (SELECT id FROM p)",
        "SELECT n FROM highest",
        "SELECT count(*) FROM highest",
    ):
        with pytest.raises(RequestError, match=REFUSAL):
            kit.catch_up(declare_orders(kit, statement))
    orders = declare_orders(kit, "SELECT n FROM highest")
    orders.also_reads("highest")
    assert kit.catch_up(orders).lag == 0


@DATABASES
def test_a_check_finds_a_look_up_in_rows_that_exist(kit: Kit) -> None:
    start(kit)
    kit.catch_up(declare_orders(kit))
    with pytest.raises(RequestError, match=REFUSAL):
        check(kit, declare_orders(kit, LOOK_UP))


@on("sqlite", "psycopg")
def test_a_worker_refuses_a_statement_that_the_owner_runs_too(kit: Kit) -> None:
    create(kit, PRODUCTS, ORDERS)
    query = "SELECT price FROM products"
    products = declare(kit, "INSERT INTO products VALUES (:id, :shop, 10)", query, name="products")
    products.owns("products", store="shop")
    place(kit, products)
    place(kit)
    with pytest.raises(RequestError, match=REFUSAL):
        work(kit, products, declare_orders(kit, query))
    assert (count(kit, "products"), count(kit, "orders")) == (8, 0)


@on_workers("sqlite", "psycopg")
def test_a_running_worker_notices_that_a_table_has_got_an_owner(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lookups, "RECHECK_S", 0)
    kit = workers.kit
    create(kit, PRODUCTS)
    turns = workers.new(workers.calling(lambda tx, _: tx.execute("SELECT price FROM products")))
    turns.start(["a"])
    turns.finish(turns.append("a", 1))
    place(kit, declare_products(kit), store_ids="s")
    for _ in range(2):
        [result] = turns.run(turns.append("a", 1))
        assert "read table products" in str(result.error)
    assert kit.totals() == {"a": (1, 1)}


def test_also_reads_exempts_changed_handlers_from_their_check(lite: Kit) -> None:
    start(lite)
    for statement in LOOK_UP, f"{LOOK_UP} AND true":
        orders = declare_orders(lite, statement)
        orders.also_reads("products")
        assert lite.catch_up(orders).loss is None
        lite.change("UPDATE products SET price = 99")
        place(lite, store_ids="s")
    assert lite.rows("SELECT n FROM orders ORDER BY id") == [(10,), (10,), (99,), (99,)]


# -- ordinary programs


@TRACERS
def test_a_handler_may_read_other_tables_and_mention_this_one(kit: Kit) -> None:
    start(kit, ORDERS, "CREATE TABLE rates (products INTEGER)", "CREATE TABLE tags (n INTEGER)")
    tagger = declare(kit, "INSERT INTO tags VALUES (1)", name="tagger")
    tagger.also_writes("tags")
    kit.catch_up(tagger)
    orders = declare_orders(
        kit,
        "SELECT n, products FROM orders, rates ORDER BY n, products",
        "SELECT 'from products' FROM tags -- not from products",
        "SELECT 1 FROM rates WHERE 1 IS DISTINCT FROM products",
        "WITH products AS (SELECT n FROM orders) SELECT n FROM products",
        "WITH products AS (SELECT DISTINCT n FROM orders) SELECT count(*) FROM products",
    )
    kit.catch_up(orders)
    assert check(kit, orders).ok


@TRACERS
def test_foreign_keys_and_triggers_may_read_the_table(kit: Kit) -> None:
    start(
        kit,
        ORDERS.replace("PRIMARY KEY", "PRIMARY KEY REFERENCES products"),
        "CREATE TABLE reviews (id TEXT REFERENCES orders ON DELETE CASCADE, shop TEXT)",
        "CREATE TABLE claims (id TEXT REFERENCES orders, shop TEXT)",
        "CREATE VIEW prices AS SELECT price FROM products",
    )
    statements = [f"INSERT INTO {table} VALUES (NULL, :shop)" for table in ("reviews", "claims")]
    reviews = declare(kit, *statements, name="reviews")
    reviews.owns("reviews", store="shop")
    reviews.owns("claims", store="shop")
    kit.catch_up(reviews)
    prices = "(SELECT count(*) FROM products) + (SELECT max(price) FROM prices)"
    add_trigger(kit, "orders", f"UPDATE orders SET n = {prices} WHERE id = NEW.id")
    orders = declare_orders(kit, "DELETE FROM orders WHERE id = 's/2'")
    kit.catch_up(orders)
    kit.rebuild(orders)
    assert kit.rows("SELECT id, n FROM orders") == [("s/1", 12)]


@TRACERS
@pytest.mark.parametrize("source", ["products", "prices"])
def test_a_trigger_may_read_the_table_in_a_common_table_expression(kit: Kit, source: str) -> None:
    view = "CREATE VIEW prices AS WITH Listed AS (SELECT price FROM products) SELECT * FROM Listed"
    start(kit, ORDERS, view)
    price = f"(WITH Best AS (SELECT max(price) AS n FROM {source}) SELECT n FROM Best)"
    add_trigger(kit, "orders", f"UPDATE orders SET n = {price} WHERE id = NEW.id")
    with pytest.raises(RequestError, match=REFUSAL):
        kit.catch_up(declare_orders(kit, "WITH p AS (SELECT id FROM products) SELECT id FROM p"))
    kit.catch_up(declare_orders(kit))
    assert kit.rows("SELECT n FROM orders") == [(10,), (10,)]


@TRACERS
def test_a_table_that_a_pattern_declares_may_refer_to_the_table(kit: Kit) -> None:
    start(kit, ORDERS, "CREATE TABLE log_1 (id TEXT REFERENCES products)")
    orders = declare_orders(kit, "INSERT INTO log_1 VALUES (:id)")
    orders.also_writes("log_*")
    kit.catch_up(orders)
    assert count(kit, "log_1") == 2


@DATABASES
def test_a_projection_may_read_the_tables_that_it_replaces(kit: Kit) -> None:
    start(kit)
    kit.catch_up(declare_orders(kit, LOOK_UP, replaces="products"))
    assert count(kit, "orders") == 2


NOTES = "CREATE TABLE notes (id INTEGER PRIMARY KEY, shop TEXT, order_id TEXT REFERENCES orders)"


def project_notes(kit: Kit) -> None:
    create(kit, ORDERS, NOTES)
    notes = declare(kit, "INSERT INTO notes VALUES (:n, :shop, NULL)", name="notes")
    notes.owns("notes", store="shop")
    place(kit, notes, store_ids="s")


def assert_only_a_deletion_may_read(kit: Kit, delete: Any, look_up: Any) -> None:
    projections = [Projection("orders"), Projection("orders")]
    for projection, handler in zip(projections, (look_up, delete), strict=True):
        projection.owns("orders", store="shop")
        projection.on("Placed")(handler)
    with pytest.raises(RequestError, match="read table notes"):
        kit.catch_up(projections[0])
    assert kit.catch_up(projections[1]).lag == 0


@on("alchemy-sqlite-session", "alchemy-postgres-session")
def test_a_session_may_load_the_rows_that_refer_to_a_deleted_one(kit: Kit) -> None:
    class Base(orm.DeclarativeBase):
        pass

    class Note(Base):
        __tablename__ = "notes"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        order_id: orm.Mapped[str] = orm.mapped_column(ForeignKey("orders.id"))

    class Order(Base):
        __tablename__ = "orders"
        id: orm.Mapped[str] = orm.mapped_column(primary_key=True)
        shop: orm.Mapped[str]
        notes = orm.relationship(Note)

    def delete(tx: Any, event: Any) -> None:
        tx.add(Order(id="1", shop=event.store))
        tx.flush()
        tx.delete(tx.get(Order, "1"))

    project_notes(kit)
    assert_only_a_deletion_may_read(kit, delete, lambda tx, _: tx.get(Note, 1))


@on("alchemy-sqlite-session", "alchemy-postgres-session")
@pytest.mark.parametrize("lazy", ["joined", "selectin", "subquery", "select"])
def test_an_eager_load_is_a_look_up(kit: Kit, lazy: Any) -> None:
    class Base(orm.DeclarativeBase):
        pass

    class Product(Base):
        __tablename__ = "products"
        id: orm.Mapped[str] = orm.mapped_column(primary_key=True)

    class Order(Base):
        __tablename__ = "orders"
        id: orm.Mapped[str] = orm.mapped_column(ForeignKey("products.id"), primary_key=True)
        shop: orm.Mapped[str]
        product = orm.relationship(Product, lazy=lazy)

    def handle(tx: Any, event: Any) -> None:
        tx.execute(insert(Order).values(id=f"s/{event.position}", shop=event.store))
        tx.get(Order, f"s/{event.position}")

    start(kit)
    orders = Projection("orders")
    orders.owns(Order, store="shop")
    orders.on("Placed")(handle)
    if lazy != "select":
        with pytest.raises(RequestError, match=REFUSAL):
            kit.catch_up(orders)
        orders.also_reads(Product)
    assert kit.catch_up(orders).lag == 0


@on("django-sqlite", "django-postgres")
def test_django_may_collect_the_rows_that_refer_to_a_deleted_one(kit: Kit) -> None:
    from django.db import models
    from django.test.utils import isolate_apps

    with isolate_apps("tests.support.projections"):

        class Order(models.Model):
            id = models.TextField(primary_key=True)
            shop = models.TextField()
            Meta = type("Meta", (), {"app_label": "projections", "db_table": "orders"})

        class Note(models.Model):
            order = models.ForeignKey(Order, models.PROTECT)
            Meta = type("Meta", (), {"app_label": "projections", "db_table": "notes"})

    def delete(tx: Any, event: Any) -> None:
        Order.objects.using(tx.alias).create(id="1", shop=event.store).delete()

    project_notes(kit)
    assert_only_a_deletion_may_read(kit, delete, lambda tx, _: Note.objects.using(tx.alias).count())


@pytest.mark.parametrize(
    ("statement", "names"),
    [
        ('SELECT a FROM s."My Table" t JOIN B USING (c, d) ORDER BY e, f', "s.My Table|b"),
        ("SELECT * FROM (a JOIN b ON f(x, y)), (SELECT p, q FROM c) AS d, ONLY e", "a|b|c|e"),
        ("DELETE FROM a USING b, c WHERE x = $tag$ from d $tag$ /* from e */", "b|c"),
        ("SELECT extract(year FROM a), trim(BOTH FROM b), 'it''s from c'", ""),
        ("INSERT INTO a SELECT x FROM b ON CONFLICT (y) DO UPDATE SET c = 1, d = 2", "b"),
        ("WITH RECURSIVE a (x) AS MATERIALIZED (SELECT 1 FROM b) SELECT x FROM a", "b"),
    ],
)
def test_the_tables_of_a_statement_are_found(statement: str, names: str) -> None:
    found = {".".join(filter(None, name)) for name in find_read(statement)}
    assert found == set(filter(None, names.split("|")))

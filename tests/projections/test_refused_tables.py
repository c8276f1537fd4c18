"""The classes of tables that `owns` refuses, their harmless neighbours, and the way with a hook."""

import sqlite3
from collections.abc import Iterator
from functools import cache
from types import SimpleNamespace
from typing import Any

import pytest

import pyesdb
from pyesdb.projections import Projection, RebuildRefused
from tests.support.projections.incidents import DEFERRED
from tests.support.projections.kits import Kit
from tests.support.projections.owning import (
    DATABASES,
    ORDERS,
    PLACE,
    check,
    create,
    declare,
    declare_orders,
    on,
    place,
)

THE_WAY = r".*See docs/reference/errors\.md\. Correct .*owns\("
PARTITIONED = "CREATE TABLE orders (id TEXT, shop TEXT, n INTEGER) PARTITION BY LIST (shop)"
SEARCH = "INSERT INTO search (shop, content) VALUES (:shop, :id)"


def declare_with_hook(kit: Kit, table: str, *more_tables: str) -> Any:
    projection = declare(kit, PLACE.replace("orders", table))
    projection.also_writes(table, *more_tables)
    delete = f"DELETE FROM {table} WHERE shop = :shop"
    projection.reset(lambda tx, store_id: kit.run_sql(tx, delete, shop=store_id))
    return projection


# -- PostgreSQL

POSTGRES_TABLES = {
    "unlogged": ("UNLOGGED", [ORDERS.replace("TABLE", "UNLOGGED TABLE")]),
    "unlogged partition": (
        "UNLOGGED",
        [PARTITIONED, "CREATE UNLOGGED TABLE orders_rest PARTITION OF orders DEFAULT"],
    ),
    "children": ("inherit", [ORDERS, "CREATE TABLE orders_1 () INHERITS (orders)"]),
}


@on("psycopg")
@pytest.mark.parametrize("kind", POSTGRES_TABLES)
def test_a_table_is_refused_before_the_first_batch_and_works_with_a_hook(
    kit: Kit, kind: str
) -> None:
    problem, statements = POSTGRES_TABLES[kind]
    create(kit, *statements)
    with pytest.raises(pyesdb.RequestError, match=problem + THE_WAY):
        place(kit, declare_orders(kit))
    assert kit.rows("SELECT * FROM orders") == []
    place(kit, projection := declare_with_hook(kit, "orders", "orders_*"))
    kit.rebuild(projection)
    assert projection.forget("s2", kit.target)
    assert kit.rows("SELECT shop, count(*) FROM orders GROUP BY shop") == [("s", 4)]


@on("psycopg")
def test_a_table_may_inherit_its_columns_beside_an_unlogged_one(kit: Kit) -> None:
    create(
        kit,
        ORDERS.replace("orders", "base"),
        "CREATE TABLE orders () INHERITS (base)",
        "CREATE UNLOGGED TABLE cache (id TEXT)",
    )
    place(kit, projection := declare_orders(kit))
    assert check(kit, projection).ok


@on("psycopg")
def test_a_foreign_table_needs_a_declaration_and_a_hook(kit: Kit) -> None:
    [(port, host, database, user)] = kit.rows(
        "SELECT current_setting('port'), coalesce(host(inet_server_addr()), "
        "current_setting('unix_socket_directories')), current_database(), current_user"
    )
    create(
        kit,
        ORDERS,
        ORDERS.replace("orders", "remote"),
        "CREATE EXTENSION IF NOT EXISTS postgres_fdw",
        f"CREATE SERVER {kit.schema} FOREIGN DATA WRAPPER postgres_fdw "
        f"OPTIONS (host '{host}', port '{port}', dbname '{database}')",
        f"CREATE USER MAPPING FOR {user} SERVER {kit.schema}",
        f"CREATE FOREIGN TABLE far (id TEXT, shop TEXT, n INTEGER) SERVER {kit.schema} "
        "OPTIONS (table_name 'remote')",
    )
    assert_outside_table(kit, "far")
    assert kit.rows("SELECT shop, count(*) FROM remote GROUP BY shop") == [("s", 6)]


def assert_outside_table(kit: Kit, table: str) -> None:
    place(kit, declare_orders(kit), store_ids="s")
    careless = declare_orders(kit, PLACE.replace("orders", table))
    with pytest.raises(RebuildRefused, match=f"table {table}, which"):
        kit.rebuild(careless)
    with pytest.raises(pyesdb.RequestError, match=f"table {table}, which"):
        place(kit, careless, store_ids="s")
    careless.owns(table, store="shop")
    with pytest.raises(pyesdb.RequestError, match="outside this database" + THE_WAY):
        kit.rebuild(careless)
    assert declare_orders(kit).forget("s", kit.target)
    place(kit, projection := declare_with_hook(kit, table))
    kit.rebuild(projection)
    assert projection.forget("s2", kit.target)


# -- SQLite


@on("sqlite-connection", "alchemy-sqlite")
def test_an_attached_table_needs_a_declaration_and_a_hook(kit: Kit) -> None:
    attach = f"ATTACH '{kit.folder / 'stats.db'}' AS Stats"
    if isinstance(kit.target, sqlite3.Connection):
        kit.target.execute(attach)
    else:
        from sqlalchemy import event

        event.listen(kit.target, "connect", lambda connection, _: connection.execute(attach))
    create(kit, ORDERS)
    kit.file = kit.folder / "stats.db"
    create(kit, ORDERS.replace("orders", "far"))
    with pytest.raises(pyesdb.RequestError, match=r"table stats\.far, which"):
        place(kit, declare_orders(kit, PLACE.replace("orders", "far")), store_ids="s3")
    assert_outside_table(kit, "stats.far")
    assert kit.rows("SELECT shop, count(*) FROM far GROUP BY shop") == [("s", 6)]


@pytest.mark.parametrize("option", ["content='orders'", "CONTENT = orders", "content=''"])
def test_a_search_index_without_its_own_content_is_refused(lite: Kit, option: str) -> None:
    create(lite, ORDERS, f"CREATE VIRTUAL TABLE search USING fts5 (shop, id,\n{option})")
    projection = declare_orders(lite)
    projection.owns("search", store="shop")
    with pytest.raises(pyesdb.RequestError, match="content=" + THE_WAY):
        place(lite, projection)


def test_triggers_may_keep_such_an_index(lite: Kit) -> None:
    create(
        lite,
        ORDERS,
        "CREATE VIRTUAL TABLE search USING fts5 (shop, content='orders')",
        "CREATE TRIGGER added AFTER INSERT ON orders BEGIN "
        "INSERT INTO search (rowid, shop) VALUES (NEW.rowid, NEW.shop); END",
        "CREATE TRIGGER removed AFTER DELETE ON orders BEGIN "
        "INSERT INTO search (search, rowid, shop) VALUES ('delete', OLD.rowid, OLD.shop); END",
    )
    projection = declare_orders(lite)
    projection.also_writes("search")
    place(lite, projection)
    lite.rebuild(projection)
    assert projection.forget("s2", lite.target)
    assert lite.rows("SELECT count(*) FROM search ('s OR s2')") == [(2,)]


@pytest.mark.parametrize("module", ["fts4", "fts5"])
def test_only_the_internal_tables_of_a_search_index_need_no_declaration(
    lite: Kit, module: str
) -> None:
    search = f"CREATE VIRTUAL TABLE search USING {module} (shop, content)"
    create(lite, ORDERS, search, ORDERS.replace("orders", "search_totals"))
    projection = declare_orders(lite, SEARCH)
    projection.owns("search", store="shop")
    place(lite, projection)
    assert check(lite, projection).ok
    careless = declare_orders(lite, PLACE.replace("orders", "search_totals"))
    with pytest.raises(RebuildRefused, match="table search_totals, which"):
        lite.rebuild(careless)
    with pytest.raises(pyesdb.RequestError, match="table search_totals, which"):
        place(lite, careless)


# -- keys that the database assigns

NUMBERED = "CREATE TABLE orders (id SERIAL PRIMARY KEY, shop TEXT)"
NOTES = f"CREATE TABLE notes (id INTEGER REFERENCES orders ON DELETE {DEFERRED})"


@DATABASES
def test_only_a_declared_table_may_refer_to_a_generated_key(kit: Kit) -> None:
    create(kit, NUMBERED, NOTES)
    note = "INSERT INTO notes SELECT max(id) FROM orders"
    projection = declare(kit, "INSERT INTO orders (shop) VALUES (:shop)", note)
    projection.owns("orders", store="shop", generated=["id"])
    with pytest.raises(pyesdb.RequestError, match="notes refers to a generated key" + THE_WAY):
        place(kit, projection)
    projection.owns("notes", store="id.shop")
    place(kit, projection)
    assert check(kit, projection).ok


@on("sqlite-connection", "alchemy-sqlite", "django-sqlite", "psycopg")
@pytest.mark.parametrize("store", ["shop", None])
def test_a_note_does_not_move_to_a_row_that_gets_its_id(kit: Kit, store: str | None) -> None:
    create(kit, NUMBERED, NOTES)
    projection = declare(kit, "INSERT INTO orders (shop) VALUES (:shop)")
    projection.owns("orders", store=store)
    place(kit, projection, store_ids="s")
    kit.rebuild(projection)
    kit.change("INSERT INTO notes SELECT max(id) FROM orders")
    with pytest.raises(RebuildRefused, match="1 row of table notes"):
        kit.rebuild(projection)


@DATABASES
def test_the_events_may_give_an_integer_key(kit: Kit) -> None:
    create(kit, NUMBERED, NOTES)
    unknown = "INSERT INTO orders VALUES (-1, :shop) ON CONFLICT DO NOTHING"
    projection = declare(kit, unknown, "INSERT INTO orders VALUES (:n, :shop)")
    projection.owns("orders", store="shop")
    place(kit, projection, store_ids="s")
    kit.change("INSERT INTO notes VALUES (2)")
    assert kit.rebuild(projection).lag == 0


@DATABASES
def test_a_note_may_refer_to_another_key_beside_an_assigned_one(kit: Kit) -> None:
    create(
        kit,
        "CREATE TABLE orders (id SERIAL PRIMARY KEY, shop TEXT, number TEXT UNIQUE)",
        f"CREATE TABLE notes (number TEXT REFERENCES orders (number) ON DELETE {DEFERRED})",
    )
    projection = declare(kit, "INSERT INTO orders (shop, number) VALUES (:shop, :id)")
    projection.owns("orders", store="shop", generated=["id"])
    place(kit, projection)
    kit.change("INSERT INTO notes VALUES ('s/2')")
    assert kit.rebuild(projection).lag == 0


# -- Django


@cache
def django_models() -> Any:
    from django.db import models

    class Options:
        app_label = "projections"

    class Proxy(Options):
        proxy = True

    class Visible(models.Manager):
        def get_queryset(self) -> Any:
            memos = super().get_queryset().exclude(kind="deleted")
            return memos.filter(kind=self.model.KIND) if self.model.KIND else memos

    class Memo(models.Model):
        KIND = ""
        id = models.TextField(primary_key=True)
        shop = models.TextField()
        kind = models.TextField()
        objects = Visible()
        Meta = type("Meta", (Options,), {})

    class SystemMemo(Memo):
        KIND = "system"
        Meta = type("Meta", (Proxy,), {})

    class SortedMemo(Memo):
        Meta = type("Meta", (Proxy,), {"ordering": ["kind"]})

    class AnyMemo(Memo):
        objects = models.Manager()
        Meta = type("Meta", (Proxy,), {})

    class Reply(models.Model):
        memo = models.ForeignKey(Memo, models.DO_NOTHING, db_constraint=False)
        Meta = type("Meta", (Options,), {})

    return SimpleNamespace(
        Memo=Memo, SystemMemo=SystemMemo, SortedMemo=SortedMemo, AnyMemo=AnyMemo, Reply=Reply
    )


@pytest.fixture
def app(kit: Kit) -> Iterator[Any]:
    from django.test import override_settings

    with override_settings(INSTALLED_APPS=["tests.support.projections"]):
        with kit.target.schema_editor() as editor:
            editor.create_model(django_models().Memo)
            editor.create_model(django_models().Reply)
        yield django_models()


def declare_memos(model: Any) -> Any:
    def add(tx: Any, event: Any) -> None:
        key = f"{event.store}/{event.position}"
        model.objects.using(tx.alias).create(id=key, shop=event.store, kind="system")

    projection = Projection("memos")
    projection.owns(model, store="shop")
    projection.on("Placed")(add)
    return projection


@on("django-sqlite")
def test_a_proxy_is_refused_only_if_it_adds_a_filter(kit: Kit, app: Any) -> None:
    with pytest.raises(pyesdb.RequestError, match="proxy" + THE_WAY):
        place(kit, declare_memos(app.SystemMemo))
    for model in app.Memo, app.SortedMemo, app.AnyMemo:
        place(kit, projection := declare_memos(model))
        assert check(kit, projection).ok


@on("django-postgres")
def test_hidden_references_need_a_constraint(kit: Kit, app: Any) -> None:
    place(kit, projection := declare_memos(app.Memo))
    create(
        kit,
        "ALTER TABLE projections_reply ENABLE ROW LEVEL SECURITY",
        f"GRANT ALL ON ALL TABLES IN SCHEMA {kit.schema} TO pg_write_all_data",
    )
    assert check(kit, projection).ok  # the owner sees all rows
    kit.run_sql(kit.target, "SET ROLE pg_write_all_data")
    with pytest.raises(pyesdb.RequestError, match="projections_reply.*row security" + THE_WAY):
        place(kit, declare_memos(app.Memo))
    kit.change(
        "ALTER TABLE projections_reply ADD FOREIGN KEY (memo_id) REFERENCES projections_memo "
        f"ON DELETE {DEFERRED}"
    )
    assert kit.rebuild(projection).lag == 0

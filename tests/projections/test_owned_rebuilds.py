"""With `owns`, a rebuild and `forget` change only the declared rows of their store."""

import logging
from typing import Any

import pytest

from pyesdb.projections import Projection, RebuildRefused
from pyesdb.projections.owned import postgres_strays
from pyesdb.projections.transactions import row_counters
from tests.support.projections.incidents import DEFERRED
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
WORKERS = on("sqlite", "psycopg", "async-psycopg-pool")
TOTALS = "CREATE TABLE totals (shop TEXT PRIMARY KEY, n INTEGER)"
COUNT = "INSERT INTO totals VALUES (:shop, 1) ON CONFLICT (shop) DO UPDATE SET n = totals.n + 1"
LINES = "CREATE TABLE lines (order_id TEXT REFERENCES orders, item TEXT)"


def assert_refused(kit: Kit, projection: Any, text: str, *tables: str, **options: Any) -> None:
    before = dump(kit, "orders", *tables)
    with pytest.raises(RebuildRefused, match=text):
        kit.rebuild(projection, **options)
    assert dump(kit, "orders", *tables) == before


def place_and_retract(kit: Kit, statement: str, table: str) -> Any:
    """Fill a second table, and return a release that no longer declares it."""
    earlier = declare_orders(kit, statement)
    earlier.also_writes(table)
    place(kit, earlier)
    return declare_orders(kit, statement)


@LIBRARIES
def test_a_rebuild_replaces_the_rows_of_its_store(kit: Kit, caplog: Logs) -> None:
    create(kit, ORDERS, LINES)
    projection = declare_orders(kit, "INSERT INTO lines VALUES (:id, 'new')")
    projection.owns("lines", store="order.shop")
    place(kit, projection)
    kit.change("UPDATE lines SET item = 'old'")
    kit.rebuild(projection)
    items = [item for (item,) in kit.rows("SELECT item FROM lines ORDER BY order_id LIKE 's2%'")]
    assert items == ["new", "new", "old", "old"]
    assert not caplog.messages


@DATABASES
def test_tables_that_refer_to_each_other_are_emptied(kit: Kit) -> None:
    lines = "CREATE TABLE lines (id TEXT PRIMARY KEY, order_id TEXT REFERENCES orders)"
    last = f"ALTER TABLE orders ADD last TEXT REFERENCES lines ON DELETE {DEFERRED}"
    create(kit, ORDERS, lines, last)
    projection = declare(
        kit,
        "INSERT INTO orders VALUES (:id, :shop, :n, :id)",
        "INSERT INTO lines VALUES (:id, :id)",
    )
    projection.owns("orders", store="shop")
    projection.owns("lines", store="order.shop")
    place(kit, projection)
    kit.rebuild(projection)
    assert projection.forget("s", kit.target)
    assert kit.rows("SELECT count(*) FROM lines") == [(2,)]


@WORKERS
def test_a_worker_rebuilds_for_a_higher_version_and_for_a_new_name(kit: Kit) -> None:
    create(kit, ORDERS)
    place(kit, declare_orders(kit, version=1))
    for options in {"version": 2}, {"name": "renamed", "replaces": "orders"}:
        kit.change("UPDATE orders SET n = 99")
        assert work(kit, declare_orders(kit, auto_rebuild=True, **options)) == []
        assert kit.rows("SELECT sum(n) FROM orders") == [(6,)]


def test_a_worker_keeps_the_rows_of_scavenged_events(lite: Kit) -> None:
    create(lite, ORDERS)
    place(lite, declare_orders(lite), store_ids="s")
    lite.store.delete_stream("order")
    lite.store.scavenge()
    with pytest.raises(RebuildRefused, match="totals could fall"):
        work(lite, declare_orders(lite, version=1))
    assert lite.rows("SELECT count(*) FROM orders") == [(2,)]


# -- undeclared tables


@LIBRARIES
@pytest.mark.parametrize("atomic", [True, False])
def test_the_replay_may_write_only_declared_tables(kit: Kit, atomic: bool) -> None:
    create(kit, ORDERS, TOTALS)
    projection = place_and_retract(kit, COUNT, "totals")
    assert_refused(kit, projection, r"Add `owns\('totals'.*DELETE", "totals", atomic=atomic)
    projection.owns("totals", store="shop")
    kit.rebuild(projection, atomic=atomic)
    assert kit.rows("SELECT n FROM totals") == [(2,), (2,)]


@DATABASES
def test_a_replay_that_changes_no_row_of_a_table_is_not_refused(kit: Kit) -> None:
    create(kit, ORDERS, TOTALS)
    projection = place_and_retract(kit, "UPDATE totals SET n = 1 WHERE shop = :shop", "totals")
    assert kit.rebuild(projection).lag == 0


def create_audit(kit: Kit) -> None:
    log = "INSERT INTO audit (id) VALUES (OLD.id);"
    trigger = "CREATE TRIGGER log AFTER DELETE ON orders FOR EACH ROW"
    create(kit, ORDERS, "CREATE TABLE audit (id TEXT)")
    if kit.schema:
        body = f"$$ BEGIN {log} RETURN NULL; END $$"
        kit.change(f"CREATE FUNCTION log() RETURNS trigger LANGUAGE plpgsql AS {body}")
        kit.change(f"{trigger} EXECUTE FUNCTION log()")
    else:
        kit.change(f"{trigger} BEGIN {log} END")


@on("sqlite-connection", "alchemy-sqlite", "psycopg")
@pytest.mark.parametrize("tables_max", [1, 100])
def test_the_deletion_may_write_only_declared_tables(
    kit: Kit, monkeypatch: pytest.MonkeyPatch, tables_max: int
) -> None:
    monkeypatch.setattr(row_counters, "OBSERVED_TABLES_MAX", tables_max)
    create_audit(kit)
    place(kit, projection := declare_orders(kit))
    assert_refused(kit, projection, r"also_writes\('audit'\)", "audit")
    with pytest.raises(RebuildRefused, match=r"removal.*table audit"):
        projection.forget("s", kit.target)
    projection.also_writes("audit")
    kit.rebuild(projection)
    assert kit.rows("SELECT count(*) FROM audit") == [(2,)]


@on("sqlite-connection", "alchemy-sqlite")
def test_a_virtual_table_needs_a_declaration_too(kit: Kit) -> None:
    create(kit, ORDERS, "CREATE VIRTUAL TABLE search USING fts5 (shop, words)")
    projection = place_and_retract(kit, "INSERT INTO search VALUES (:shop, :id)", "search")
    assert_refused(kit, projection, "table search,", "search")
    projection.owns("search", store="shop")
    kit.rebuild(projection)
    assert (check(kit, projection).ok, kit.rows("SELECT count(*) FROM search")) == (True, [(4,)])


# -- the rows of other stores

OTHER_STORES = {
    "insert": "INSERT INTO orders VALUES ('new ' || :id, 's2', 0)",
    "null": "INSERT INTO orders VALUES ('new ' || :id, NULL, 0)",
    "update": "UPDATE orders SET n = n + 1",
    "give": "UPDATE orders SET shop = 's2' WHERE id = :id",
}
OWN_STORE = {
    "update": ["UPDATE orders SET n = n + 1 WHERE shop = :shop"],
    "delete": ["DELETE FROM orders WHERE id = :id"],
    "complete": [OTHER_STORES["null"], "UPDATE orders SET shop = :shop WHERE id = 'new ' || :id"],
    "ignore": ["INSERT INTO orders VALUES ('s2/1', :shop, 0) ON CONFLICT DO NOTHING"],
}


@DATABASES
@pytest.mark.parametrize("way", OTHER_STORES)
def test_the_replay_may_not_write_rows_of_other_stores(kit: Kit, way: str) -> None:
    create(kit, ORDERS)
    place(kit, declare_orders(kit))
    assert_refused(kit, declare_orders(kit, OTHER_STORES[way]), r"store's value 's'.*owns\(")


@DATABASES
@pytest.mark.parametrize("way", OWN_STORE)
def test_the_replay_may_change_its_own_rows_in_any_way(kit: Kit, way: str, caplog: Logs) -> None:
    create(kit, ORDERS, "INSERT INTO orders VALUES ('by a user', NULL, 0)" * (way != "complete"))
    place(kit, declare_orders(kit))
    assert kit.rebuild(declare_orders(kit, *OWN_STORE[way])).lag == 0
    assert not caplog.messages


@on("psycopg")
def test_a_large_table_is_searched_only_after_a_suspicion(
    kit: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres_strays, "SCAN_PAGES", -100)
    monkeypatch.setattr(postgres_strays, "SCAN_STORES", 0)
    create(kit, ORDERS)
    place(kit, declare_orders(kit))
    assert_refused(kit, declare_orders(kit, OTHER_STORES["insert"]), "store's value")
    only_updates = declare(kit, OTHER_STORES["update"])
    only_updates.owns("orders", store="shop")
    assert_refused(kit, only_updates, "store's value")
    monkeypatch.setattr(postgres_strays.PostgresStrays, "_has_written", None)
    assert kit.rebuild(declare_orders(kit, *OWN_STORE["update"])).lag == 0


@LIBRARIES
@pytest.mark.parametrize("way", ["delete", "take"])
def test_the_replay_may_not_remove_rows_of_other_stores(kit: Kit, way: str) -> None:
    statement = {
        "delete": "DELETE FROM orders WHERE id = 's2/1'",
        "take": "UPDATE orders SET shop = :shop WHERE id = 's2/1'",
    }[way]
    create(kit, ORDERS)
    place(kit, declare_orders(kit))
    assert_refused(kit, declare_orders(kit, statement), "table orders")


@on("psycopg")
def test_undone_changes_and_the_work_of_other_stores_are_no_strays(kit: Kit, caplog: Logs) -> None:
    import psycopg

    def handle(tx: Any, event: Any) -> None:
        kit.run_sql(tx, PLACE, id=f"s/{event.position}", shop="s", n=0)
        with tx.transaction(force_rollback=True):
            tx.execute("DELETE FROM orders WHERE id = 's2/1' OR shop = 's'")
        kit.change("UPDATE orders SET n = 0 WHERE id = 's2/2'")
        other.execute("DELETE FROM orders WHERE id = 's2/3'")

    create(kit, ORDERS)
    place(kit, declare_orders(kit), count=3)
    projection = Projection("orders")
    projection.owns("orders", store="shop")
    projection.on("Placed")(handle)
    with psycopg.connect(kit.url) as other:
        assert kit.rebuild(projection).lag == 0
    assert not caplog.messages


@on("psycopg")
def test_a_handler_may_add_a_partition_but_not_empty_another_one(kit: Kit, caplog: Logs) -> None:
    add = "CREATE TABLE IF NOT EXISTS orders_{0} PARTITION OF orders FOR VALUES IN ('{0}')"
    create(kit, "CREATE TABLE orders (id TEXT, shop TEXT, n INTEGER) PARTITION BY LIST (shop)")
    create(kit, add.format("s"), add.format("s2"))
    place(kit, declare_orders(kit))
    assert kit.rebuild(declare_orders(kit, add.format("s3"))).lag == 0
    assert not caplog.messages
    careless = declare_orders(kit, "DELETE FROM orders WHERE n = 1", version=1, auto_rebuild=True)
    with pytest.raises(RebuildRefused, match="other stores' rows of table orders"):
        work(kit, careless)
    assert kit.rows("SELECT count(*) FROM orders") == [(4,)]


def test_replace_may_not_overwrite_the_row_of_another_store(lite: Kit) -> None:
    create(lite, ORDERS)
    place(lite, declare_orders(lite))
    assert_refused(
        lite, declare_orders(lite, "REPLACE INTO orders VALUES ('s2/1', :shop, 0)"), "'s'"
    )
    assert lite.rebuild(declare_orders(lite, "REPLACE INTO orders VALUES (:id, :shop, 0)")).lag == 0


@DATABASES
def test_a_row_with_a_path_must_get_a_parent_of_its_store(kit: Kit) -> None:
    def declare_lines(parent: str) -> Any:
        projection = declare(kit, f"INSERT INTO lines VALUES ({parent}, 'item')", PLACE)
        projection.owns("orders", store="shop")
        projection.owns("lines", store="order_id.shop")
        return projection

    create(kit, ORDERS, LINES.replace("orders", f"orders ON DELETE {DEFERRED}"))
    place(kit, declare_lines(":id"))
    assert_refused(kit, declare_lines("'s2/1'"), "table lines", "lines")
    assert kit.rebuild(declare_lines(":id")).lag == 0


# -- rows that refer to the store's rows


def with_note(kit: Kit, on_delete: str) -> Any:
    create(kit, ORDERS, f"CREATE TABLE notes (id TEXT REFERENCES orders ON DELETE {on_delete})")
    place(kit, projection := declare_orders(kit))
    kit.change("INSERT INTO notes VALUES ('s/2')")
    return projection


@DATABASES
@pytest.mark.parametrize("on_delete", ["CASCADE", "SET NULL", "RESTRICT", "NO ACTION"])
def test_a_key_that_cannot_keep_its_rows_refuses_the_rebuild(kit: Kit, on_delete: str) -> None:
    projection = with_note(kit, on_delete)
    assert_refused(kit, projection, "table notes.*DEFERRABLE", "notes")
    assert projection.rebuild(kit.db.store("s2"), kit.target).lag == 0


@DATABASES
def test_a_deferred_key_keeps_its_rows_if_the_replay_restores_their_parents(kit: Kit) -> None:
    projection = with_note(kit, DEFERRED)
    assert kit.rebuild(projection).lag == 0
    assert_refused(kit, projection, "Only an atomic rebuild", "notes", atomic=False)
    lossy = declare_orders(kit, "DELETE FROM orders WHERE shop = :shop AND n = 2")
    assert_refused(kit, lossy, "1 row of table notes.*loses these keys", "notes")


def test_a_key_that_sqlite_does_not_enforce_counts_too(lite: Kit) -> None:
    assert lite.rebuild(with_note(lite, "CASCADE")).lag == 0
    assert_refused(lite, declare_orders(lite, "DELETE FROM orders WHERE id = :id"), "table notes")


@on("psycopg")
def test_a_user_may_delete_a_note_during_the_rebuild(kit: Kit) -> None:
    projection = with_note(kit, DEFERRED)
    assert kit.rebuild(projection, on_progress=lambda *_: kit.change("DELETE FROM notes")).lag == 0


@DATABASES
def test_no_row_may_refer_to_a_generated_key(kit: Kit) -> None:
    notes = f"CREATE TABLE notes (id INTEGER REFERENCES orders ON DELETE {DEFERRED})"
    create(kit, "CREATE TABLE orders (id SERIAL PRIMARY KEY, shop TEXT)", notes)
    projection = declare(kit, "INSERT INTO orders (shop) VALUES (:shop)")
    projection.owns("orders", store="shop", generated=["id"])
    projection.also_writes("notes")  # otherwise the first batch is refused
    place(kit, projection, store_ids="s")
    kit.rebuild(projection)
    kit.change("INSERT INTO notes SELECT min(id) FROM orders")
    assert_refused(kit, projection, "generated key", "notes")


@DATABASES
def test_a_cascade_may_not_reach_the_owned_row_of_another_store(kit: Kit) -> None:
    create(
        kit, ORDERS, "CREATE TABLE lines (id TEXT REFERENCES orders ON DELETE CASCADE, shop TEXT)"
    )
    projection = declare_orders(kit, "INSERT INTO lines VALUES (:id, :shop)")
    projection.owns("lines", store="shop")
    place(kit, projection)
    kit.rebuild(projection)
    kit.change("INSERT INTO lines VALUES ('s/1', 's2')")
    assert_refused(kit, projection, "not this store's rows", "lines")


# -- other projections


@DATABASES
def test_another_projection_gets_a_loss_for_the_rows_that_only_it_writes(kit: Kit) -> None:
    create(kit, ORDERS, TOTALS)
    totals = declare(kit, COUNT, name="totals")
    totals.also_writes("totals")
    place(kit, orders := declare_orders(kit), totals)
    kit.rebuild(orders)
    assert kit.status(totals).loss is None
    orders.owns("totals", store="shop")
    assert_refused(kit, orders, "which projection 'totals' has written", "totals")
    kit.rebuild(orders, accept_loss=True)
    assert kit.status(totals).loss == "table"


# -- forget


@DATABASES
@pytest.mark.parametrize("on_delete", ["CASCADE", DEFERRED])
def test_forget_is_refused_while_rows_refer_to_the_store(kit: Kit, on_delete: str) -> None:
    projection = with_note(kit, on_delete)
    before = dump(kit, "orders", "notes")
    with pytest.raises(RebuildRefused, match=r"1 row of table notes.*Delete those rows first"):
        projection.forget("s", kit.target)
    assert dump(kit, "orders", "notes") == before
    assert projection.forget("s2", kit.target)
    assert kit.rows("SELECT DISTINCT shop FROM orders") == [("s",)]


@DATABASES
def test_forget_reports_its_counts_and_the_undeclared_tables(kit: Kit, caplog: Logs) -> None:
    create(kit, ORDERS, TOTALS)
    projection = place_and_retract(kit, COUNT, "totals")
    caplog.clear()
    with caplog.at_level(logging.INFO, "pyesdb"):
        assert projection.forget("s", kit.target)
    report, warning = caplog.messages
    assert report.endswith("rows of store 's': 2 of orders.")
    assert "has left table totals alone" in warning


# -- rows that the handlers do not insert


@on("sqlite", "psycopg")
def test_rows_that_the_handlers_only_update_are_not_deleted(kit: Kit) -> None:
    def declare_counter(statement: str, **options: Any) -> Any:
        projection = declare(kit, statement, **options)
        projection.owns("totals", store="shop")
        return projection

    create(kit, ORDERS, TOTALS, "INSERT INTO totals VALUES ('s', 0)")
    update = "UPDATE totals SET n = n + 1 WHERE shop = :shop"
    place(kit, store_ids="s")
    with pytest.raises(RebuildRefused, match="no handler has inserted"):
        work(kit, declare_counter(update, auto_rebuild=True))
    assert_refused(kit, declare_counter(update), "no handler has inserted", "totals")
    kit.rebuild(declare_counter(COUNT))
    assert kit.rows("SELECT n FROM totals") == [(2,)]


def test_a_table_of_users_is_not_emptied_by_a_wrong_declaration(lite: Kit) -> None:
    projection = with_note(lite, DEFERRED)
    projection.owns("notes", store="id.shop")
    assert_refused(lite, projection, "If users write them", "notes")
    assert check(lite, projection).extra == 1


@DATABASES
def test_a_table_that_a_trigger_fills_again_is_emptied(kit: Kit) -> None:
    create_audit(kit)
    kit.change("ALTER TABLE audit ADD shop TEXT DEFAULT 's'")
    projection = declare(kit, PLACE)
    projection.owns("audit", store="shop")
    projection.owns("orders", store="shop")
    place(kit, projection, store_ids="s")
    assert check(kit, projection).ok
    assert projection.forget("s", kit.target)
    assert kit.rows("SELECT * FROM audit") == []


def test_a_row_that_had_lost_its_parent_is_a_loss(lite: Kit, caplog: Logs) -> None:
    create(lite, ORDERS, LINES)
    projection = declare_orders(lite, "INSERT INTO lines VALUES (:id, 'item')")
    projection.owns("lines", store="order.shop")
    place(lite, projection)
    lite.change("DELETE FROM orders WHERE id = 's/1'")
    assert_refused(lite, projection, "had lost their parent", "lines")
    lite.rebuild(projection, accept_loss=True)
    lite.rebuild(projection)
    assert ["A second rebuild" in text for text in caplog.messages] == [True]
    assert check(lite, projection).ok


# -- only in PostgreSQL


@on("psycopg")
def test_a_cycle_of_immediate_keys_is_emptied(kit: Kit) -> None:
    lines = "CREATE TABLE lines (id TEXT PRIMARY KEY REFERENCES orders)"
    create(kit, ORDERS, lines, "ALTER TABLE orders ADD last TEXT REFERENCES lines")
    link = "UPDATE orders SET last = id WHERE id = :id"
    projection = declare_orders(kit, "INSERT INTO lines VALUES (:id)", link)
    projection.owns("lines", store="id.shop")
    place(kit, projection)
    kit.rebuild(projection)
    assert projection.forget("s", kit.target)
    assert kit.rows("SELECT count(*) FROM lines") == [(2,)]


@on("psycopg")
def test_the_replay_may_not_truncate_an_undeclared_table(kit: Kit) -> None:
    create(kit, ORDERS, TOTALS)
    place(kit, declare_orders(kit))
    assert_refused(kit, declare_orders(kit, "TRUNCATE totals"), "table totals")


@on("psycopg")
def test_undone_inserts_do_not_hide_the_deletion_of_another_stores_row(kit: Kit) -> None:
    create(kit, ORDERS)
    place(kit, declare_orders(kit))
    undone = "SAVEPOINT a", "INSERT INTO orders VALUES ('undone', :shop, 0)", "ROLLBACK TO a"
    careless = declare_orders(kit, *undone, "DELETE FROM orders WHERE id = 's2/1'")
    assert_refused(kit, careless, "store's value")


@on("psycopg-connection")
def test_a_cascade_may_not_reach_rows_that_the_role_cannot_count(kit: Kit) -> None:
    projection = with_note(kit, "CASCADE")
    projection.also_writes("notes")
    kit.change("GRANT ALL ON orders, pyesdb_checkpoint TO pg_write_all_data")
    kit.target.execute("SET ROLE pg_write_all_data")
    kit.target.commit()
    assert_refused(kit, projection, "which this role cannot read", "notes")

"""Rebuilds and checks are right with PostgreSQL's types, settings, triggers and partitions."""

from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import Projection, RebuildRefused
from pyesdb.projections.owned import comparison, postgres_strays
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

POSTGRES = on("psycopg")
DRIVERS = on("psycopg", "django-postgres", "async-alchemy-postgres-asyncpg-session")
CARELESS = "UPDATE orders SET n = n + 1"
CAREFUL = f"{CARELESS} WHERE shop = :shop"


@POSTGRES
def test_a_sum_in_a_real_column_may_depend_on_the_batches(kit: Kit) -> None:
    def add(tx: Any, events: Any) -> None:
        tx.execute(
            "INSERT INTO totals VALUES ('s', %s) "
            "ON CONFLICT (shop) DO UPDATE SET kg = totals.kg + excluded.kg",
            (0.1 * len(events),),
        )

    create(kit, "CREATE TABLE totals (shop TEXT PRIMARY KEY, kg REAL)")
    projection = Projection("totals")
    projection.owns("totals", store="shop")
    projection.on_batch("Placed")(add)
    for _ in range(10):
        place(kit, projection, store_ids="s", count=1)
    assert kit.rows("SELECT kg = 1 FROM totals") == [(False,)]
    assert check(kit, projection).ok
    kit.change("UPDATE totals SET kg = kg * 1.001")
    assert check(kit, projection).changed == 1


@DRIVERS
def test_a_handler_may_change_the_text_of_values(kit: Kit) -> None:
    create(kit, "CREATE TABLE orders (shop TEXT, at TIMESTAMPTZ, took INTERVAL, data BYTEA)")
    projection = declare(
        kit,
        "SET LOCAL TIME ZONE 'Asia/Tokyo'",
        "SET LOCAL IntervalStyle = iso_8601",
        "SET LOCAL bytea_output = escape",
        "INSERT INTO orders VALUES (:shop, to_timestamp(0), '1 day', 'a')",
    )
    projection.owns("orders", store="shop")
    place(kit, projection)
    assert check(kit, projection).ok
    kit.change("UPDATE orders SET at = at + interval '9 hours'")
    assert not check(kit, projection).ok


@DATABASES
def test_a_check_names_a_table_that_is_too_wide(kit: Kit) -> None:
    columns = ", ".join(f"q{number} FLOAT" for number in range(comparison.COLUMNS_MAX - 1))
    create(kit, f"CREATE TABLE answers (id TEXT PRIMARY KEY, shop TEXT, {columns})")
    statement = "INSERT INTO answers (id, shop) VALUES (:id, :shop)"
    projection = declare(kit, statement)
    projection.owns("answers", store="shop")
    place(kit, projection)
    with pytest.raises(pyesdb.RequestError, match=r"answers is too wide.*generated="):
        check(kit, projection)
    projection = declare(kit, statement)
    projection.owns("answers", store="shop", generated=["q0"])
    kit.change("UPDATE answers SET q1 = 1")
    assert check(kit, projection).changed == 2


@on("alchemy-postgres-session", "async-alchemy-postgres-session")
def test_a_session_may_translate_the_schema(kit: Kit) -> None:
    import sqlalchemy

    if sqlalchemy.__version__.startswith("2.0"):
        pytest.skip("a session has execution options since SQLAlchemy 2.1")
    tenant = f"{kit.schema}_tenant"
    create(kit, ORDERS, f"CREATE SCHEMA {tenant}", ORDERS.replace("orders", f"{tenant}.orders"))
    kit.target.configure(execution_options={"schema_translate_map": {None: tenant}})
    projection = declare(kit, PLACE.replace("orders", f"{tenant}.orders"))
    orders = sqlalchemy.Table("orders", sqlalchemy.MetaData(), sqlalchemy.Column("shop"))
    projection.owns(orders, store="shop")
    place(kit, projection)
    assert check(kit, projection).rows == 2


# -- deferred triggers


def create_totals(kit: Kit) -> None:
    create(
        kit,
        ORDERS,
        "CREATE TABLE totals (shop TEXT PRIMARY KEY, n INTEGER)",
        f"CREATE TABLE notes (id TEXT REFERENCES orders ON DELETE {DEFERRED})",
        """CREATE FUNCTION add_up() RETURNS trigger LANGUAGE plpgsql AS $$
        DECLARE store TEXT = coalesce(NEW.shop, OLD.shop); BEGIN
            INSERT INTO totals SELECT store, count(*) FROM orders WHERE shop = store
            ON CONFLICT (shop) DO UPDATE SET n = excluded.n;
            RETURN NULL;
        END $$""",
        'CREATE CONSTRAINT TRIGGER "Add up" AFTER INSERT OR DELETE ON orders '
        "DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION add_up()",
    )


@DRIVERS
def test_a_deferred_trigger_may_keep_an_owned_total(kit: Kit) -> None:
    create_totals(kit)
    projection = declare_orders(kit)
    projection.owns("totals", store="shop")
    place(kit, projection)
    kit.change("INSERT INTO notes VALUES ('s/1')")
    assert check(kit, projection).ok
    kit.rebuild(projection)
    assert kit.call(projection.forget, "s2", kit.target)
    assert kit.rows("SELECT * FROM totals") == [("s", 2)]
    lossy = declare_orders(kit, "DELETE FROM orders WHERE id = :id")
    lossy.owns("totals", store="shop")
    with pytest.raises(RebuildRefused, match="table notes"):  # and not the key's own error
        kit.rebuild(lossy)


@POSTGRES
def test_a_rebuild_sees_what_a_deferred_trigger_writes(kit: Kit) -> None:
    create_totals(kit)
    kit.store.append("order", NewEvent("Placed"))
    with pytest.raises(RebuildRefused, match="table totals, which"):
        kit.rebuild(declare_orders(kit))


@POSTGRES
def test_a_deferred_trigger_stays_deferred_in_the_replay(kit: Kit) -> None:
    create(
        kit,
        ORDERS,
        """CREATE FUNCTION require_balance() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            ASSERT (SELECT sum(n) = 0 FROM orders WHERE shop = NEW.shop); RETURN NULL;
        END $$""",
        "CREATE CONSTRAINT TRIGGER balance AFTER INSERT ON orders "
        "DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION require_balance()",
    )
    counterpart = "INSERT INTO orders SELECT id || '-', shop, -n FROM orders WHERE id = :id"
    place(kit, projection := declare_orders(kit, counterpart))
    assert check(kit, projection).ok
    assert kit.rebuild(projection).lag == 0


# -- updates of other stores' rows


@POSTGRES
def test_a_large_table_is_searched_by_each_check_and_by_the_first_rebuilds(
    kit: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres_strays, "SCAN_PAGES", -100)
    monkeypatch.setattr(postgres_strays, "SCAN_STORES", 2)
    create(kit, ORDERS)
    place(kit, declare_orders(kit), store_ids="s s2 s3 s4")
    projection = declare_orders(kit, f"{CAREFUL} OR :shop = 's'")
    for store_id in "s2", "s3":
        with pytest.raises(RebuildRefused, match="store's value"):
            kit.rebuild(projection)
        projection.rebuild(kit.db.store(store_id), kit.target)
    with pytest.raises(RebuildRefused, match="store's value"):
        check(kit, projection)
    monkeypatch.setattr(postgres_strays.PostgresStrays, "_has_written", None)
    assert projection.rebuild(kit.db.store("s4"), kit.target).lag == 0


# -- partitions


def create_partitions(kit: Kit) -> None:
    create(kit, "CREATE TABLE orders (id TEXT, shop TEXT, n INTEGER) PARTITION BY LIST (shop)")
    for shop in "s", "s2", "s3":
        create(kit, f"CREATE TABLE orders_{shop} PARTITION OF orders FOR VALUES IN ('{shop}')")


@on("psycopg-connection")
def test_no_call_waits_for_the_partition_of_another_store(kit: Kit) -> None:
    import psycopg

    create_partitions(kit)
    place(kit, projection := declare_orders(kit, CAREFUL))
    kit.target.execute("SET lock_timeout = '5s'")
    kit.target.commit()
    with psycopg.connect(kit.url) as maintenance:
        maintenance.execute("LOCK orders_s2")
        place(kit, projection, store_ids="s s3")
        assert check(kit, projection).ok
        assert kit.rebuild(projection).lag == 0
        assert projection.forget("s3", kit.target)


@on("psycopg-connection")
@pytest.mark.parametrize("is_owner", [True, False])
def test_an_update_of_another_partition_is_found(kit: Kit, is_owner: bool) -> None:
    create_partitions(kit)
    place(kit, declare_orders(kit))
    if not is_owner:
        kit.change("GRANT ALL ON orders, pyesdb_checkpoint TO pg_write_all_data")
        kit.target.execute("SET ROLE pg_write_all_data")
        kit.target.commit()
    with pytest.raises(RebuildRefused, match="store's value"):
        check(kit, declare_orders(kit, CARELESS))
    assert kit.rebuild(declare_orders(kit, CAREFUL)).lag == 0

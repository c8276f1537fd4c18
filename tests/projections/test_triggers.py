"""An administrator's trigger stops no batch, but a rebuild needs its table to be declared."""

import pytest

from pyesdb import RequestError
from pyesdb.projections import RebuildRefused
from tests.support.projections.kits import Kit
from tests.support.projections.owning import (
    DATABASES,
    LIBRARIES,
    ORDERS,
    create,
    declare_orders,
    on,
    place,
    work,
)

AUDIT = "CREATE TABLE audit (n INTEGER)"
LOG = "INSERT INTO audit VALUES (1)"


def add_trigger(kit: Kit, table: str, statement: str, operation: str = "INSERT") -> None:
    trigger = f"CREATE TRIGGER on_{table} AFTER {operation} ON {table} FOR EACH ROW"
    if kit.schema:
        body = f"$$ BEGIN {statement}; RETURN NULL; END $$"
        kit.change(f"CREATE FUNCTION on_{table}() RETURNS trigger LANGUAGE plpgsql AS {body}")
        kit.change(f"{trigger} EXECUTE FUNCTION on_{table}()")
    else:
        kit.change(f"{trigger} BEGIN {statement}; END")


def count(kit: Kit, table: str) -> int:
    return kit.rows(f"SELECT count(*) FROM {table}")[0][0]


@LIBRARIES
def test_an_audit_trigger_stops_only_a_rebuild(kit: Kit) -> None:
    create(kit, ORDERS, AUDIT)
    place(kit, projection := declare_orders(kit))
    add_trigger(kit, "orders", LOG)
    place(kit, projection)
    assert (count(kit, "orders"), count(kit, "audit")) == (8, 4)
    with pytest.raises(RebuildRefused, match=r"also_writes\('audit'\)"):
        kit.rebuild(projection)
    assert count(kit, "audit") == 4


@on("sqlite", "psycopg")
def test_a_worker_continues_while_the_audit_comes_and_goes(kit: Kit) -> None:
    create(kit, ORDERS, AUDIT, "CREATE TABLE archive (n INTEGER)")
    add_trigger(kit, "orders", LOG)
    add_trigger(kit, "audit", "INSERT INTO archive VALUES (1)")
    place(kit)
    assert work(kit, declare_orders(kit)) == []
    assert count(kit, "archive") == 4
    kit.change("DROP TRIGGER on_orders" + (" ON orders" if kit.schema else ""))
    kit.change("DROP TABLE audit")
    place(kit)
    assert work(kit, declare_orders(kit)) == []
    assert count(kit, "orders") == 8


@DATABASES
@pytest.mark.parametrize("table", ["tags", "pyesdb_checkpoint"])
def test_the_other_tables_of_a_batch_may_be_audited(kit: Kit, table: str) -> None:
    create(kit, ORDERS, AUDIT, "CREATE TABLE tags (n INTEGER)", "INSERT INTO tags VALUES (0)")
    projection = declare_orders(kit, "UPDATE tags SET n = :n")
    projection.also_writes("tags")
    place(kit, projection)
    add_trigger(kit, table, LOG, "UPDATE")
    place(kit, projection)
    assert count(kit, "orders") == 8
    assert count(kit, "audit")


@on("psycopg")
def test_a_partition_may_be_audited(kit: Kit) -> None:
    create(kit, f"{ORDERS} PARTITION BY LIST (id)", AUDIT)
    create(kit, "CREATE TABLE rest PARTITION OF orders DEFAULT")
    add_trigger(kit, "rest", LOG)
    place(kit, declare_orders(kit))
    assert count(kit, "audit") == 4


@DATABASES
def test_a_foreign_key_or_an_unrelated_trigger_excuses_no_handler(kit: Kit) -> None:
    create(kit, ORDERS, AUDIT, "CREATE TABLE notes (id TEXT REFERENCES orders)")
    add_trigger(kit, "notes", LOG)
    with pytest.raises(RequestError, match="writes table audit"):
        place(kit, declare_orders(kit, LOG))
    assert count(kit, "orders") == 0


def test_in_sqlite_a_trigger_excuses_only_its_own_tables(lite: Kit) -> None:
    create(lite, ORDERS, AUDIT, "CREATE TABLE other (n)")
    add_trigger(lite, "orders", LOG)
    with pytest.raises(RequestError, match="writes table other,"):
        place(lite, declare_orders(lite, "INSERT INTO other VALUES (1)"))

"""A constraint that fails only at the commit counts as a failure of the handlers."""

from typing import Any

import pytest
from sqlalchemy import event

from pyesdb import NewEvent
from pyesdb.projections import HandlerFailed
from tests.support.projections.kits import Kit
from tests.support.projections.owning import LIBRARIES, create, declare, on, work

DEFERRED = "DEFERRABLE INITIALLY DEFERRED"
KEY = f"REFERENCES customers {DEFERRED}"


def declare_sales(kit: Kit, constraint: str = KEY) -> Any:
    """The customer is "ada", and each event of the type Placed adds an invoice for her."""
    create(
        kit,
        "CREATE TABLE customers (id TEXT PRIMARY KEY, shop TEXT)",
        f"CREATE TABLE invoices (n INTEGER, shop TEXT, customer TEXT {constraint})",
    )
    if kit.kind == "alchemy-sqlite":
        event.listen(kit.target, "connect", lambda c, _: c.execute("PRAGMA foreign_keys = ON"))
    sales = declare(kit, "INSERT INTO invoices VALUES (:n, :shop, 'ada')", name="sales")
    insert = "INSERT INTO customers VALUES (:id, 's')"
    sales.on("Joined")(kit.handler(insert, lambda one: {"id": one.stream}))
    sales.owns("customers", store="shop")
    sales.owns("invoices", store="shop")
    return sales


def append(kit: Kit, stream: str, kind: str) -> None:
    kit.call(kit.store.append, stream, NewEvent(kind))


def erase_ada(kit: Kit, sales: Any) -> None:
    append(kit, "ada", "Joined")
    append(kit, "invoice", "Placed")
    kit.catch_up(sales)
    kit.call(kit.db.update_store, "s", allow_redaction=True)
    kit.call(kit.store.erase_person, "ada", streams=["ada"], reason="request 1")
    append(kit, "bob", "Joined")


def assert_continued(kit: Kit, status: Any) -> None:
    assert kit.rows("SELECT id FROM customers ORDER BY 1") == [("ada",), ("bob",)]
    assert status.loss == "outdated"
    assert "Make the handlers and foreign keys work without them" in status.error
    assert "--rebuild" not in status.error


@LIBRARIES
def test_a_store_continues_if_a_key_fails_after_an_erasure(kit: Kit) -> None:
    erase_ada(kit, sales := declare_sales(kit))
    assert_continued(kit, kit.catch_up(sales))


@on("alchemy-sqlite", "psycopg")
def test_a_worker_continues_until_corrected_handlers_drop_the_person(kit: Kit) -> None:
    erase_ada(kit, sales := declare_sales(kit))
    assert_continued(kit, *work(kit, sales))
    insert = "INSERT INTO invoices VALUES (:n, :shop, NULL)"
    corrected = declare(kit, insert, name="sales", version=1)
    corrected.on("Joined")(sales.handler("Joined"))
    corrected.ownership = sales.ownership
    assert work(kit, corrected) == []
    assert kit.rows("SELECT id FROM customers") == [("bob",)]


@on("psycopg")
def test_a_store_continues_if_a_deferred_trigger_fails_after_an_erasure(kit: Kit) -> None:
    sales = declare_sales(kit, "")
    create(
        kit,
        """CREATE FUNCTION require() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF NEW.customer NOT IN (SELECT id FROM customers) THEN RAISE 'unknown'; END IF;
        RETURN NULL; END $$""",
        f"CREATE CONSTRAINT TRIGGER require AFTER INSERT ON invoices {DEFERRED} "
        "FOR EACH ROW EXECUTE FUNCTION require()",
    )
    erase_ada(kit, sales)
    assert_continued(kit, kit.catch_up(sales))


@LIBRARIES
def test_the_error_of_a_batch_names_its_event(kit: Kit) -> None:
    sales = declare_sales(kit)
    append(kit, "bob", "Joined")
    append(kit, "invoice", "Placed")
    append(kit, "cy", "Joined")
    with pytest.raises(HandlerFailed, match="event 2"):
        kit.catch_up(sales)
    assert kit.rows("SELECT id FROM customers") == [("bob",)]

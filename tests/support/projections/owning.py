"""Projections with `owns`, whose handlers are a few statements, and two stores that feed them."""

import sqlite3
from typing import Any

import pytest

from pyesdb import NewEvent
from pyesdb.projections import AsyncProjection, Projection
from pyesdb.worker import AsyncWorker, Worker
from tests.support.projections.fixtures import marked
from tests.support.projections.kits import Kit

ORDERS = "CREATE TABLE orders (id TEXT PRIMARY KEY, shop TEXT, n INTEGER)"
PLACE = "INSERT INTO orders VALUES (:id, :shop, :n)"


def on(*kinds: str) -> Any:
    """Run a test with `kit` on these kinds of read models."""
    params = [marked(kind, {"sqlite", "sqlite-connection"}) for kind in kinds]
    return pytest.mark.parametrize("kit", params, indirect=True)


DATABASES = on("sqlite-connection", "psycopg")
LIBRARIES = on(
    *("sqlite-connection", "psycopg", "alchemy-sqlite", "alchemy-postgres"),
    *("django-sqlite", "django-postgres", "async-alchemy-postgres-asyncpg-session"),
)


def create(kit: Kit, *statements: str) -> None:
    """Create tables. A plain SQLite connection also enforces its foreign keys."""
    for statement in statements:
        kit.change(statement.replace("SERIAL", "SERIAL" if kit.schema else "INTEGER"))
    if isinstance(kit.target, sqlite3.Connection):
        kit.target.execute("PRAGMA foreign_keys = ON")


def declare(kit: Kit, *statements: str, name: str = "orders", **options: Any) -> Any:
    """Each event runs the statements, with `:shop`, its position `:n`, and a unique `:id`."""

    def bind(event: Any, statement: str) -> dict[str, Any]:
        values = {"id": f"{event.store}/{event.position}", "shop": event.store, "n": event.position}
        return {key: value for key, value in values.items() if f":{key}" in statement}

    def handle(tx: Any, event: Any) -> None:
        for statement in statements:
            kit.run_sql(tx, statement, **bind(event, statement))

    async def handle_async(tx: Any, event: Any) -> None:
        for statement in statements:
            await kit.run_sql(tx, statement, **bind(event, statement))

    projection: Any = (AsyncProjection if kit.is_async else Projection)(name, **options)
    projection.on("Placed")(handle_async if kit.waits else handle)
    return projection


def declare_orders(kit: Kit, *more: str, **options: Any) -> Any:
    """Each event inserts an order, and then runs further statements."""
    projection = declare(kit, PLACE, *more, **options)
    projection.owns("orders", store="shop")
    return projection


def place(kit: Kit, *projections: Any, store_ids: str = "s s2", count: int = 2) -> None:
    """Append events to the kit's store and to a neighbour, and let the projections catch up."""
    for store_id in store_ids.split():
        store = kit.call(kit.db.create_store, store_id, exist_ok=True)
        kit.call(store.append, "order", [NewEvent("Placed") for _ in range(count)])
        for projection in projections:
            kit.call(projection.catch_up, store, kit.target)


def check(kit: Kit, projection: Any, store_id: str = "s") -> Any:
    return kit.call(projection.check, kit.call(kit.db.store, store_id), kit.target)


def work(kit: Kit, *projections: Any) -> list[Any]:
    """Run a worker, and return the first projection's entries in `behind`."""
    worker: Any = (AsyncWorker if kit.is_async else Worker)(kit.db, prefix="s")
    for projection in projections:
        worker.projection(projection, into=kit.target)
    kit.call(worker.run_until_idle)
    return kit.call(worker.behind, projections[0].name)


def dump(kit: Kit, *tables: str) -> dict[str, list[str]]:
    """Return all rows of these tables and of the checkpoints."""
    names = *tables, "pyesdb_checkpoint"
    return {name: sorted(map(repr, kit.rows(f"SELECT * FROM {name}"))) for name in names}

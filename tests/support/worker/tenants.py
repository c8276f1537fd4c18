"""Tenants whose customers a projection with `owns` keeps in one SQLite file."""

import sqlite3
from contextlib import closing
from typing import Any
from unittest.mock import patch

from pyesdb import NewEvent
from pyesdb.engine.node.lifecycle import stores
from pyesdb.projections import AsyncProjection, Projection
from tests.support.worker.harness import Harness, result_of

TABLE = "CREATE TABLE IF NOT EXISTS customers (shop TEXT, name TEXT, PRIMARY KEY (shop, name))"


def execute(rig: Harness, statement: str, *values: object) -> list[Any]:
    with closing(sqlite3.connect(rig.into("all"), isolation_level=None, timeout=60)) as connection:
        return connection.execute(statement, values).fetchall()


def declare_customers(rig: Harness, way: str = "owns", version: int = 0) -> Any:
    """`way` is "owns", or "manual" for `owns` without `auto_rebuild`."""
    kind = AsyncProjection if rig.is_async else Projection
    projection: Any = kind("customers", version=version, auto_rebuild=way != "manual")
    projection.owns("customers", store="shop")
    projection.setup(lambda tx: tx.execute(TABLE))
    insert = "INSERT INTO customers VALUES (?, ?)"
    projection.on("Joined")(lambda tx, event: tx.execute(insert, (event.store, event.stream)))
    return projection


def new_worker(rig: Harness, way: str = "owns", version: int = 0, into: Any = None) -> Any:
    worker = rig.worker()
    worker.projection(declare_customers(rig, way, version), into=into or rig.into("all"))
    return worker


def join(rig: Harness, store_id: str, *names: str) -> None:
    store = rig.db.create_store(store_id, exist_ok=True)
    for name in names:
        store.append(name, NewEvent("Joined"))


def reuse_id(rig: Harness, store_id: str) -> Any:
    """Create a store whose id is in the trash, which a server of 0.7.0 always allows."""
    with patch.object(stores, "check_no_former_rows"):
        return rig.db.create_store(store_id)


def work(worker: Any) -> Any:
    result_of(worker.run_until_idle(timeout=100))
    return worker


def list_customers(rig: Harness, store_id: str) -> list[str]:
    execute(rig, TABLE)
    rows = execute(rig, "SELECT name FROM customers WHERE shop = ? ORDER BY 1", store_id)
    return [name for (name,) in rows]

"""An application for `pyesdb work` with two projections in the PostgreSQL database READ_MODEL."""

import os
from typing import Any

from pyesdb.projections import Projection
from pyesdb.worker import Worker

TABLES = """
CREATE TABLE customers (shop text, name text, PRIMARY KEY (shop, name));
CREATE TABLE visits (shop text, name text, count int, PRIMARY KEY (shop, name));
"""


def declare(table: str, statement: str) -> Projection:
    projection = Projection(table, auto_rebuild=True)
    projection.on("Joined")(lambda tx, event: tx.execute(statement, (event.store, event.stream)))
    projection.owns(table, store="shop")
    return projection


def new_worker(read_model: Any, database: Any = None) -> Worker:
    add = "INSERT INTO customers VALUES (%s, %s) ON CONFLICT DO NOTHING"
    count = (
        "INSERT INTO visits VALUES (%s, %s, 1) "
        "ON CONFLICT (shop, name) DO UPDATE SET count = visits.count + 1"
    )
    worker = Worker(database, prefix="t-")
    worker.projection(declare("customers", add), into=read_model)
    worker.projection(declare("visits", count), into=read_model)
    return worker


if "READ_MODEL" in os.environ:
    worker = new_worker(os.environ["READ_MODEL"])

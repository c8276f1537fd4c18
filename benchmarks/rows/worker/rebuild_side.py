"""The worker of `benchmarks.rebuild_statements`. It must also work with the latest release.

    python -m benchmarks.rows.worker.rebuild_side DATA ADDRESS WAY VERSION

It projects all stores, and ends. An order's row has the version that has written it.
"""

import sys
from typing import Any

import pyesdb
from pyesdb.projections import Projection
from pyesdb.worker import Worker

PREFIX, TYPE = "tenant-", "Placed"
USER = "/* user */"
"""Marks the statements of the program."""
TABLE = "CREATE TABLE orders (shop text, id text, version integer, PRIMARY KEY (shop, id))"
RESET, OWNS = "reset", "owns"


def main(data: str, address: str, way: str, version: str) -> None:
    """Run the worker until it is idle."""
    orders = Projection("orders", version=int(version), auto_rebuild=True)

    @orders.on(TYPE)
    def place(tx: Any, event: pyesdb.RecordedEvent) -> None:
        values = event.store, event.stream, int(version)
        tx.execute(f"{USER} INSERT INTO orders VALUES (%s, %s, %s)", values)

    def delete_orders(tx: Any, store_id: str) -> None:
        tx.execute(f"{USER} DELETE FROM orders WHERE shop = %s", (store_id,))

    if way == OWNS:
        orders.owns("orders", store="shop")
    else:
        orders.reset(delete_orders)
    with pyesdb.open(data, create=False) as db:
        worker = Worker(db, prefix=PREFIX)
        worker.projection(orders, into=address)
        worker.run_until_idle()


if __name__ == "__main__":
    main(*sys.argv[1:])

"""An automatic rebuild sends PostgreSQL a bounded number of statements for each tenant."""

import re

import pytest

import pyesdb
from pyesdb.projections import Projection
from pyesdb.worker import Worker
from tests.support.projections.fixtures import postgres  # noqa: F401  (a fixture)

TENANTS = 200
STATEMENT = re.compile(r"LOG:  (?:statement|execute [^:]+): (.*)")


def deploy(db, address: str, version: int) -> None:
    orders = Projection("orders", version=version, auto_rebuild=True)
    orders.owns("orders", store="shop")

    @orders.on("Placed")
    def place(tx, event) -> None:
        tx.execute("INSERT INTO orders VALUES (%s, %s, %s)", (event.store, event.stream, version))

    worker = Worker(db, prefix="tenant-")
    worker.projection(orders, into=address)
    worker.run_until_idle()


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_rebuild_needs_at_most_30_statements_for_a_tenant(data_dir, postgres) -> None:  # noqa: F811
    """The server's log gives the count, so it includes BEGIN, COMMIT and the worker's start."""
    import psycopg

    address = postgres.url(postgres.schema())
    with (
        pyesdb.open(data_dir, durability="os") as db,
        psycopg.connect(address, autocommit=True) as connection,
    ):
        connection.execute(
            "CREATE TABLE orders (shop text, id text, version integer, PRIMARY KEY (shop, id))"
        )
        for number in range(TENANTS):
            db.create_store(f"tenant-{number}").append("order", pyesdb.NewEvent("Placed"))
        deploy(db, address, version=1)
        start = postgres.log.stat().st_size
        deploy(db, f"{address}%20-clog_statement%3Dall", version=2)
        assert connection.execute("SELECT FROM orders WHERE version = 2").rowcount == TENANTS

    statements = STATEMENT.findall(postgres.log.read_bytes()[start:].decode())
    inserts = [text for text in statements if text.startswith("INSERT INTO orders ")]
    assert len(inserts) == TENANTS
    assert len(statements) - len(inserts) <= 30 * TENANTS

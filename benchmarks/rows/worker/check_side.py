"""The projections of `benchmarks.check_costs`, and the process that runs one of their operations.

    python -m benchmarks.rows.worker.check_side DATA ADDRESS SHAPE HANDLER OPERATION

It prints the process id of its backend, and waits for a line. It then runs the operation, prints
another line, and waits for the end of its input. Each event gives one row.
"""

import sys
from collections.abc import Sequence
from typing import Any

import pyesdb
from benchmarks.contestants.peers import postgres
from pyesdb import RecordedEvent
from pyesdb.projections import Projection

STORE, TYPE = "shop", "Sold"
FLAT, PATH = "one table", "path and generated key"
EACH, BATCH = "on", "on_batch"
TABLES = {
    FLAT: """CREATE TABLE orders (shop text, number bigint, item text, cents bigint,
        PRIMARY KEY (shop, number)) WITH (autovacuum_enabled = off)""",
    PATH: """CREATE TABLE orders (id bigserial PRIMARY KEY, shop text, number bigint, item text,
        cents bigint, UNIQUE (shop, number)) WITH (autovacuum_enabled = off);
    CREATE TABLE lines (id bigserial PRIMARY KEY, order_id bigint REFERENCES orders, number bigint,
        item text, cents bigint, UNIQUE (order_id, number)) WITH (autovacuum_enabled = off)""",
}
_EVENTS_PER_ORDER = 4
"""With a path, an order's first event gives its row, and each further one gives a line."""
_ORDER = "INSERT INTO orders (shop, number, item, cents) SELECT %s, * FROM {rows}"
_LINE = """INSERT INTO lines (order_id, number, item, cents)
SELECT (
    SELECT id FROM orders WHERE shop = %s AND number = sold.number - (sold.number - 1) %% {size}
), * FROM {rows}"""
_ONE = "(VALUES (%s::bigint, %s::text, %s::bigint)) AS sold (number, item, cents)"
_MANY = "unnest(%b::bigint[], %b::text[], %b::bigint[]) AS sold (number, item, cents)"


def _to_row(event: RecordedEvent) -> tuple[int, str, int]:
    data = event.json()
    return event.position, data["item"], data["cents"]


def declare(shape: str, handler: str) -> Projection:
    """`on` runs one statement for each event, and `on_batch` one for each table and batch."""
    source = _ONE if handler == EACH else _MANY
    insert_order = _ORDER.format(rows=source)
    insert_line = _LINE.format(rows=source, size=_EVENTS_PER_ORDER)

    def choose_statement(event: RecordedEvent) -> str:
        is_order = shape == FLAT or event.position % _EVENTS_PER_ORDER == 1
        return insert_order if is_order else insert_line

    def insert_one(tx: Any, event: RecordedEvent) -> None:
        tx.execute(choose_statement(event), (STORE, *_to_row(event)))

    def insert_many(tx: Any, events: Sequence[RecordedEvent]) -> None:
        for statement in insert_order, insert_line:
            if rows := [_to_row(event) for event in events if choose_statement(event) is statement]:
                tx.execute(statement, (STORE, *map(list, zip(*rows, strict=True))))

    projection = Projection("orders")
    if handler == EACH:
        projection.on(TYPE)(insert_one)
    else:
        projection.on_batch(TYPE)(insert_many)
    if shape == FLAT:
        projection.owns("orders", store="shop")
    else:
        projection.owns("orders", store="shop", generated=["id"])
        projection.owns("lines", store="order.shop", generated=["id"])
    return projection


def main(data: str, address: str, shape: str, handler: str, operation: str) -> None:
    """Run a check or a rebuild. A difference or a wrong count ends the process with an error."""
    projection = declare(shape, handler)
    with pyesdb.open(data, create=False) as db, postgres.driver().connect(address) as connection:
        store = db.store(STORE)
        events = store.stats().events
        print(connection.info.backend_pid, flush=True)
        sys.stdin.readline()
        if operation == "check":
            result = projection.check(store, connection)
            if not result.ok or result.rows != events:
                sys.exit(result.describe())
        elif (position := projection.rebuild(store, connection).position) != events:
            sys.exit(f"The rebuild has ended at {position} of {events} events.")
        print("done", flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    main(*sys.argv[1:])

"""The head office's report: one PostgreSQL table for all halls, if BOOKING_SALES_URL is set."""

import os
from typing import TYPE_CHECKING

from pyesdb import RecordedEvent
from pyesdb.projections import Projection

if TYPE_CHECKING:
    from psycopg import Connection

SALES_URL = os.environ.get("BOOKING_SALES_URL")

sales = Projection("sales", version=1)
sales.owns("sales", store="hall")


@sales.setup
def create_table(tx: Connection) -> None:
    """Run before the first event."""
    tx.execute(
        "CREATE TABLE IF NOT EXISTS sales "
        "(hall TEXT, course TEXT, step TEXT, bookings INT, PRIMARY KEY (hall, course, step))"
    )


@sales.on("PlaceReserved", "PlacePaid")
def count_booking(tx: Connection, event: RecordedEvent) -> None:
    """Count the bookings that have reached each step."""
    tx.execute(
        "INSERT INTO sales VALUES (%s, %s, %s, 1) "
        "ON CONFLICT (hall, course, step) DO UPDATE SET bookings = sales.bookings + 1",
        (event.store, event.body.course, event.type),
    )

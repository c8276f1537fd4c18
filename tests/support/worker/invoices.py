"""A worker whose projection fails at an invoice without a customer, for `pyesdb work`."""

from typing import Any

from pyesdb import select
from pyesdb.projections import Projection
from pyesdb.worker import Worker

invoices = Projection("invoices", version=3)
invoices.owns("invoices", store="store")


@invoices.setup
def create_table(tx: Any) -> None:
    tx.execute("CREATE TABLE IF NOT EXISTS invoices (store TEXT, customer TEXT NOT NULL)")


@invoices.on("InvoiceIssued")
def add(tx: Any, event: Any) -> None:
    tx.execute("INSERT INTO invoices VALUES (?, ?)", (event.store, event.json()["customer"]))


worker = Worker(prefix="tenant-", name="billing", release="2.4.1")
worker.projection(invoices, into="invoices.db")
worker.consumer("receipts", select.event_type("InvoicePaid"))(lambda _store, _event: None)

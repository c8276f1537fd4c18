"""The worker of the journey, for `pyesdb work`: a consumer and a projection for each store."""

import atexit
import os
import time
from typing import Any

from benchmarks.measuring import journey_ledger as ledger
from benchmarks.measuring.work import TYPES
from pyesdb import DeliveredEvent, RecordedEvent, Store, select
from pyesdb.projections import Projection
from pyesdb.projections.many_stores import model_cache
from pyesdb.worker import Worker

_WAIT_S = float(os.environ["JOURNEY_WAIT_S"])
_POSTGRES = os.environ.get(ledger.POSTGRES)
_COUNT = ledger.COUNT if _POSTGRES else ledger.COUNT.replace("%s", "?")
_consumed, _projected = ledger.open_marks(ledger.CONSUMER), ledger.open_marks(ledger.PROJECTION)

if os.environ.get(ledger.KEEP_S):
    model_cache.IDLE_S = float(os.environ[ledger.KEEP_S])

worker = Worker(prefix="tenant-")
orders = Projection("orders")
if _POSTGRES:
    orders.also_writes("orders")  # as in the peer's table, no column names the tenant
else:
    orders.owns("orders", store=None)


@worker.consumer("mails", select.event_type(*TYPES))
def send_mail(_: Store, event: DeliveredEvent) -> None:
    """Do nothing, or wait as for another service."""
    if _WAIT_S:
        time.sleep(_WAIT_S)
    os.write(_consumed, ledger.mark(event.stream, event.version))


@orders.setup
def create_table(tx: Any) -> None:
    """Create the table. PostgreSQL has it already, because two creations would conflict."""
    if not _POSTGRES:
        tx.execute(ledger.TABLE)


@orders.on(*TYPES)
def count(tx: Any, event: RecordedEvent) -> None:
    """Count the events of each order."""
    tx.execute(_COUNT, (event.stream,))
    os.write(_projected, ledger.mark(event.stream, event.version))


if _POSTGRES:
    from psycopg_pool import ConnectionPool

    _pool = ConnectionPool(_POSTGRES, open=True)
    atexit.register(_pool.close)  # its destructor would run too late to join its threads
    worker.projection(orders, into=_pool)
else:
    worker.projection(orders, into=ledger.read_model_of)

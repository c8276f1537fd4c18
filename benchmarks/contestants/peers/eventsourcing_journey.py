"""The journey with the `eventsourcing` library: all tenants share one table of PostgreSQL.

    python -m benchmarks.contestants.peers.eventsourcing_journey callers TENANTS
    python -m benchmarks.contestants.peers.eventsourcing_journey worker

The callers answer the requests of `journey_callers`. The worker has two of the library's
projection runners. One stands for the consumer, and records only its position.
"""

import os
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from uuid import UUID

from eventsourcing.application import Application
from eventsourcing.domain import Aggregate, event
from eventsourcing.persistence import Tracking
from eventsourcing.postgres import PostgresTrackingRecorder
from eventsourcing.projection import Projection, ProjectionRunner
from psycopg.conninfo import conninfo_to_dict

from benchmarks.measuring import journey_ledger as ledger
from benchmarks.measuring.work import BODIES, Body

THREADS = 4
"""The library has no asyncio API. More threads wait for its lock on the table."""


class Order(Aggregate):
    """An order of a tenant."""

    def __init__(self, id: UUID, tenant: str, body: Body) -> None:  # noqa: A002  (the library's)
        self._id, self.tenant, self.body = id, tenant, body

    @event("Changed")
    def change(self, body: Body) -> None:
        """Record the next step."""
        self.body = body


class Shop(Application[UUID]):
    """The application."""


class Orders(PostgresTrackingRecorder):
    """The read model."""

    def count(self, stream: str, tracking: Tracking) -> None:
        """Count an event, and record its position in the same transaction."""
        with self.datastore.transaction(commit=True) as cursor:
            self._insert_tracking(cursor, tracking)
            cursor.execute(ledger.COUNT, (stream,))


def _mark(stored: Any) -> bytes:
    return ledger.mark(stored.originator_id.hex, stored.originator_version - 1)


def work() -> None:
    """Run the consumer and the projection until the process is ended."""
    consumed, projected = map(ledger.open_marks, (ledger.CONSUMER, ledger.PROJECTION))

    class Mails(Projection[Orders]):
        def process_event(self, domain_event: Any, tracking: Tracking) -> None:
            os.write(consumed, _mark(domain_event))
            self.view.insert_tracking(tracking)

    class Counts(Projection[Orders]):
        def process_event(self, domain_event: Any, tracking: Tracking) -> None:
            self.view.count(domain_event.originator_id.hex, tracking)
            os.write(projected, _mark(domain_event))

    with (
        ProjectionRunner(application_class=Shop, projection_class=Mails, view_class=Orders),
        ProjectionRunner(
            application_class=Shop, projection_class=Counts, view_class=Orders
        ) as runner,
    ):
        runner.run_forever()


class Callers:
    """Threads that run commands for random tenants."""

    def __init__(self, tenants: list[str]) -> None:
        self.ledger, self._tenants = ledger.Ledger(), tenants
        self._shop, self._mutex = Shop(), threading.Lock()

    def handle(self, tenant: str) -> ledger.Order:
        """Load an order unless it is new, and store its next event."""
        with self._mutex:
            _, stream, version = chosen = self.ledger.begin(tenant)
        if version:
            order: Order = self._shop.repository.get(UUID(stream))
            order.change(BODIES[version])
        else:
            order = Order(UUID(stream), tenant, BODIES[0])
        self._shop.save(order)
        with self._mutex:
            self.ledger.record(chosen)
        return chosen

    def _wait_for_worker(self, backlog: int) -> None:
        while self.ledger.has_backlog(backlog):
            time.sleep(ledger.POLL_S)

    def run(self, seconds: float) -> tuple[int, float]:
        """Return the number of commands, and the time until the last one has been projected."""
        start, before, gate = time.perf_counter(), self.ledger.begun, threading.Lock()

        def repeat(_: int) -> None:
            while time.perf_counter() < start + seconds or self.ledger.begun == before:
                with gate:  # only one thread polls
                    self._wait_for_worker(ledger.BACKLOG_MAX)
                self.handle(random.choice(self._tenants))

        with ThreadPoolExecutor(THREADS) as pool:
            list(pool.map(repeat, range(THREADS)))
        self._wait_for_worker(1)
        return self.ledger.begun - before, time.perf_counter() - start


def call(count: int) -> None:
    """Answer requests until the input ends."""
    tenants = [f"tenant-{number}" for number in range(count)]
    callers = Callers(tenants)
    ledger.answer_requests(
        {
            "journey": callers.run,
            "delay": lambda probes: callers.ledger.delay_ms(
                random.choices(tenants, k=int(probes)), callers.handle
            ),
            "verify": callers.ledger.verify,
        }
    )


if __name__ == "__main__":
    address = conninfo_to_dict(os.environ[ledger.POSTGRES])
    os.environ |= {f"POSTGRES_{name.upper()}": str(value) for name, value in address.items()} | {
        "PERSISTENCE_MODULE": "eventsourcing.postgres",
        "POSTGRES_PASSWORD": "unused",
        "POSTGRES_POOL_SIZE": str(THREADS),
        # Its database functions insert without the table's lock, so the runners can skip events.
        "POSTGRES_ENABLE_DB_FUNCTIONS": "no",
    }
    if sys.argv[1] == "worker":
        work()
    else:
        call(int(sys.argv[2]))

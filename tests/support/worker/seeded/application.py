"""Two releases of an application.

| | release 1 | release 2 |
|---|---|---|
| the consumer `mails` | selects A | `mails-2` replaces it, and selects A and B |
| the consumer `audit`, with a timeout | selects everything | the same |
| the projection `ledger`, in one file for all stores | version 1 handles A | version 2: A and B |
| the projection `own`, in a file for each store | handles A and B | the same |

An event's `plan` says what the first call of each handler does. Later calls succeed.
`mails` runs in parallel batches, and a batch fails if one of its events has a plan left.
"""

import asyncio
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

from pyesdb import select
from pyesdb.projections import AsyncProjection, Projection
from pyesdb.worker import AsyncWorker, Defer, Worker
from tests.support.worker.seeded.journal import Journal, Record

TIMEOUT_S = 1.5
"""Longer than the time after which a worker detaches a call."""
SHORT_LEASE_S = 2.0
PAUSES_S = {"slow": 1.2, "late": SHORT_LEASE_S + 1}
"""How long `mails` takes: until its call is detached, or has lost a short lease."""


class Application:
    """With a `process`, the handlers follow the plans, and record their calls under that name."""

    def __init__(self, folder: Path, release: int, process: str = "") -> None:
        self._folder, self._release, self._process = folder, release, process
        self._journal = Journal(folder)

    def ledger_path(self, _store_id: str) -> Path:
        return self._folder / "ledger.db"

    def own_path(self, store_id: str) -> Path:
        return self._folder / f"own-{store_id}.db"

    def projections(self, kind: type[Any] = Projection) -> list[tuple[Any, Callable[[str], Path]]]:
        types = ("A", "B")[: self._release]
        ledger = kind("ledger", version=self._release, auto_rebuild=False)
        own = kind("own", auto_rebuild=False)
        return [
            (self._projection(ledger, types), self.ledger_path),
            (self._projection(own, ("A", "B")), self.own_path),
        ]

    def worker(self, *, is_async: bool = False) -> Any:
        worker: Any = (AsyncWorker if is_async else Worker)()
        to_handler = self._async_handler if is_async else self._handler
        options = {"max_retries": 1000, "batch": 3, "parallel": 3}
        if self._release == 1:
            mails = worker.consumer("mails", select.event_type("A"), **options)
        else:
            selector = select.event_type("A", "B")
            mails = worker.consumer("mails-2", selector, replaces="mails", **options)
        mails(self._batch_handler(to_handler("mails")))
        audit = worker.consumer("audit", select.everything, timeout=TIMEOUT_S, max_retries=1000)
        audit(to_handler("audit"))
        for projection, into in self.projections(AsyncProjection if is_async else Projection):
            worker.projection(projection, into=into)
        return worker

    def record(self, kind: Any, name: str, event: Any) -> None:
        reason = getattr(event, "last_reason", "")
        self._journal.add(Record(kind, self._process, name, event.store, event.position, reason))

    def _plan_path(self, name: str, event: Any) -> Path:
        return self._folder / f"{name}-{event.store}-{event.position}.used"

    def _take_plan(self, name: str, event: Any) -> str:
        """Return the event's plan for the first call of a handler in any process."""
        if plan := event.json()["plan"]:
            try:
                self._plan_path(name, event).touch(exist_ok=False)
            except FileExistsError:
                return ""
        return plan

    def _projection(self, projection: Any, types: tuple[str, ...]) -> Any:
        projection.owns("rows", store="store")

        @projection.setup
        def create(tx: Any) -> None:
            tx.execute("CREATE TABLE IF NOT EXISTS rows (store, position, secret, version)")

        @projection.on(*types)
        def add(tx: Any, event: Any) -> None:
            row = event.store, event.position, event.json()["secret"], projection.version
            tx.execute("INSERT INTO rows VALUES (?, ?, ?, ?)", row)
            if self._process:
                self.record("project", projection.name, event)
                if self._take_plan(projection.name, event) == "fail":
                    raise ValueError("planned")

        return projection

    def _begin_call(self, name: str, event: Any) -> float | Defer:
        """Record a call. Return how long it must pause, or its result."""
        plan = self._take_plan(name, event)
        if plan == "fail":
            self.record("fail", name, event)
            raise ValueError("planned")
        if plan == "defer":
            self.record("defer", name, event)
            return Defer(timedelta(seconds=0.2))
        if plan == "hang" and name == "audit":
            self.record("hang", name, event)
            return 86_400.0
        self.record("start", name, event)
        return PAUSES_S.get(plan, 0.0) if name == "mails" else 0.0

    def _batch_handler(self, handle_one: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
        def handle(store: Any, events: list[Any]) -> Any:
            if len(events) == 1:
                return handle_one(store, events[0])
            if any(e.json()["plan"] and not self._plan_path("mails", e).exists() for e in events):
                raise ValueError("planned")
            for event in events:
                self.record("start", "mails", event)
                self.record("done", "mails", event)
            return None

        return handle

    def _handler(self, name: str) -> Callable[[Any, Any], Defer | None]:
        def handle(_store: Any, event: Any) -> Defer | None:
            if isinstance(step := self._begin_call(name, event), Defer):
                return step
            time.sleep(step)
            self.record("done", name, event)
            return None

        return handle

    def _async_handler(self, name: str) -> Callable[[Any, Any], Any]:
        async def handle(_store: Any, event: Any) -> Defer | None:
            if isinstance(step := self._begin_call(name, event), Defer):
                return step
            await asyncio.sleep(step)
            self.record("done", name, event)
            return None

        return handle

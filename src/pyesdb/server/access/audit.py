"""Records refused requests in the audit, and merges them so that they cannot fill the disk.

The first refusal of a client is recorded at once. Later refusals are merged into one event, written
after a pause that grows from a second to an hour. All unauthenticated clients count as one client.
"""

import asyncio
import threading
import time
from collections import Counter
from dataclasses import dataclass, field
from datetime import datetime

from pyesdb.engine.node.catalog.actor import on_behalf_of
from pyesdb.engine.node.catalog.catalog import append_to_catalog
from pyesdb.engine.node.node import Node
from pyesdb.model.durations import to_datetime
from pyesdb.model.errors import PyesdbError
from pyesdb.model.versions import ANY
from pyesdb.runtime.concurrency.backoff import Backoff
from pyesdb.runtime.concurrency.shrinking_pool import ShrinkingPool
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import server_logger as logger
from pyesdb.server.access.rights import Identity

REFUSED = "AccessRefused"
PREFIX = "$refused-"
FIRST_S, LONGEST_S = 1.0, 3600.0
_DETAILS_MAX = 20
"""The maximum number of distinct hosts, and of distinct reasons, in one event."""
_OTHERS = "others"


@dataclass
class _ClientRefusals:
    """The refusals of one client since its last audit event was written."""

    count: int = 0
    since: datetime | None = None
    hosts: Counter[str] = field(default_factory=Counter[str])
    reasons: Counter[str] = field(default_factory=Counter[str])
    backoff: Backoff = field(default_factory=lambda: Backoff(FIRST_S, LONGEST_S))
    due_at: float = 0.0
    """When the next event may be written (monotonic seconds)."""
    is_scheduled: bool = False


class RefusalRecorder:
    """Collects and records the refusals of one server. Any thread may call `add`."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._mutex = threading.Lock()
        self._clients: dict[str, _ClientRefusals] = {}
        self._pool = ShrinkingPool(1, "pyesdb-refusals")

    def add(self, loop: asyncio.AbstractEventLoop, name: str, host: str, reason: str) -> None:
        """Count a refusal. `name` is the name of the client's token, or `model.access.UNKNOWN`."""
        now = time.monotonic()
        with self._mutex:
            refusals = self._clients.setdefault(name, _ClientRefusals())
            refusals.count += 1
            refusals.since = refusals.since or to_datetime(now_us())
            _count(refusals.hosts, host)
            _count(refusals.reasons, reason)
            if refusals.is_scheduled:
                return
            refusals.is_scheduled = True
            if now > refusals.due_at + LONGEST_S:
                refusals.backoff.reset()
            delay = max(0.0, refusals.due_at - now)

        def record() -> None:
            self._pool.submit(self._record, name)

        loop.call_soon_threadsafe(lambda: loop.call_later(delay, record))

    def _record(self, name: str) -> None:
        with self._mutex:
            refusals = self._clients[name]
            if not refusals.count:
                return
            data = {
                "count": refusals.count,
                "since": str(refusals.since),
                "hosts": dict(refusals.hosts),
                "reasons": dict(refusals.reasons),
            }
            host = next(iter(refusals.hosts))
            due_at = time.monotonic() + refusals.backoff.take()
            self._clients[name] = _ClientRefusals(backoff=refusals.backoff, due_at=due_at)
        try:
            with on_behalf_of(name, host, ""):
                append_to_catalog(self._node.system, PREFIX + name, ANY, REFUSED, data)
        except PyesdbError as error:
            logger.warning("%d refusals of %s were not recorded: %s", data["count"], name, error)

    def close(self) -> None:
        """Record the pending refusals."""
        self._pool.shutdown(wait=True)
        for name in list(self._clients):
            self._record(name)


def record_user_action(
    node: Node, identity: Identity, stream: str, kind: str, data: dict[str, object]
) -> None:
    """Record what a user has done in the console. Blocks until the entry is stored."""
    with on_behalf_of(identity.name, identity.host, "console"):
        append_to_catalog(node.system, stream, ANY, kind, data)


def _count(counter: Counter[str], key: str) -> None:
    counter[key if key in counter or len(counter) < _DETAILS_MAX else _OTHERS] += 1

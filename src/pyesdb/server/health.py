"""Tracks a server's health for readiness checks, gossip, event streams and native clients.

Health requests need no token. Therefore the answer names no store, and the local check runs
at most once per second.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import Executor
from contextlib import asynccontextmanager, suppress

from pyesdb.engine.node.node import Node
from pyesdb.engine.store.reading import answers
from pyesdb.model.errors import LeaderUnavailable, PyesdbError
from pyesdb.model.members import NodeHealth
from pyesdb.model.names import SYSTEM
from pyesdb.runtime.telemetry.log import server_logger as logger

CACHE_S = 1.0
"""How long the result of a check is cached."""
PATIENCE_S = 5.0
GRACE_S = 2.0
"""How long a call may continue during an outage. The delay is enough to send the local events, and
slows down a client that keeps reconnecting to this node."""


class HealthMonitor:
    """Holds the `NodeHealth`, and checks the thread pool, the directory and the catalog.

    A failed store or a full disk does not fail the check: other stores and reads still work. A
    halted catalog fails the check, whatever the cause, because the node then refuses access tokens.
    """

    def __init__(self, node: Node, pool: Executor) -> None:
        self._node, self._pool = node, pool
        self.record = NodeHealth()
        self.is_stopping = False
        """True once new clients and new calls are refused."""
        self.check_siblings: Callable[[], str] = str
        """Returns why another process of the server is not ready, or ""."""
        self._outage_since = 0.0
        self._listeners: dict[Callable[[], None], asyncio.AbstractEventLoop] = {}
        self._check: asyncio.Future[str] | None = None
        self._checked_at = 0.0
        self._logged_problem = ""

    def update(self, record: NodeHealth) -> None:
        """Replace the node's health record. May be called from any thread."""
        previous = self.record
        if not previous.outage:
            self._outage_since = time.monotonic()
        self.record = record
        if record.outage != previous.outage:
            for listener, loop in self._listeners.copy().items():
                with suppress(RuntimeError):  # the loop is closed
                    loop.call_soon_threadsafe(self._notify, listener)
        if record.problem != previous.problem:
            log = logger.warning if record.outage else logger.info
            log("The node is %s", f"not ready: {record.problem}" if record.problem else "ready")

    def _notify(self, listener: Callable[[], None]) -> None:
        if listener in self._listeners:
            listener()

    def listen(self, listener: Callable[[], None]) -> Callable[[], object]:
        """Call `listener` on this loop when an outage begins or ends. The result unsubscribes."""
        self._listeners[listener] = asyncio.get_running_loop()
        return lambda: self._listeners.pop(listener, None)

    @asynccontextmanager
    async def cancel_on_outage(self, started_at: float | None = None) -> AsyncGenerator[None]:
        """Cancel a block with LeaderUnavailable once its call has spent `GRACE_S` in an outage.

        `started_at` is the call's monotonic start time. If it is None, an outage refuses the block
        at once, because some clients switch nodes only after a refusal.
        """
        if started_at is None and (outage := self.record.outage):
            text = f"The call was refused, because {outage}. Use another node."
            raise LeaderUnavailable(text, retry_after=1.0)
        call_start = time.monotonic() if started_at is None else started_at
        loop, timeout, outage = asyncio.get_running_loop(), asyncio.timeout(None), ""

        def reschedule() -> None:
            nonlocal outage
            if not timeout.expired():
                outage = self.record.outage
                remaining_s = max(call_start, self._outage_since) + GRACE_S - time.monotonic()
                timeout.reschedule(loop.time() + remaining_s if outage else None)

        stop_listening = self.listen(reschedule)
        try:
            async with timeout:
                reschedule()
                yield
        except TimeoutError:
            if not timeout.expired():
                raise
            text = f"The call was interrupted, because {outage}. Repeat it on another node."
            raise LeaderUnavailable(text, retry_after=1.0) from None
        finally:
            stop_listening()

    async def problem(self, *, local: bool = False) -> str:
        """Return why the server is not ready, or "". `local` ignores the node's record."""
        if self.is_stopping:
            return "stopping"
        return ("" if local else self.record.problem) or await self._find_local_problem()

    async def _find_local_problem(self) -> str:
        loop = asyncio.get_running_loop()
        if self._check is None or (self._check.done() and loop.time() > self._checked_at + CACHE_S):
            self._checked_at = loop.time()
            self._check = loop.run_in_executor(
                self._pool, lambda: self.check_storage() or self.check_siblings()
            )
        done, _ = await asyncio.wait([self._check], timeout=PATIENCE_S)
        # Another request may have begun the next check meanwhile.
        problem = done.pop().result() if done else f"no query was answered for {PATIENCE_S:.0f} s"
        if problem != self._logged_problem:
            state = f"not ready: {problem}" if problem else "ready again"
            logger.warning("The server is %s", state)
            self._logged_problem = problem
        return problem

    def check_storage(self) -> str:
        """Check the directory and the catalog. Runs on the query pool, to detect a stuck pool."""
        node = self._node
        try:
            if not node.layout.file(SYSTEM).exists():
                return "the directory of the database is missing"
            node.system.peek(answers.head)
        except (PyesdbError, OSError) as error:
            logger.error("The catalog cannot be read: %s", error)
            return "the catalog cannot be read; the log says why"
        return "" if node.follows_catalog else "the catalog is out of date; the log says why"

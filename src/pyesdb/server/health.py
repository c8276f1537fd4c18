"""Reports whether a server can answer its clients, for load balancers and supervisors.

Anyone can request the check without a token. Therefore the answer names no store, and the check
runs at most once per second.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import Future
from typing import TYPE_CHECKING

from pyesdb.model.errors import PyesdbError
from pyesdb.model.names import SYSTEM
from pyesdb.store.reading import answers
from pyesdb.telemetry.log import logger

if TYPE_CHECKING:
    from pyesdb.server.calls.shared import Shared

FRESH_S = 1.0
"""How long the result of a check is cached."""
PATIENCE_S = 5.0


class Health:
    """Checks what all clients need: the thread pool, the directory and the catalog.

    A failed store or a full disk does not fail the check: other stores and reads still work.
    """

    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        self._check: asyncio.Future[str] | None = None
        self._began = 0.0
        self._reported = ""

    async def problem(self) -> str:
        """Return why the server is not ready, or "" if it is."""
        loop = asyncio.get_running_loop()
        if self._check is None or (self._check.done() and loop.time() > self._began + FRESH_S):
            self._began = loop.time()
            self._check = asyncio.wrap_future(self._begin())
        done, _ = await asyncio.wait([self._check], timeout=PATIENCE_S)
        found = self._check.result() if done else f"no query was answered for {PATIENCE_S:.0f} s"
        if found != self._reported:
            logger.warning("the server is %s", f"not ready: {found}" if found else "ready again")
            self._reported = found
        return found

    def _begin(self) -> Future[str]:
        check: Future[str] = Future()

        def work() -> None:
            try:
                check.set_result(self._examine())
            except BaseException as error:  # noqa: BLE001  (raised by `problem`)
                check.set_exception(error)

        self._shared.pool.submit(work)
        return check

    def _examine(self) -> str:
        """Check the directory and the catalog.

        This runs on the query pool, so that it sees the same delays as a query.
        """
        node = self._shared.database.node
        try:
            if not node.layout.file(SYSTEM).exists():
                return "the directory of the database is missing"
            node.system.peek(answers.head)
        except (PyesdbError, OSError) as error:
            logger.error("the catalog cannot be read: %s", error)
            return "the catalog cannot be read; the log says why"
        return "" if node.follows_catalog else "the catalog is out of date; the log says why"

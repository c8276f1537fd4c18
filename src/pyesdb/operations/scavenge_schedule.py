"""Scavenges of all stores by a server, on a schedule.

A round begins at each multiple of the interval since 1970 (UTC). So a restart neither begins nor
postpones a round, and the nodes of a cluster agree on its time without any stored state.
"""

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager

import pyesdb
from pyesdb.concurrency.background import repeating
from pyesdb.embedded.database import node_of
from pyesdb.node.scavenging import is_worthwhile, scavenge
from pyesdb.telemetry.clock import now_us
from pyesdb.telemetry.log import logger

CHECK_S = 10.0
"""How often to check whether a round is due."""


class ScavengeSchedule:
    """Scavenges the stores that have something to remove, one after the other.

    `is_own(incarnation)` says whether this node is the one in its cluster that scavenges a store.
    """

    def __init__(
        self, db: pyesdb.Database, every_s: float, is_own: Callable[[int], bool] = lambda _: True
    ) -> None:
        self._db = db
        self._every_s = every_s
        self._is_own = is_own
        self._round = self._current_round()
        self._stop = threading.Event()

    def running(self) -> AbstractContextManager[None]:
        """Scavenge in the background until the end of the block."""
        check_s = min(CHECK_S, self._every_s)
        return repeating(self.scavenge_due, "pyesdb-scavenges", check_s, self._stop)

    def scavenge_due(self) -> list[str]:
        """Run a round if one is due, and return the ids of the scavenged stores."""
        current = self._current_round()
        if current == self._round:
            return []
        stores = self._db.list_stores().values()
        self._round = current
        done: list[str] = []
        for info in stores:
            if info.status == pyesdb.StoreStatus.FROZEN or not self._is_own(info.incarnation):
                continue
            try:
                if self._scavenge(info.store_id):
                    done.append(info.store_id)
            except pyesdb.DatabaseClosed:
                raise
            except pyesdb.PyesdbError as error:
                logger.error("The scavenge of store %s failed: %s", info.store_id, error)
        return done

    def _current_round(self) -> int:
        return int(now_us() / 1e6 // self._every_s)

    def _scavenge(self, store_id: str) -> bool:
        self._check_running()
        node = node_of(self._db)
        runtime = node.runtime(store_id)
        if not is_worthwhile(runtime):  # a scavenge commits, so the next backup would be a full one
            return False
        limit_s = runtime.config.timeout
        done = scavenge(node, runtime, limit_s, None, self._check_running, rewrite=None)
        logger.info("Scavenged store %s: %d events removed", store_id, done.events)
        if done.held_by:
            names = ", ".join(done.held_by)
            logger.warning("Store %s keeps hidden events for subscriptions: %s", store_id, names)
        return True

    def _check_running(self) -> None:
        if self._stop.is_set():
            raise pyesdb.DatabaseClosed

"""Reads all logs after the start of a node and once a day, to find entries that a replica has lost.

nats-server leaves out an entry whose checksum is wrong. It neither reports nor restores that entry.
Such a gap does no harm while other replicas have the entry, or when no node needs it any more. So
it is reported, and the log is shortened past it as soon as all nodes have applied that entry.
"""

from __future__ import annotations

import threading
import time
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

from pyesdb.concurrency.background import in_background
from pyesdb.model.errors import PyesdbError
from pyesdb.telemetry.log import logger

if TYPE_CHECKING:
    from pyesdb.cluster.logs.replication import LogSize, Replication
    from pyesdb.cluster.upkeep.truncation import Truncation

EVERY_S = 24 * 3600.0
CHECK_S = 30.0
"""The delay before the first check, and between retries."""
REPAIR_AGAIN_S = 600.0
"""All nodes examine all their copies for each attempt, and a node may be down for days."""
READS = 4
"""How often each part of a log is read for each of its replicas. A random one answers, so one
pass of one node misses a replica in about one of a hundred cases."""
PAUSE_S = 0.05
"""The pause before each read, which has 1 MiB at most."""


class LogScrubbing:
    """A thread that checks one log after the other."""

    def __init__(self, replication: Replication, truncation: Truncation) -> None:
        self._replication = replication
        self._truncation = truncation
        self._stopped = threading.Event()
        self._due = self._repair_due = 0.0
        self._gaps: dict[int, int] = {}
        """The last entry that a replica lacks, by the incarnation of its store."""

    def running(self) -> AbstractContextManager[None]:
        """Check the logs for the duration of a block."""
        return in_background(self._run, "pyesdb-log-scrubbing", self._stopped)

    def _run(self) -> None:
        while not self._stopped.wait(CHECK_S):
            try:
                if time.monotonic() >= self._due:
                    self.scrub()
                    self._due = time.monotonic() + EVERY_S
                if self._gaps and time.monotonic() >= self._repair_due:
                    self.repair()
                    self._repair_due = time.monotonic() + REPAIR_AGAIN_S
            except PyesdbError as error:
                logger.debug("the logs are not checked now: %s", error)
            except Exception:  # noqa: BLE001  (this thread must keep running)
                logger.exception("checking the logs")

    def scrub(self) -> None:
        """Read all logs, and report their gaps."""
        for log in self._replication.sizes(self._replication.streams(whole=True)):
            gap = self._last_gap(log)
            # a log that was shortened meanwhile seems to have one
            if gap and gap >= self._replication.first_entry(log.incarnation):
                self._gaps[log.incarnation] = gap
                logger.error(
                    "a replica of the log of store %s has lost entry %d. The log is shortened when "
                    "all nodes have applied that entry. Check the disks of the nodes",
                    log.store_id,
                    gap,
                )

    def _last_gap(self, log: LogSize) -> int:
        """The last entry that a replica leaves out although it has a later one; 0: none."""
        gap, first = 0, max(1, log.first)
        replicas = max(1, len(log.nodes))  # the log of a node that is alone names none
        while first <= log.last:
            reached = first - 1
            for _ in range(READS * replicas):
                if self._stopped.wait(PAUSE_S):
                    return 0
                numbers = self._replication.numbers_from(log.incarnation, first)
                gap = max(gap, last_gap(first, numbers))
                reached = max([reached, *numbers])
            if reached < first:  # the log was deleted, or no replica answers
                break
            first = reached + 1
        return gap

    def repair(self) -> None:
        """Shorten the logs past their gaps, as far as that is possible now."""
        logs = self._replication.sizes(self._replication.streams(whole=True))
        gaps = {log: self._gaps.get(log.incarnation, -1) for log in logs}
        left = self._truncation.remove_up_to({log: n for log, n in gaps.items() if n >= log.first})
        self._gaps = {log.incarnation: gaps[log] for log in left}


def last_gap(first: int, numbers: list[int]) -> int:
    """The last number that is missing in a list which should count up from `first`; 0: none."""
    expected = [first, *[number + 1 for number in numbers]]
    pairs = zip(numbers, expected, strict=False)
    return max([number - 1 for number, wanted in pairs if number > wanted], default=0)

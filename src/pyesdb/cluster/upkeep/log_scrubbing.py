"""Reads all logs after startup and once a day, to find entries that a log replica has lost.

nats-server silently skips an entry whose checksum is wrong, and does not restore it. The gap is
harmless while other replicas contain the entry, or once no node needs it. This module therefore
reports the gap, and truncates the log past the gap once all nodes have applied the entry. A shared
stream is retired instead. The damaged replica is not replaced: that would leave only two replicas
for a while, no node needs the lost entries, and a read does not reveal which replica answered.
"""

import threading
import time
from contextlib import AbstractContextManager

from pyesdb.cluster.logs.record_changes import retire_streams
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.logs.streams import LogSize, get_stream_key
from pyesdb.cluster.nats.replies import StreamInfo
from pyesdb.cluster.upkeep.truncation import LogTruncator
from pyesdb.engine.log.sharing import is_shared
from pyesdb.engine.node.context import Context
from pyesdb.runtime.concurrency.periodic import PeriodicTasks
from pyesdb.runtime.telemetry.log import cluster_logger as logger

EVERY_S = 24 * 3600.0
CHECK_S = 30.0
"""The delay before the first check, and between retries."""
REPAIR_RETRY_S = 600.0
"""The delay between repair attempts. It is long because each attempt makes all nodes examine all
their replicas, and a node may be down for days."""
READS = 4
"""How many times each part of a log is read, per replica.

A random replica answers each read, so there is about a 1 % chance that a node's pass never reads
that part from a given replica.
"""
PAUSE_S = 0.05
"""The minimum pause before each read. A read returns at most 1 MiB."""
_PAUSE_FACTOR = 20
"""Each pause is the last read's duration times this factor, because reading delays new entries.
The read's duration is capped at PAUSE_S, so a read that times out causes no long pause."""


class LogScrubber:
    """A task that checks the logs for gaps, one at a time."""

    def __init__(self, node: Context, replication: Replication, truncation: LogTruncator) -> None:
        self._node = node
        self._replication = replication
        self._truncation = truncation
        self._stopped = threading.Event()
        self._due = self._repair_due = 0.0
        self._gaps: dict[int, int] = {}
        """The last entry that a replica lacks, by store incarnation."""

    def running(self, tasks: PeriodicTasks) -> AbstractContextManager[None]:
        """Check the logs for the duration of a block."""
        return tasks.running("log scrubbing", self._check_if_due, CHECK_S, self._stopped)

    def _check_if_due(self) -> None:
        if time.monotonic() >= self._due:
            self.scrub()
            self._due = time.monotonic() + EVERY_S
        if self._gaps and time.monotonic() >= self._repair_due:
            self.repair()
            self._repair_due = time.monotonic() + REPAIR_RETRY_S

    def scrub(self) -> None:
        """Read all streams, and report their gaps."""
        for stream in self._replication.streams.fetch_infos(whole=True):
            if is_shared(get_stream_key(stream)):
                self._scrub_shared(stream)
            else:
                self._scrub_own(stream)

    def _scrub_shared(self, stream: StreamInfo) -> None:
        key = get_stream_key(stream)
        if gap := self._read_gap(key, self._replication.streams.describe(stream)._replace(first=1)):
            logger.error(
                "A replica of the shared stream %s has lost message %d, so its stores move to "
                "another stream. Check the disks of the nodes.",
                key,
                gap,
            )
            assert self._node.periods is not None
            retire_streams(self._node.periods.records, [key])

    def _scrub_own(self, stream: StreamInfo) -> None:
        messages = self._replication.streams.describe(stream)
        for log in self._replication.streams.list_sizes([stream]):  # none if its period ended
            gap = self._read_gap(get_stream_key(stream), messages)
            entry = log.last - messages.last + gap
            # a log that was truncated during the read only appears to have a gap
            if gap and entry >= self._replication.first_entry(log.incarnation):
                self._gaps[log.incarnation] = entry
                logger.error(
                    "A replica of the log of store %s has lost entry %d. The log is shortened when "
                    "all nodes have applied that entry. Check the disks of the nodes.",
                    log.store_id,
                    entry,
                )

    def _read_gap(self, key: str, log: LogSize) -> int:
        """Return the highest message number that a replica skips when read, or 0."""
        gap, first, read_s = 0, max(1, log.first), 0.0
        replicas = max(1, len(log.nodes))  # a single-node cluster's log lists no nodes
        while first <= log.last:
            reached = first - 1
            for _ in range(READS * replicas):
                if self._stopped.wait(max(PAUSE_S, _PAUSE_FACTOR * min(read_s, PAUSE_S))):
                    return 0
                began = time.monotonic()
                numbers = self._replication.streams.read_numbers(key, first)
                read_s = time.monotonic() - began
                gap = max(gap, find_last_gap(first, numbers))
                reached = max([reached, *numbers])
            if reached < first:  # the log was deleted, or no replica answers
                break
            first = reached + 1
        return gap

    def repair(self) -> None:
        """Truncate each log past its gap, unless a node may still need the missing entry."""
        streams = self._replication.streams
        logs = streams.list_sizes(streams.fetch_infos(whole=True))
        gaps = {log: self._gaps.get(log.incarnation, -1) for log in logs}
        gaps = {log: entry for log, entry in gaps.items() if entry >= log.first}
        self._gaps = {log.incarnation: gaps[log] for log in self._truncation.remove_up_to(gaps)}


def find_last_gap(first: int, numbers: list[int]) -> int:
    """Return the last number missing from a list that should count up from `first`, or 0."""
    expected = [first, *[number + 1 for number in numbers]]
    pairs = zip(numbers, expected, strict=False)
    return max([number - 1 for number, successor in pairs if number > successor], default=0)

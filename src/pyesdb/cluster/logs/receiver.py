"""Receives the entries that the servers republish, and passes them to the logs.

A republished message can be lost. A periodic check finds the missed entries, and the logs that
have no majority.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from nats.aio.msg import Msg

from pyesdb.cluster.logs.stream_log import StreamLink, StreamLog
from pyesdb.cluster.logs.streams import StreamManager, has_majority
from pyesdb.cluster.nats.connection import API_S, NatsConnection, to_stream_message
from pyesdb.cluster.nats.replies import StreamInfo
from pyesdb.engine.log.contract import State
from pyesdb.engine.log.sharing import is_shared
from pyesdb.model.errors import Unavailable
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import cluster_logger as logger

_CHECK_S = 2.0
"""How often to compare the last entry of each log with the entries that this node has received."""
_CHECKED_PER_S = 25
"""The maximum rate of log checks, unless a leader or the connection has changed."""
STALE_S = 10.0
"""A replica is stale once its log has had no majority for this long. Elections take less time."""
_UNRECORDED_MAX = 1000
_ELECTED = "$JS.EVENT.ADVISORY.STREAM.LEADER_ELECTED.*"


class _Outage(NamedTuple):
    """An interval during which this node has seen no majority for a log."""

    since: int
    """When the node last saw a majority (us)."""
    noticed: float
    """When the node first saw no majority (monotonic seconds)."""
    is_long: bool = False
    """Whether a check has found that the outage has lasted longer than STALE_S."""


class EntryReceiver:
    """Routes entries on the connection's thread. Other threads may read its public attributes."""

    def __init__(
        self, connection: NatsConnection, streams: StreamManager, last_entry: Callable[[int], int]
    ) -> None:
        self._connection = connection
        self._streams = streams
        self._last_entry = last_entry
        self.logs: dict[str, StreamLink[Any]] = {}
        """The streams that this node follows, by name."""
        self.last_entries: dict[int, int] = {}
        """Each log's last entry by incarnation, including stores that this node does not host."""
        self._unrecorded: dict[str, int] = {}
        """The last message number of each stream that this node's catalog does not name yet."""
        self.entry_listeners: list[Callable[[int], None]] = []
        self.reconnect_listeners: list[Callable[[], None]] = []
        self._check_at = 0.0
        """When the logs are next checked for missed entries (monotonic seconds)."""
        self._last_check = now_us()
        """When the last check for missed entries began."""
        self.outages: dict[str, _Outage] = {}
        """The logs that had no majority at the last check, by stream name."""

    def start(self) -> None:
        """Subscribe to entries and start the periodic check. Not for the connection's thread."""
        self._connection.on_connected = self._on_reconnected
        for subject, handler in (
            (f"{self._streams.prefix}.new.*", self._on_message),
            (_ELECTED, self._on_elected),
        ):
            self._connection.call(self._connection.subscribe(subject, handler), API_S)
        self._connection.start(self._check_periodically())

    def on_log_closed(self, log: StreamLog) -> None:
        """Stop following the stream of a log, unless a newer log follows that stream."""
        if self.logs.get(log.stream) is log:
            del self.logs[log.stream]

    def report_entry(self, incarnation: int) -> None:
        """Notify the listeners that the last entry of a log has changed."""
        for listener in self.entry_listeners:
            listener(incarnation)

    def _report_message(self, name: str, message: int) -> None:
        """Notify the listeners if this message is an entry of an open period."""
        incarnation, period = self._streams.parse_owner(name) or (0, None)
        if period is None:
            if len(self._unrecorded) >= _UNRECORDED_MAX:
                self._unrecorded.clear()
            self._unrecorded[name] = message
        elif period == self._streams.get_record(incarnation).current:
            self.last_entries[incarnation] = period.after + message
            self.report_entry(incarnation)

    def on_records_changed(self, incarnations: Iterable[int]) -> None:
        """Correct the last entries of logs whose periods have changed."""
        for incarnation in incarnations:
            if self._streams.get_record(incarnation).last is not None:
                self.last_entries.pop(incarnation, None)
            name = self._streams.to_name(incarnation, self._streams.get_newest_period(incarnation))
            if name in self._unrecorded:
                self._report_message(name, self._unrecorded.pop(name))
            else:
                self.report_entry(incarnation)

    async def _on_message(self, message: Msg) -> None:
        """Pass an entry to its log. Must not raise, because that would stop the NATS client."""
        try:
            key = message.subject.rpartition(".")[2]
            name, entry = f"{self._streams.prefix}-{key}", to_stream_message(message)
            log = self.logs.get(name)
            if log is not None:
                log.on_message(
                    entry._replace(number=log.after + entry.number) if log.after else entry
                )
            if not is_shared(key):
                self._report_message(name, entry.number)
        except Exception:  # noqa: BLE001
            logger.exception("Receiving an entry of %s failed.", message.subject)

    async def _on_elected(self, message: Msg) -> None:
        """Recheck the log: the old leader may have committed entries without republishing them."""
        log = self.logs.get(message.subject.rpartition(".")[2])
        if log is not None:
            self._check_at = 0.0
            log.resend()

    def _on_reconnected(self) -> None:
        """Repeat the requests that were lost with the connection, and find the missed entries."""
        for log in self.logs.values():
            log.resend()
        for listener in self.reconnect_listeners:
            listener()
        self._connection.start(self._poll_streams())

    async def _check_periodically(self) -> None:
        while True:
            await asyncio.sleep(_CHECK_S)
            try:
                if time.monotonic() >= self._check_at:
                    await self._poll_streams()
            except Unavailable as error:
                logger.debug("The logs cannot be listed: %s", error)
            except Exception:  # noqa: BLE001  (a lost entry would never be noticed)
                logger.exception("Comparing the logs failed.")

    async def _poll_streams(self) -> None:
        """Pass each stream's state to its log, so that the log reads any entries that it missed."""
        self._check_at = time.monotonic() + len(self.logs) / _CHECKED_PER_S
        unchecked = dict(self.logs)
        without_majority = set(unchecked)
        outage, began = _Outage(self._last_check, time.monotonic()), now_us()
        try:
            for stream in await self._streams.request_infos():
                name = stream.config.name
                is_followed = name in unchecked and is_shared(name.rpartition("-")[2])
                if has_majority(stream) or not (is_followed or self._streams.parse_owner(name)):
                    without_majority.discard(name)
                else:
                    without_majority.add(name)
                self._compare_last_entry(stream)
                log = unchecked.pop(name, None)
                if log is not None:
                    log.on_info(stream)
                    if log.status.state is State.UNCONFIRMED:
                        without_majority.add(name)
                    if self._streams.is_full(stream):
                        log.mark_full()
                    elif stream.cluster is None or stream.cluster.leader:
                        log.mark_available()
        finally:
            self._record_outages(without_majority, outage)
            self._last_check = began
            if unchecked or without_majority:
                self._check_at = 0.0

    def _compare_last_entry(self, stream: StreamInfo) -> None:
        """Report a stream's last entry if its republished message was lost."""
        name, last = stream.config.name, stream.state.last_seq
        owner = self._streams.parse_owner(name)
        if owner and owner[1].after + last > self._last_entry(owner[0]):
            self._report_message(name, last)

    def _record_outages(self, without_majority: Iterable[str], new: _Outage) -> None:
        """Record a new or continuing outage for each of these logs, and clear all other outages."""
        outages = {name: self.outages.get(name, new) for name in without_majority}
        self.outages = {
            name: old._replace(is_long=old.is_long or new.noticed - old.noticed >= STALE_S)
            for name, old in outages.items()
        }
        for name, outage in self.outages.items():
            if outage.is_long and name in self.logs:
                self.logs[name].expect_election()

"""Follows exactly the shared streams that the catalog names, and answers roll calls about them."""

from __future__ import annotations

import threading
from functools import partial
from typing import Any

from pyesdb.cluster.logs.disk_progress import DiskProgress
from pyesdb.cluster.logs.shared_check import TOPIC, Answer, Report, SharedQuestion
from pyesdb.cluster.logs.shared_stream import SharedStream, StreamContext
from pyesdb.cluster.logs.stream_log import StreamLink
from pyesdb.cluster.nats.replies import StreamInfo
from pyesdb.engine.log.contract import Batch, LogStatus, State
from pyesdb.engine.log.encoding import PLAIN, BatchCodec
from pyesdb.engine.log.part_log import PartLog
from pyesdb.engine.log.parts import PeriodKey
from pyesdb.engine.log.periods import Period
from pyesdb.engine.node.cluster.log_records import LogRecords
from pyesdb.model.commands import Close, catalog_command
from pyesdb.model.errors import Unavailable
from pyesdb.runtime.telemetry.clock import now_us

_READING_S = 30.0
_CLOSING_US = 5_000_000
"""How long `close_period` keeps sending. Its caller repeats it if necessary."""


class SharedStreams:
    """A node's shared streams. The public methods are thread-safe, and never wait for a server.

    The streams are registered in `links`, by name, on the connection's thread.
    """

    def __init__(
        self, node: StreamContext, links: dict[str, StreamLink[Any]], disk: DiskProgress
    ) -> None:
        self._disk = disk
        self._node = node
        self._links = links
        self._mutex = threading.Lock()
        self._records: LogRecords | None = None
        self._streams: dict[str, SharedStream] = {}

    async def listen(self) -> None:
        """Start answering roll calls."""
        await self._node.roll_call.serve(TOPIC, SharedQuestion, self._answer_roll_call)

    def follow(self, records: LogRecords) -> None:
        """Follow the streams that these records name, from now on."""
        self._records = records
        records.listeners.append(lambda _: self._reconcile())
        self._reconcile()

    def close(self) -> None:
        """Stop following all streams."""
        self._records = None
        self._reconcile()

    def log(
        self, store_id: str, incarnation: int, period: Period, codec: BatchCodec = PLAIN
    ) -> PartLog:
        """Return a new, unstarted log for a period. Raises Unavailable."""
        return PartLog(self._get_stream(period).logs, store_id, (incarnation, period.after), codec)

    def read_period(self, incarnation: int, period: Period) -> list[tuple[int, bytes]]:
        """See `SharedStream.read_period`. Unlike the other methods, this waits for the servers."""
        reading = self._get_stream(period).read_period((incarnation, period.after))
        return self._node.connection.call(reading, _READING_S)

    def close_period(self, incarnation: int, period: Period) -> None:
        """Send a `Close` for a store whose replicas cannot. Raises Unavailable."""
        logs = self._get_stream(period).logs
        sender = PartLog(logs, "", (incarnation, period.after))  # never started: it applies nothing
        sender.is_held = False
        close = catalog_command(Close, ("", 0), period.after, "")
        logs.sender.propose(sender, Batch([close], now_us() + _CLOSING_US))

    def _get_stream(self, period: Period) -> SharedStream:
        if period.stream not in self._streams:  # another listener may be called first
            self._reconcile()
        if (stream := self._streams.get(period.stream)) is None:
            raise Unavailable("The stream of the period is no longer recorded.")
        return stream

    def size(self, key: str) -> tuple[int, int]:
        """Return how many messages and bytes this node has read from a stream."""
        stream = self._streams.get(key)
        return (stream.logs.index.messages, stream.logs.index.bytes) if stream else (0, 0)

    def status(self, key: str) -> LogStatus:
        """The state of a stream; GONE if the catalog does not name the stream."""
        stream = self._streams.get(key)
        return stream.logs.status if stream else LogStatus(State.GONE)

    def is_unusable(self, key: str) -> bool:
        """Whether a stream has lost or cannot supply a message, so that its periods must end.

        This may be true on only one node, and only until the affected periods have ended.
        """
        stream = self._streams.get(key)
        return stream is not None and stream.is_unusable()

    def last_entry(self, incarnation: int, period: Period) -> int:
        """The last entry of an open period that this node has read, with or without a replica."""
        stream = self._streams.get(period.stream)
        return stream.logs.index.last_entry((incarnation, period.after)) if stream else period.after

    def indexed_since(self, key: str) -> float | None:
        """See `SharedStream.indexed_since`."""
        stream = self._streams.get(key)
        return stream.indexed_since if stream else None

    def is_indexed_under(self, key: str, info: StreamInfo) -> bool:
        """See `SharedStream.is_indexed_under`."""
        stream = self._streams.get(key)
        return stream is not None and stream.is_indexed_under(info)

    def unconfirmed_since(self, incarnation: int, period: Period) -> int | None:
        """Return when a period began to wait for the other replicas of its store (us)."""
        stream = self._streams.get(period.stream)
        return stream.check.unconfirmed_since((incarnation, period.after)) if stream else None

    def _reconcile(self) -> None:
        with self._mutex:
            records = self._records
            keys = set(records.shared_streams()) if records else set[str]()
            for key in self._streams.keys() - keys:
                self._node.connection.call_soon(self._close, self._streams.pop(key))
            for key in keys - self._streams.keys():
                self._streams[key] = SharedStream(self._node, key, partial(self._recorded_end, key))
                self._node.connection.call_soon(self._open, self._streams[key])

    # -- on the connection's thread

    def repeat_roll_calls(self, node: str) -> None:
        """Repeat the roll calls that have missed a node."""
        for stream in list(self._streams.values()):
            stream.check.hold_for_roll_call(node)
            stream.confirm()

    def _open(self, stream: SharedStream) -> None:
        self._links[stream.stream] = stream
        stream.open()

    def _close(self, stream: SharedStream) -> None:
        del self._links[stream.stream]
        stream.close()

    def _recorded_end(self, key: str, period: PeriodKey) -> int | None:
        records, (incarnation, after) = self._records, period
        ends = records.of(incarnation).ended_periods() if records else {}
        return next((end for p, end in ends.items() if (p.stream, p.after) == (key, after)), None)

    async def _answer_roll_call(self, question: SharedQuestion) -> Report | Answer:
        stream = self._streams.get(question.key)
        if stream is not None and stream.check.record_warnings(question):
            stream.resend()
        report, on_disk = Report([], []), dict[PeriodKey, str]()
        for period, store_id, _ in question.periods:
            if stream is not None and (log := stream.logs.started.get(period)):
                report.known.append((period, log.progress()))
            else:
                on_disk[period] = store_id
        stores = {period[0]: store_id for period, store_id in on_disk.items()}
        files = await self._disk.collect(question.roll, stores)
        for period in on_disk:
            if (progress := files.get(period[0])) is not None:
                report.known.append((period, progress))
            elif period[0] in files:
                report.reading.append(period)
        return report if question.roll else report.known

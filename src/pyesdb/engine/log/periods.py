"""A store's log as a series of periods, each in a stream of its own or in a shared stream.

A period ends at its first `Close`. The store then *sleeps* until the catalog records the stream of
the next period.

Invariants:
- No message after the first `Close` of a period is delivered.
- A batch is sent only to a stream that the catalog has recorded.
- A file never follows a period that began before the file's last `Close`.
- No delivery from a stream begins after the stream was abandoned.
"""

import sys
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple, Protocol

import msgspec

from pyesdb.engine.log.contract import Batch, Deliver, Log, LogStatus, State
from pyesdb.model.commands import Close, Command, Entry, Seal, catalog_command
from pyesdb.model.errors import PyesdbError, StoreFailed
from pyesdb.model.limits import EXPIRES_US
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import cluster_logger as logger

_RETRY_S = 0.2
"""The pause after a failed attempt to begin a period."""
_OPEN = LogStatus(State.OPEN)

OnDone = Callable[[PyesdbError | None], None]


class End(NamedTuple):
    """The last `Close` of a store. Its entry is 0 if there was none."""

    entry: int = 0
    successor: str = ""


class LogProgress(NamedTuple):
    """How much of its log a replica has applied."""

    entry: int = 0
    """The number of the last applied entry."""
    clock: int = 0
    """The latest timestamp of any applied entry (us); 0 if unknown."""
    closed: int = 0
    """The entry number of the last applied `Close`."""


class Period(msgspec.Struct, frozen=True, array_like=True):
    """A section of a log. Its nth batch in the stream is entry `after` + n."""

    stream: str
    after: int
    chain: bytes = b""
    """The chain hash at entry `after`; empty if unknown."""


FIRST = Period("", 0)
"""The period of a store that was created with a stream. That stream is named after the store's
incarnation, and each message's sequence number equals its entry number."""


class LogRecord(msgspec.Struct, frozen=True, array_like=True):
    """The catalog's record of a store's log."""

    version: int = 0
    """Increases with each change; 0 if the record has never changed."""
    periods: tuple[Period, ...] = ()
    """The periods whose streams may still exist, the oldest first."""
    last: int | None = 0
    """The last entry of a store that sleeps; None while its newest period is open."""
    chain: bytes = b""
    """The chain hash at entry `last`; empty if unknown."""
    traces: tuple[str, ...] = ()
    """The shared streams that may still contain data of periods that this record has dropped."""
    is_borrowed: bool = False
    """Whether the newest period began in a shared stream only because a node was missing."""

    @property
    def first(self) -> int:
        """The number of the last entry that is no longer in any stream."""
        return self.periods[0].after if self.periods else self.last or 0

    @property
    def closed(self) -> int:
        """The last entry of the last period that has ended."""
        return self.periods[-1].after if self.last is None else self.last

    @property
    def current(self) -> Period | None:
        """The open period."""
        return self.periods[-1] if self.last is None else None

    def get_period_ends(self) -> dict[Period, int]:
        """Return the last entry of each period that has ended."""
        ends = [*[period.after for period in self.periods[1:]], self.last]
        return {
            period: end for period, end in zip(self.periods, ends, strict=False) if end is not None
        }

    def contradicts(self, entry: int, chain: bytes) -> bool:
        """Return True if a period has ended at this entry with a different chain."""
        chains = {period.after: period.chain for period in self.periods} | {self.last: self.chain}
        return bool(chain) and chains.get(entry, b"") not in (b"", chain)

    def find_next_period(self, applied: int, closed: int) -> Period | None:
        """Return the period that contains entry `applied` + 1. `closed` is the file's last `Close`.

        After a power cut, this record may be older than the file. The record's open period has then
        ended, and the later messages of that stream are not entries.
        """
        started_periods = [period for period in self.periods if period.after <= applied]
        if not started_periods or started_periods[-1].after < closed:
            return None
        return started_periods[-1] if self.last is None or applied < self.last else None

    def ends_with(self, applied: int, closed: int) -> bool:
        """True if entry `applied` is the last entry that any recorded period will ever have."""
        if self.last is not None:
            return applied == self.last
        return applied == closed > self.periods[-1].after


class PeriodSource(Protocol):
    """The node operations that one store's log uses. No method waits for other nodes."""

    def record(self) -> LogRecord:
        """Return the newest known record. The node calls `advance` after a change."""
        ...

    def end(self) -> End:
        """Return the last `Close` in the store's file."""
        ...

    def chain(self, entry: int) -> bytes:
        """Return an entry's chain hash if it is the file's last entry, otherwise empty bytes."""
        ...

    def is_sealed(self) -> bool:
        """Return True if the store's file is sealed."""
        ...

    def seal_revision(self) -> int:
        """Return the revision at which the store's file was last sealed or unsealed."""
        ...

    def due(self) -> list[Command]:
        """Return the catalog's pending commands, which the store must apply first."""
        ...

    def is_abandoned(self, period: Period) -> bool:
        """Return True if this node has promised to apply no further entry of a period's stream."""
        ...

    def follow(self, period: Period, /) -> Log:
        """Return an unstarted log that follows a period's stream. Raises PyesdbError."""
        ...

    def open(self, record: LogRecord, after: int, on_done: OnDone) -> None:
        """Record a new period, unless the catalog's record is newer than `record`."""
        ...

    def catch_up(self, on_done: OnDone) -> None:
        """Apply everything that the catalog has committed before this call."""
        ...

    @property
    def status(self) -> LogStatus:
        """The state of the catalog's log."""
        ...

    def call_later(self, delay_s: float, function: Callable[[], None], /) -> None:
        """Call a function after a delay, on another thread."""
        ...


class PeriodLog:
    """A `log.contract.Log` that follows one period after another, and begins one when needed."""

    def __init__(self, source: PeriodSource) -> None:
        self._source = source
        self._mutex = threading.Condition()
        self._deliver: Deliver | None = None
        self._is_closed = False
        self._applied: int = 0
        self._clock: int = 0
        """The number and the time of the last entry that was delivered, or is being delivered."""
        self.end = End()
        """The last `Close` that was delivered, or is being delivered."""
        self._offered = 0
        """The high-water mark of `_applied`. A failed delivery rewinds only `_applied`."""
        self._starts = 0
        """How many times `start` was called."""
        self._following: tuple[Period | None, int] = None, 0
        """The period of `_stream`, and the value of `_starts` when it was chosen."""
        self._stream: Log | None = None
        self._batches: dict[Batch, Batch] = {}
        """Maps each unsettled batch to the batch that was last sent for it (see `_send`)."""
        self._close_batch: Batch | None = None
        """The `Close` that was sent to the current stream."""
        self._stays_awake = False
        """Whether to begin the next period even if no batch waits for it."""
        self._deliverer = 0
        """The thread that is delivering entries, or 0."""
        self._has_request = False
        """Whether a request to the catalog is in flight."""
        self._status = _OPEN
        """The status to report while the log follows no stream."""

    # -- the contract

    def start(self, applied: int, clock: int, deliver: Deliver) -> None:
        """See `log.contract.Log`."""
        with self._mutex:
            if self._is_closed:
                return
            self._applied, self._clock, self.end = applied, clock, self._source.end()
            self._offered = max(self._offered, applied)
            self._deliver = deliver
            self._starts += 1
        self.advance()

    def propose(self, batch: Batch) -> None:
        """See `log.contract.Log`."""
        with self._mutex:
            self._batches.setdefault(batch, batch)
            if stream := self._get_open_stream():
                self._send(stream, batch)
                return
        self.advance()

    def settle(self, batch: Batch) -> None:
        """See `log.contract.Log`."""
        with self._mutex:
            sent = self._batches.pop(batch, batch)
            if self._stream is not None:
                self._stream.settle(sent)

    def remind(self, delay_s: float) -> None:
        """See `log.contract.Log`. Switching to another stream ends the delay."""
        with self._mutex:
            if self._stream is None:
                self._source.call_later(0.0, self._notify)
            else:
                self._stream.remind(delay_s)

    @property
    def status(self) -> LogStatus:
        """See `log.contract.Log`. A sleeping store accepts batches if the catalog does.

        Before `start`, the log reports no outage, because an outage would prevent that start.
        """
        stream, period = self._stream, self._following[0]
        if stream is not None:
            status = stream.status
            if status.state is State.GONE and period in self._source.record().get_period_ends():
                return LogStatus(State.BEHIND, status.since)  # other nodes have its entries
            return status
        if self._status is _OPEN and self._starts:
            state, since, _ = self._source.status
            if state in (State.NO_LEADER, State.UNCONFIRMED, State.FULL, State.GONE):
                return LogStatus(state, since)
        return self._status

    def close(self) -> None:
        """See `log.contract.Log`."""
        with self._mutex:
            self._is_closed, self._deliver = True, None
            self._batches.clear()
            stream = self._stream
            while self._deliverer not in (0, threading.get_ident()) and not sys.is_finalizing():
                self._mutex.wait()
        if stream is not None:
            stream.close()

    # -- periods

    def end_period(
        self, successor: str = "", *, after: int | None = None, stay_awake: bool = False
    ) -> None:
        """Send `Close` to the open stream, if there is one. No later stream gets this `Close`.

        With `after`, only the period that began after that entry is ended. With `stay_awake`, the
        next period begins at once, unless the catalog fails or the store is sealed.
        """
        with self._mutex:
            if after is not None and (period := self._following[0]) and period.after != after:
                return
            stream, now = self._get_open_stream(), max(now_us(), self._clock)
            is_closing = self._close_batch is not None and self._close_batch.expires >= now
            if stream is not None and not is_closing:
                close = catalog_command(Close, ("", 0), self.end.entry, successor)
                self._close_batch, self._stays_awake = Batch([close], now + EXPIRES_US), stay_awake
                stream.propose(self._close_batch)

    def wait_for_delivery(self, timeout_s: float) -> bool:
        """Wait until no delivery is in progress. Returns False if that takes too long."""
        with self._mutex:
            return self._mutex.wait_for(lambda: not self._deliverer, timeout_s)

    def get_last_offered(self) -> int | None:
        """Return the last entry offered to the store, applied or not; None before `start`."""
        with self._mutex:
            return self._offered if self._starts else None

    def advance(self) -> None:
        """Follow the period with the next entry. If there is none, handle waiting batches."""
        with self._mutex:
            if self._deliver is None or self._deliverer:  # each delivery calls `advance` at its end
                return
            record, before = self._source.record(), (self._stream, self._status)
            period = record.find_next_period(self._applied, self.end.entry)
            is_new = (period, self._starts) != self._following
            if is_new or period is None:
                self._update_status(record)
            if is_new:
                self._follow(period if self._status.error is None else None)
            request = self._plan_request(record)
            if before != (self._stream, self._status):
                self._source.call_later(0.0, self._notify)
            old_stream = before[0] if before[0] is not self._stream else None
        if old_stream is not None:
            old_stream.close()
        if request is not None:
            request()

    def _follow(self, period: Period | None) -> None:
        self._following, self._stream, self._close_batch = (None, self._starts), None, None
        try:
            stream = None if period is None else self._source.follow(period)
        except PyesdbError as error:
            logger.debug("A period cannot be followed yet: %s", error)
            self._source.call_later(_RETRY_S, self.advance)
            return
        self._following, self._stream = (period, self._starts), stream
        if stream is not None:
            self._status, self._stays_awake = _OPEN, False
            stream.start(self._applied, self._clock, partial(self._on_entries, stream))
            for batch in self._batches:
                self._send(stream, batch)

    def _get_open_stream(self) -> Log | None:
        """Return the current stream, unless its `Close` has arrived or it is abandoned."""
        period = self._following[0]
        if period is not None and self._source.is_abandoned(period):
            return None
        is_open = period is not None and period.after >= self.end.entry and not self._is_closed
        return self._stream if is_open else None

    def _send(self, stream: Log, batch: Batch) -> None:
        """Send a batch, adding any settings that have changed since the batch was built.

        New settings do not wake a sleeping store, so any batch may have to carry them.
        """
        due = [command for command in self._source.due() if command not in batch.commands]
        sent = batch
        if due:
            sent = Batch([*due, *batch.commands], batch.expires)
        elif batch.on_current is not None:
            sent = Batch(batch.commands, batch.expires, partial(self._on_current, stream, batch))
        self._batches[batch] = sent
        stream.propose(sent)

    def _on_current(self, stream: Log, batch: Batch, last: int) -> None:
        """Answer barriers that a stream has confirmed. After a `Close`, the next period must."""
        with self._mutex:
            if stream is not self._get_open_stream():
                return
        if self._source.is_sealed():
            _refuse_as_sealed([batch])
        elif batch.on_current is not None:
            batch.on_current(last)

    def _on_entries(self, stream: Log, entries: Sequence[Entry]) -> None:
        """Deliver the entries of a stream, up to its first `Close`."""
        with self._mutex:
            deliver = self._deliver
            if deliver is None or stream is not self._stream:
                return
            before = self._applied, self._clock, self.end
            new_entries = self._take_new(entries) if self._following[1] == self._starts else []
            if new_entries:
                self._deliverer = threading.get_ident()
        if not new_entries:
            deliver(())
            return
        starts = self._starts
        try:
            deliver(new_entries)
        except BaseException:  # the stream delivers the entries again
            if starts == self._starts:
                self._applied, self._clock, self.end = before
            raise
        finally:
            with self._mutex:
                self._deliverer = 0
                self._mutex.notify_all()
            self.advance()

    def _take_new(self, entries: Sequence[Entry]) -> list[Entry]:
        """Select the new entries of the current period, and count them as delivered."""
        new_entries: list[Entry] = []
        for entry in entries:
            if entry.seq > self._applied and self._get_open_stream() is not None:
                new_entries.append(entry)
                self._applied, self._clock = entry.seq, max(self._clock, entry.time)
                self._offered = max(self._offered, entry.seq)
                if entry.commands and isinstance(last := entry.commands[-1], Close):
                    self.end = End(entry.seq, last.successor)
        return new_entries

    def _notify(self) -> None:
        if (deliver := self._deliver) is not None:
            deliver(())

    # -- without a stream

    def _update_status(self, record: LogRecord) -> None:
        now = now_us()
        self._batches = {batch: batch for batch in self._batches if batch.expires >= now}
        if record.contradicts(self._applied, self._source.chain(self._applied)):
            if self._status.state is not State.DIVERGED:
                error = StoreFailed(
                    f"A period of the log ended with a different entry {self._applied} than the "
                    "one that this node applied. This node keeps its replica, which may contain "
                    "events that no other node has."
                )
                self._status = LogStatus(State.DIVERGED, time.monotonic(), error)
        elif self._applied < record.first:
            if self._status.state is not State.BEHIND:
                self._status = LogStatus(State.BEHIND, time.monotonic())
        elif not self._batches or self._status.state is not State.NO_LEADER:
            self._status = _OPEN  # without waiting batches, no retry would end the outage

    def _plan_request(self, record: LogRecord) -> Callable[[], None] | None:
        """Return the next step for the waiting batches, usually a request to the catalog."""
        batches = list(self._batches)
        is_needed = batches or self._stays_awake
        if self._stream is not None or self._has_request or not is_needed or self._status.error:
            return None
        if not record.ends_with(self._applied, self.end.entry):  # the catalog is not current
            return None
        if self._source.is_sealed() and not _has_new_seal(batches, self._source.seal_revision()):
            # the replicas in the trash would miss a new period
            self._batches, self._stays_awake = {}, False
            return partial(_refuse_as_sealed, batches)
        self._has_request = True
        if not self._stays_awake and all(batch.on_current for batch in batches):
            return partial(self._source.catch_up, partial(self._on_caught_up, batches))
        return partial(self._source.open, record, self._applied, self._on_catalog_reply)

    def _on_caught_up(self, batches: list[Batch], error: PyesdbError | None) -> None:
        """Answer barriers without an entry, if the store still sleeps."""
        with self._mutex:
            applied = self._applied
            is_current = self._source.record().ends_with(applied, self.end.entry)
            is_current &= not (self._deliverer or self._status.error or self._source.is_sealed())
        for batch in batches if is_current and error is None else ():
            if batch.on_current is not None:
                batch.on_current(applied)
        self._on_catalog_reply(error)

    def _on_catalog_reply(self, error: PyesdbError | None) -> None:
        if error is not None:
            logger.debug("A sleeping store cannot be woken yet: %s", error)
            self._source.call_later(_RETRY_S, partial(self._resume, State.NO_LEADER))
        else:
            self._resume(State.OPEN)

    def _resume(self, state: State) -> None:
        with self._mutex:
            self._has_request = False
            self._stays_awake &= state is State.OPEN
            if self._status.state not in (state, State.BEHIND, State.DIVERGED):
                self._status = _OPEN if state is State.OPEN else LogStatus(state, time.monotonic())
        self.advance()


def _refuse_as_sealed(batches: list[Batch]) -> None:
    for batch in batches:
        if batch.on_sealed is not None:
            batch.on_sealed()


def _has_new_seal(batches: list[Batch], revision: int) -> bool:
    """Return True if the batches contain a `Seal` that is newer than `revision`.

    Every node seals a removed store, so a repeated `Seal` often arrives after the `Close`.
    """
    commands = [command for batch in batches for command in batch.commands]
    return any(isinstance(command, Seal) and command.revision > revision for command in commands)

"""Caches and updates the catalog's log records (`log.periods.LogRecord`) on this node.

Invariants: `refresh` runs after each catalog entry, before the entry's calls are answered. If a
shared stream contains a store's data, the store's record lists the stream in its periods or traces,
unless the catalog no longer references the stream.
"""

import threading
from collections.abc import Callable, Collection
from functools import partial

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from pyesdb.engine.log import sharing
from pyesdb.engine.log.catalog_periods import to_log_record, to_period
from pyesdb.engine.log.periods import FIRST, LogRecord, OnDone, Period
from pyesdb.engine.log.sharing import SharedList, is_shared
from pyesdb.engine.machine.periods import LOG_RECORDS
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.engine.store.writing.pending import PostedCall
from pyesdb.model.calls.outcomes import Done, Refused, error_of
from pyesdb.model.commands import SHARED_LIST, Command, RecordLog, with_digest
from pyesdb.model.errors import Internal, PyesdbError
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.limits import EXPIRES_US, POSITION_MAX
from pyesdb.runtime.telemetry.clock import now_us

NEVER_WRITTEN = LogRecord()
ONLY_FIRST = LogRecord(periods=(FIRST,), last=None)
"""Default records: NEVER_WRITTEN for a store created without a stream, otherwise ONLY_FIRST."""

OnWritten = Callable[[bool | PyesdbError], None]
"""Called with True if a record was replaced, and with False if the catalog has a newer record."""

_decode = msgspec.msgpack.Decoder(LogRecord).decode
_decode_list = msgspec.msgpack.Decoder(SharedList).decode


def record_command(
    incarnation: int, record: LogRecord | SharedList, listed: SharedList | None = None
) -> RecordLog:
    """Build the command that stores `record` if the stored record still has `record.version`."""
    encoded, condition = msgspec.msgpack.encode(record), listed.version if listed else UNSET
    return with_digest(RecordLog, uuid7_bytes(), incarnation, record.version, encoded, condition)


def _list_shared_keys(record: LogRecord) -> set[str]:
    return {period.stream for period in record.periods if is_shared(period.stream)}


class LogRecords:
    """The log records of all stores. `streamless` and `id_of` come from the `Catalog`."""

    def __init__(
        self, system: StoreRuntime, streamless: Collection[int], id_of: Callable[[int], str]
    ) -> None:
        self._system = system
        self._streamless = streamless
        self.id_of = id_of
        self._mutex = threading.Lock()
        self.version = 0
        """The version of the newest record."""
        self._records: dict[int, LogRecord] = {}
        self._streamed_ids: set[int] = set()
        self._upkeep_ids: set[int] = set()
        self._owners: dict[str, tuple[int, Period]] = {}
        self.listed = SharedList()
        self._stores_by_stream: dict[str, set[int]] = {}
        """The incarnations that have a period in each shared stream."""
        self._shared_streams: frozenset[str] = frozenset()
        self.traced: set[str] = set()
        """The shared streams in use that a store has left, so that its record has their trace."""
        self.abandoned: set[str] = set()
        """Streams from which this process applies no more entries (`abandoned_streams`)."""
        self.listeners: list[Callable[[set[int]], None]] = []
        """Callbacks that receive the changed incarnations, and must not wait for other nodes."""

    def of(self, incarnation: int) -> LogRecord:
        """The record of a store's log. Never blocks."""
        if incarnation == 0:
            return to_log_record(self._system.applier.known.last_close)
        record = self._records.get(incarnation)
        return record or (NEVER_WRITTEN if incarnation in self._streamless else ONLY_FIRST)

    def owner(self, stream: str) -> tuple[int, Period] | None:
        """The incarnation and the period of a stream that is not shared. Never blocks."""
        catalog = to_period(self._system.applier.known.last_close)
        return (0, catalog) if stream == catalog.stream else self._owners.get(stream)

    def with_streams(self) -> set[int]:
        """The incarnations whose stored records have periods."""
        with self._mutex:
            return set(self._streamed_ids)

    def due_for_upkeep(self) -> set[int]:
        """Like `with_streams`, without the stores whose only period is open in a listed stream."""
        with self._mutex:
            return set(self._upkeep_ids)

    def shared_streams(self) -> frozenset[str]:
        """The shared streams that are listed, or that a period refers to. Never blocks."""
        return self._shared_streams

    def stores_in(self, key: str) -> set[int]:
        """The incarnations that have a period, open or ended, in a shared stream."""
        with self._mutex:
            return set(self._stores_by_stream.get(key, ()))

    def count_stores(self, key: str) -> int:
        """How many stores have a period in a shared stream. Never blocks."""
        return len(self._stores_by_stream.get(key, ()))

    def count_steps(self, key: str) -> int:
        """Count the catalog updates (period ends and drops) needed to empty a shared stream."""
        periods = [self.of(store).current for store in self.stores_in(key)]
        return len(periods) + sum(period.stream == key for period in periods if period)

    def has_room(self, key: str) -> bool:
        """Whether a shared stream has room for another store. Never blocks."""
        return self.count_stores(key) < sharing.PERIODS_MAX

    def streams_with_data(self, incarnation: int, entry: int = POSITION_MAX) -> set[str]:
        """The shared streams in use that may hold bytes of a store's entries up to `entry`."""
        with self._mutex:
            record = self.of(incarnation)
            earlier = {period.stream for period in record.periods if period.after < entry}
            return earlier.union(record.traces) & self._shared_streams

    @property
    def machine(self) -> int:
        """The cluster's machine version."""
        return self._system.applier.next_machine_version

    def now(self) -> int:
        """The earliest time (us) that the catalog's next entry can have, if clocks agree."""
        return max(now_us(), self._system.applier.known.clock)

    def refresh(self) -> None:
        """Read the records that have changed, and notify the listeners."""
        with self._mutex:
            is_current = self._system.applier.known.log_records == self.version
            rows = [] if is_current else self._system.peek(self._read_changes)
            for version, incarnation, encoded in rows:
                if incarnation == SHARED_LIST:
                    self._update_list(replace(_decode_list(encoded), version=version))
                else:
                    self._update_record(incarnation, replace(_decode(encoded), version=version))
                self.version = version
            if rows:  # last, because a stream may appear unused until all rows are read
                self._shared_streams = frozenset([*self.listed.streams, *self._stores_by_stream])
                self.traced &= self._shared_streams
        for listener in self.listeners if rows else ():
            listener({incarnation for _, incarnation, _ in rows} - {SHARED_LIST})

    def _read_changes(self, reader: Reader) -> list[tuple[int, int, bytes]]:
        if not self.version and LOG_RECORDS not in dict(reader.all("meta")):
            return []
        return reader.all("log_records_after", self.version)

    def _update_list(self, listed: SharedList) -> None:
        changed, self.listed = set(self.listed.streams) ^ set(listed.streams), listed
        for key in changed:
            for incarnation in self._stores_by_stream.get(key, ()):
                self._update_upkeep_sets(incarnation)

    def _update_record(self, incarnation: int, record: LogRecord) -> None:
        previous, shared = self._records.get(incarnation, NEVER_WRITTEN), _list_shared_keys(record)
        periods = {period.stream: period for period in record.periods if period.stream}
        self._owners |= {key: (incarnation, periods[key]) for key in periods.keys() - shared}
        for key in shared:
            self._stores_by_stream.setdefault(key, set()).add(incarnation)
        self._records[incarnation] = record
        self.traced.update(record.traces)
        for key in {period.stream for period in previous.periods}.difference(periods):
            self._owners.pop(key, None)
            if (stores := self._stores_by_stream.get(key)) is not None:
                stores.remove(incarnation)
                if not stores:
                    del self._stores_by_stream[key]
        self._update_upkeep_sets(incarnation)

    def _update_upkeep_sets(self, incarnation: int) -> None:
        record = self._records[incarnation]
        (self._streamed_ids.add if record.periods else self._streamed_ids.discard)(incarnation)
        sole_period = record.current if len(record.periods) == 1 else None
        if not record.periods or (sole_period and sole_period.stream in self.listed.streams):
            self._upkeep_ids.discard(incarnation)
        else:
            self._upkeep_ids.add(incarnation)

    def age_streams_of(self, incarnation: int, timeout_s: float) -> None:
        """Make the shared streams with a store's data retire by age. Raises PyesdbError.

        Call this before removing data, because the process may crash afterwards. Call it again
        after the removal, because the store may have entered another stream meanwhile.
        """
        keys = self.streams_with_data(incarnation)
        while any(map(self.listed.is_lasting, keys)):
            aging_list = self.listed.with_aging(keys, self.now())
            self._system.submit(record_command(SHARED_LIST, aging_list), timeout_s)
            self.refresh()

    # -- non-blocking requests

    def write(
        self,
        incarnation: int,
        record: LogRecord,
        on_done: OnWritten,
        until: int = POSITION_MAX,
        listed: SharedList | None = None,
    ) -> None:
        """Store `record` if its version is still current and the log's time is not past `until`.

        If `listed` is passed, the list must be unchanged, too. The traces are carried over.
        """
        previous = self.of(incarnation)
        dropped = {period.stream for period in previous.periods if period not in record.periods}
        if traces := {key for key in dropped.union(previous.traces) if is_shared(key)}:
            traces &= self.streams_with_data(incarnation)
        updated_record = replace(record, traces=tuple(sorted(traces)))
        self._post_until(record_command(incarnation, updated_record, listed), on_done, until)

    def write_list(self, listed: SharedList, on_done: OnWritten, until: int = POSITION_MAX) -> None:
        """Store the list if its version is still current and the log's time is not past `until`."""
        self._post_until(record_command(SHARED_LIST, listed), on_done, until)

    def retire(self, keys: Collection[str], on_done: OnWritten) -> None:
        """Remove shared streams from the list, unless the catalog has a newer list."""
        listed = self.listed
        remaining = listed.without(keys)
        if remaining == listed:
            on_done(True)  # noqa: FBT003
        else:
            self.write_list(remaining, on_done)

    def _post_until(self, command: RecordLog, on_done: OnWritten, until: int) -> None:
        self._post(replace(command, expires=min(until, self.now() + EXPIRES_US)), on_done)

    def catch_up(self, on_done: OnDone) -> None:
        """Apply all records that were committed before this call, then call `on_done`."""
        barrier = self._system.queue.barrier()
        self._post(barrier, lambda result: on_done(None if isinstance(result, bool) else result))

    def _post(self, command: Command, on_done: OnWritten) -> None:
        callbacks = [on_done]  # a call may be answered twice
        try:
            self._system.post(PostedCall(command, partial(self._on_answer, callbacks)))
        except PyesdbError as error:
            on_done(error)

    def _on_answer(self, callbacks: list[OnWritten], call: PostedCall) -> None:
        result: bool | PyesdbError
        if isinstance(call.outcome, Done):
            try:
                self.refresh()  # refresh again, so that the caller sees any error
                result = bool(call.outcome.value)
            except PyesdbError as error:
                result = error
        elif isinstance(call.outcome, Refused):
            result = error_of(call.outcome)
        elif isinstance(call.error, PyesdbError):
            result = call.error
        else:
            result = Internal(f"The catalog answered {call.error!r}.")
        if callbacks:
            callbacks.pop()(result)

"""This node's view of the catalog's records of logs (`log.periods.LogRecord`), and their changes.

Invariant: `refresh` runs after each entry of the catalog, before the entry's calls are answered.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from pyesdb.log.catalog_periods import period_of, record_of
from pyesdb.log.periods import FIRST, LogRecord, OnDone, Period
from pyesdb.machine.periods import LOG_RECORDS
from pyesdb.model.commands import Command, RecordLog, with_digest
from pyesdb.model.errors import Internal, PyesdbError
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.limits import EXPIRES_US, POSITION_MAX
from pyesdb.model.mutexes import new_lock
from pyesdb.model.outcomes import Done, Refused, error_of
from pyesdb.store.writing.pending import PostedCall
from pyesdb.telemetry.clock import now_us

if TYPE_CHECKING:
    from pyesdb.store.reader import Reader
    from pyesdb.store.runtime import StoreRuntime

NEVER_WRITTEN = LogRecord()
ONLY_FIRST = LogRecord(periods=(FIRST,), last=None)
"""The logs of stores without a record: created without a stream, and created with one."""

OnWritten = Callable[[bool | PyesdbError], None]
"""Called with True if a record was replaced, and with False if the catalog has a newer one."""

_decode = msgspec.msgpack.Decoder(LogRecord).decode


def recording(incarnation: int, record: LogRecord) -> RecordLog:
    """Return the command that replaces the record that has `record.version`."""
    encoded = msgspec.msgpack.encode(record)
    return with_digest(RecordLog, uuid7_bytes(), incarnation, record.version, encoded)


class LogRecords:
    """The records of all logs. `streamless` and `id_of` come from the `Catalog`."""

    def __init__(
        self, system: StoreRuntime, streamless: Collection[int], id_of: Callable[[int], str]
    ) -> None:
        self._system = system
        self._streamless = streamless
        self.id_of = id_of
        self._mutex = new_lock()
        self._version = 0
        self._records: dict[int, LogRecord] = {}
        """By incarnation."""
        self._with_streams: set[int] = set()
        self._owners: dict[str, tuple[int, Period]] = {}
        self.abandoned: set[str] = set()
        """The streams of which this process applies no further entry (`replicas.abandoning`)."""
        self.listeners: list[Callable[[set[int]], None]] = []
        """Called with the incarnations whose records have changed. They must not wait for nodes."""

    def of(self, incarnation: int) -> LogRecord:
        """The record of a store's log. It does not block."""
        if incarnation == 0:
            return record_of(self._system.applier.end)
        found = self._records.get(incarnation)
        return found or (NEVER_WRITTEN if incarnation in self._streamless else ONLY_FIRST)

    def owner(self, stream: str) -> tuple[int, Period] | None:
        """The incarnation and the period that a stream is recorded for. It does not block."""
        catalog = period_of(self._system.applier.end)
        return (0, catalog) if stream == catalog.stream else self._owners.get(stream)

    def with_streams(self) -> set[int]:
        """The incarnations whose stored records have periods."""
        with self._mutex:
            return set(self._with_streams)

    def now(self) -> int:
        """The time (us) that the catalog's next entry will have at least, if clocks agree."""
        return max(now_us(), self._system.applier.clock)

    def refresh(self) -> None:
        """Read the records that have changed, and notify the listeners."""
        with self._mutex:
            rows = self._system.peek(self._changed)
            for version, incarnation, encoded in rows:
                self._keep(incarnation, msgspec.structs.replace(_decode(encoded), version=version))
                self._version = version
        for listener in self.listeners if rows else ():
            listener({incarnation for _, incarnation, _ in rows})

    def _changed(self, reader: Reader) -> list[tuple[int, int, bytes]]:
        if not self._version and LOG_RECORDS not in dict(reader.all("meta")):
            return []
        return reader.all("log_records_after", self._version)

    def _keep(self, incarnation: int, record: LogRecord) -> None:
        former = self._records.get(incarnation, NEVER_WRITTEN).periods
        self._owners |= {one.stream: (incarnation, one) for one in record.periods if one.stream}
        self._records[incarnation] = record
        for period in set(former).difference(record.periods):
            self._owners.pop(period.stream, None)
        (self._with_streams.add if record.periods else self._with_streams.discard)(incarnation)

    # -- requests, which return at once

    def write(
        self, incarnation: int, record: LogRecord, on_done: OnWritten, until: int = POSITION_MAX
    ) -> None:
        """Replace the record that has `record.version`, unless the log's time is past `until`."""
        command = recording(incarnation, record)
        expires = min(until, self.now() + EXPIRES_US)
        self._post(msgspec.structs.replace(command, expires=expires), on_done)

    def catch_up(self, on_done: OnDone) -> None:
        """Get all records that were committed before this call."""
        barrier = self._system.queue.barrier()
        self._post(barrier, lambda found: on_done(None if isinstance(found, bool) else found))

    def _post(self, command: Command, on_done: OnWritten) -> None:
        once = [on_done]  # a call may be answered twice
        try:
            self._system.post(PostedCall(command, partial(self._answered, once)))
        except PyesdbError as error:
            on_done(error)

    def _answered(self, once: list[OnWritten], call: PostedCall) -> None:
        found: bool | PyesdbError
        if isinstance(call.outcome, Done):
            try:
                self.refresh()  # again, so that an error is not lost
                found = bool(call.outcome.value)
            except PyesdbError as error:
                found = error
        elif isinstance(call.outcome, Refused):
            found = error_of(call.outcome)
        elif isinstance(call.error, PyesdbError):
            found = call.error
        else:
            found = Internal(f"the catalog answered {call.error!r}")
        if once:
            once.pop()(found)

"""Connects the log of one store to the catalog and the streams (`log.periods.PeriodSource`)."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from pyesdb.log.periods import End, LogRecord, OnDone, Period
from pyesdb.model.errors import PyesdbError

if TYPE_CHECKING:
    from pyesdb.log.contract import Log, Standing
    from pyesdb.model.commands import Command
    from pyesdb.node.log_records import LogRecords
    from pyesdb.node.replication import Replication, Spare
    from pyesdb.store.runtime import StoreRuntime


class StoreSource:
    """See `log.periods.PeriodSource`. `configure` gives a store the catalog's settings."""

    runtime: StoreRuntime
    """Set before the log is started."""

    def __init__(
        self,
        records: LogRecords,
        replication: Replication,
        catalog_log: Log,
        configure: Callable[[StoreRuntime], None],
    ) -> None:
        self._records = records
        self._replication = replication
        self._catalog_log = catalog_log
        self._configure = configure
        self._in_doubt: tuple[int, Spare] | None = None
        """A stream that the catalog may have recorded, and the entry after which it would begin."""

    def record(self) -> LogRecord:
        """See `log.periods.PeriodSource`."""
        return self._records.of(self.runtime.incarnation)

    def end(self) -> End:
        """See `log.periods.PeriodSource`."""
        return self.runtime.applier.end

    def chain(self, entry: int) -> bytes:
        """See `log.periods.PeriodSource`."""
        return self.runtime.applier.chain_after(entry)

    def is_sealed(self) -> bool:
        """See `log.periods.PeriodSource`."""
        return self.runtime.applier.sealed

    def sealing(self) -> int:
        """See `log.periods.PeriodSource`."""
        return self.runtime.applier.sealing

    def due(self) -> list[Command]:
        """See `log.periods.PeriodSource`."""
        return self.runtime.applier.due()

    def is_abandoned(self, period: Period) -> bool:
        """See `log.periods.PeriodSource`."""
        return period.stream in self._records.abandoned

    def follow(self, period: Period) -> Log:
        """See `log.periods.PeriodSource`.

        A catalog that has the period also has all settings that changed while the store slept.
        """
        self._configure(self.runtime)
        return self._replication.log(self.runtime.store_id, self.runtime.incarnation, period)

    def open(self, record: LogRecord, after: int, on_done: OnDone) -> None:
        """See `log.periods.PeriodSource`.

        After an error, the same stream is offered again. A node whose catalog keeps failing would
        otherwise leave several streams behind each second, for each store that waits.
        """
        taken = partial(self._record, record, after, on_done)
        begins, spare = self._in_doubt or (None, None)
        if spare is not None and begins == after and self._records.now() < spare.until:
            self._replication.retake_spare(self.runtime.incarnation, spare, taken)
        else:
            self._replication.take_spare(self.runtime.incarnation, taken)

    def _record(
        self, record: LogRecord, after: int, on_done: OnDone, spare: Spare | PyesdbError
    ) -> None:
        if isinstance(spare, PyesdbError):
            on_done(spare)
            return

        def written(found: bool | PyesdbError) -> None:  # noqa: FBT001
            if isinstance(found, PyesdbError):
                self._in_doubt = after, spare
            elif not found:
                newer = self.record()
                is_same = not newer.contradicts(after, self.chain(after))
                if newer.version > record.version and newer.ends_with(after, after) and is_same:
                    # Only an end or a deletion was recorded, so the store still needs a period.
                    self._record(newer, after, on_done, spare)
                    return
                if self._in_doubt != (after, spare):  # no two stores may get the same stream
                    self._replication.return_spare(self.runtime.incarnation, spare)
            on_done(None if isinstance(found, bool) else found)

        period = Period(spare.stream, after, record.chain or self.chain(after))
        opened = LogRecord(record.version, (*record.periods, period), None)
        self._records.write(self.runtime.incarnation, opened, written, spare.until)

    def catch_up(self, on_done: OnDone) -> None:
        """See `log.periods.PeriodSource`."""
        self._records.catch_up(on_done)

    @property
    def standing(self) -> Standing:
        """See `log.periods.PeriodSource`."""
        return self._catalog_log.standing

    def later(self, delay_s: float, function: Callable[[], None]) -> None:
        """See `log.periods.PeriodSource`."""
        call_later(delay_s, function)


def call_later(delay_s: float, function: Callable[[], None]) -> None:
    """Call a function after a delay, on a new thread."""
    timer = threading.Timer(delay_s, function)
    timer.name, timer.daemon = "pyesdb-period", True
    with suppress(RuntimeError):  # the interpreter is shutting down
        timer.start()

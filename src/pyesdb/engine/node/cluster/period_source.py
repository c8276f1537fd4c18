"""Connects the log of one store to the catalog and the streams (`log.periods.PeriodSource`)."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial

from pyesdb.engine.log.contract import Log, LogStatus
from pyesdb.engine.log.encoding import PLAIN
from pyesdb.engine.log.periods import End, LogRecord, OnDone, Period
from pyesdb.engine.node.cluster.log_records import LogRecords
from pyesdb.engine.node.cluster.replica_keys import ReplicaKey
from pyesdb.engine.node.cluster.replication import Replication
from pyesdb.engine.node.cluster.waking import OwnStreamWaker, SharedStreamWaker
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model.commands import Command
from pyesdb.model.errors import PyesdbError
from pyesdb.runtime.concurrency.relay import Relay
from pyesdb.runtime.concurrency.timer import timer


class StorePeriodSource:
    """See `log.periods.PeriodSource`. `configure` applies the catalog's settings to a store."""

    runtime: StoreRuntime
    """Set before the log is started."""
    key: ReplicaKey | None = None
    """The key of an encrypted store."""

    def __init__(
        self,
        records: LogRecords,
        replication: Replication,
        catalog_log: Log,
        configure: Callable[[StoreRuntime], None],
        shares: Callable[[int], bool],
        shared_waking: SharedStreamWaker,
    ) -> None:
        self._records = records
        self._replication = replication
        self._catalog_log = catalog_log
        self._configure = configure
        self._own_waking = OwnStreamWaker(records, replication)
        self._shares = shares
        self._shared_waking = shared_waking

    def record(self) -> LogRecord:
        """See `log.periods.PeriodSource`."""
        return self._records.of(self.runtime.incarnation)

    def end(self) -> End:
        """See `log.periods.PeriodSource`."""
        return self.runtime.applier.known.end

    def chain(self, entry: int) -> bytes:
        """See `log.periods.PeriodSource`."""
        return self.runtime.applier.known.get_chain_at(entry)

    def is_sealed(self) -> bool:
        """See `log.periods.PeriodSource`."""
        return self.runtime.applier.known.is_sealed

    def seal_revision(self) -> int:
        """See `log.periods.PeriodSource`."""
        return self.runtime.applier.known.seal_revision

    def due(self) -> list[Command]:
        """See `log.periods.PeriodSource`."""
        return self.runtime.applier.required_commands()

    def is_abandoned(self, period: Period) -> bool:
        """See `log.periods.PeriodSource`."""
        return period.stream in self._records.abandoned

    def follow(self, period: Period) -> Log:
        """See `log.periods.PeriodSource`.

        A catalog that has the period also has all settings that changed while the store slept.
        """
        self._configure(self.runtime)
        runtime, codec = self.runtime, PLAIN if self.key is None else self.key.codec
        return self._replication.log(runtime.store_id, runtime.incarnation, period, codec)

    def open(self, record: LogRecord, after: int, on_done: OnDone) -> None:
        """See `log.periods.PeriodSource`."""
        incarnation = self.runtime.incarnation
        try:
            shares = self._shares(incarnation)
        except PyesdbError as error:
            on_done(error)
            return
        waking = self._shared_waking if shares else self._own_waking
        waking.wake(incarnation, record, after, self.chain(after), on_done)

    def catch_up(self, on_done: OnDone) -> None:
        """See `log.periods.PeriodSource`."""
        self._records.catch_up(on_done)

    @property
    def status(self) -> LogStatus:
        """See `log.periods.PeriodSource`."""
        return self._catalog_log.status

    def call_later(self, delay_s: float, function: Callable[[], None]) -> None:
        """See `log.periods.PeriodSource`."""
        call_later(delay_s, function)


def call_later(delay_s: float, function: Callable[[], None]) -> None:
    """Call a function after a delay, on another thread. The function may block."""
    if delay_s > 0:
        timer().at(time.monotonic() + delay_s, partial(call_later, 0.0, function))
        return
    with suppress(RuntimeError):  # the interpreter is shutting down
        _process_relay(os.getpid()).submit(function)


@cache
def _process_relay(_pid: int) -> Relay:
    """Return one relay per process, because a forked child lacks its parent's threads."""
    return Relay("pyesdb-period")

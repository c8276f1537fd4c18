"""Creates the logs for a node's stores, and ends their periods on request."""

import os
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from queue import Empty, SimpleQueue
from typing import NamedTuple

from msgspec.structs import replace

from pyesdb.config.settings import SETTINGS
from pyesdb.engine.log import sharing
from pyesdb.engine.log.contract import Log, LogStatus
from pyesdb.engine.log.encoding import PLAIN
from pyesdb.engine.log.periods import End, LogRecord, OnDone, Period, PeriodLog
from pyesdb.engine.log.sharing import is_shared
from pyesdb.engine.node.catalog.catalog import Catalog
from pyesdb.engine.node.cluster.log_records import ONLY_FIRST, LogRecords, OnWritten
from pyesdb.engine.node.cluster.replica_keys import ReplicaKey
from pyesdb.engine.node.cluster.replication import Replication
from pyesdb.engine.node.cluster.waking import OwnStreamWaker, SharedStreamWaker
from pyesdb.engine.store.reading import progress
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.engine.store.writing.proposer import Proposer
from pyesdb.model.commands import Command
from pyesdb.model.errors import PyesdbError, StoreRemoved, Unavailable
from pyesdb.runtime.concurrency.relay import Relay
from pyesdb.runtime.concurrency.timer import timer

_POLL_S = 0.005


class Periods:
    """The periods of a node's stores. `configure` applies the catalog's settings to a store."""

    def __init__(
        self,
        system: StoreRuntime,
        catalog: Catalog,
        replication: Replication,
        configure: Callable[[StoreRuntime], None],
    ) -> None:
        self._system = system
        self._catalog = catalog
        self._runtimes: dict[int, list[weakref.ref[StoreRuntime]]] = {}
        """Runtimes by incarnation. A store recovered under another id may briefly have two."""
        self.replication = replication
        self.configure = configure
        self.awake_max: int = SETTINGS["max_awake_stores"].default
        self.raft_group: str = "auto"
        """The default for stores without a `raft_group` setting."""
        self.records = LogRecords(system, catalog.streamless, catalog.id_of)
        self.records.listeners.append(self._advance_logs)
        self.shared_waker = SharedStreamWaker(self.records, replication)
        self._mutex = threading.Lock()
        self._has_caught_up = self._is_catching_up = False
        self._position = 0
        """The position in the catalog up to which `_unrecorded` is complete."""
        self._unrecorded: set[int] = set()
        """The existing stores whose logs are still in their first period, without a record."""

    def source(self) -> StorePeriodSource:
        """Return the source for the log of a new runtime."""
        catalog = self._system.queue
        assert isinstance(catalog, Proposer)
        return StorePeriodSource(self, catalog.follower.log)

    def shares(self, incarnation: int) -> bool:
        """Whether a store's next period belongs in a shared stream. Raises PyesdbError."""
        stores = self._catalog.count()[0]  # first, because counting also reads new settings
        setting = self._raft_group(incarnation)
        is_large = stores > max(sharing.OWN_STORES_MAX, self.awake_max)
        return setting == "shared" or (setting == "auto" and is_large)

    def fits(self, incarnation: int, period: Period) -> bool:
        """Whether an open period may continue in its stream. Raises PyesdbError.

        If the number of stores has dropped, a store stays in its shared stream until it is retired.
        A store that has only borrowed its stream leaves when all nodes run. Until then, JetStream
        may place a new log on a stopped server, even if the others would be enough.
        """
        if not sharing.is_shared(period.stream):
            return not self.shares(incarnation)
        if self.records.of(incarnation).is_borrowed and not self.shares(incarnation):
            is_outage = self.replication.is_node_down() or self.lacks_nodes(incarnation)
            if not is_outage:
                return False
        return (
            period.stream in self.records.listed.streams
            and self._raft_group(incarnation) != "own"
            and sharing.parse_replicas(period.stream) == self.replication.log_replicas(incarnation)
        )

    def may_borrow(self, incarnation: int) -> bool:
        """Whether a store that does not share could begin a period in a shared stream now."""
        if self.records.machine < sharing.READY_SINCE or self._raft_group(incarnation) == "own":
            return False
        replicas = self.replication.log_replicas(incarnation)
        return bool(self.shared_waker.list_with_room(self.records.listed, replicas))

    def lacks_nodes(self, incarnation: int) -> bool:
        """Whether too few nodes run to give a new log of a store all its replicas."""
        return self.replication.count_running_nodes() < self.replication.log_replicas(incarnation)

    def _raft_group(self, incarnation: int) -> str:
        return self.replication.raft_group(incarnation) or self.raft_group

    def catch_up_once(self, timeout_s: float) -> None:
        """Apply the catalog's entries from before this process started. Raises Unavailable."""
        if not self._has_caught_up:
            self._system.catch_up(timeout_s)
            self._has_caught_up = True

    def confirm_catalog(self) -> bool:
        """Like `catch_up_once`, without blocking. Returns whether the catalog has caught up."""
        if not (self._has_caught_up or self._is_catching_up):
            self._is_catching_up = True
            self.records.catch_up(self._on_caught_up)
        return self._has_caught_up

    def _on_caught_up(self, error: PyesdbError | None) -> None:
        if error is None:
            self._has_caught_up = True
        self._is_catching_up = False

    def with_streams(self) -> dict[int, LogRecord]:
        """The records of the logs that may have streams, by incarnation. Others are not visited."""
        return self._add_unrecorded(self.records.with_streams)

    def due_for_upkeep(self) -> dict[int, LogRecord]:
        """Like `with_streams`, without the stores whose only period is open in a listed stream."""
        return self._add_unrecorded(self.records.due_for_upkeep)

    def _add_unrecorded(self, recorded: Callable[[], set[int]]) -> dict[int, LogRecord]:
        with self._mutex:
            changed, self._position = self._catalog.changed_after(self._position)
            catalog, stored = self._catalog, recorded()
            self._unrecorded = {
                candidate
                for candidate in self._unrecorded.union([record.incarnation for record in changed])
                if self.records.of(candidate) is ONLY_FIRST and catalog.is_ready(candidate)
            }
            incarnations = self._unrecorded | stored
        return {incarnation: self.records.of(incarnation) for incarnation in incarnations}

    def attach(self, source: StorePeriodSource, runtime: StoreRuntime) -> None:
        """Connect a new runtime to its source and its record. Calls must not overlap."""
        source.runtime = runtime
        runtimes = [*self._list_runtimes(runtime.incarnation), runtime]
        self._runtimes[runtime.incarnation] = [weakref.ref(live) for live in runtimes]

    def _list_runtimes(self, incarnation: int) -> list[StoreRuntime]:
        runtimes = [reference() for reference in self._runtimes.get(incarnation, ())]
        return [runtime for runtime in runtimes if runtime is not None]

    def _advance_logs(self, changed: set[int]) -> None:
        for incarnation in changed:
            for runtime in self._list_runtimes(incarnation):
                log_of(runtime).advance()

    def end(self, runtime: StoreRuntime, deadline: float) -> int:
        """End the period that contains the store's last applied entry, unless it has ended.

        Returns the number of the period's last entry, once this node has applied the entry and the
        catalog has recorded the end. Raises Unavailable at the `deadline` (monotonic).
        """
        entry, log = runtime.peek(progress.last_applied), log_of(runtime)
        answers: SimpleQueue[bool | PyesdbError] = SimpleQueue()
        while True:
            record = self.records.of(runtime.incarnation)
            ends = [*[period.after for period in record.periods], record.last or 0]
            end = min([boundary for boundary in ends if boundary >= entry], default=None)
            if end is not None and runtime.peek(progress.last_applied) >= end:
                return end
            if error := runtime.end_error or runtime.health.problem:
                raise error
            if self._catalog.is_erased(runtime.incarnation):
                raise StoreRemoved(f"Store {runtime.store_id!r} was removed.")
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0 or runtime.health.is_halted:
                raise Unavailable(
                    f"The log of store {runtime.store_id!r} does not answer. Try again later."
                )
            if log.end.entry < entry:
                log.end_period()
            if self.record_end(runtime, answers.put):
                with suppress(Empty):
                    answers.get(timeout=remaining_s)
            time.sleep(_POLL_S)

    def record_end(self, runtime: StoreRuntime, on_done: OnWritten) -> bool:
        """Ask the catalog to mark a store asleep if its period has closed; return True if sent."""
        record, close_entry = self.records.of(runtime.incarnation), log_of(runtime).end.entry
        if record.last is not None or not record.ends_with(close_entry, close_entry):
            return False
        state = runtime.peek(progress.read_last_state, is_brief=True)
        if state.seq != close_entry:
            return False
        sleeping_record = replace(record, last=close_entry, chain=state.chain)
        self.records.write(runtime.incarnation, sleeping_record, on_done)
        return True


def log_of(runtime: StoreRuntime) -> PeriodLog:
    """The log of a replicated store."""
    queue = runtime.queue
    assert isinstance(queue, Proposer)
    assert isinstance(queue.follower.log, PeriodLog)
    return queue.follower.log


class RaftGroupCensus(NamedTuple):
    """The awake stores and the shared streams, as one node's catalog records them."""

    kinds: dict[str, str]
    """The kind of Raft group of each awake store, by id: "own" or "shared"."""
    listed: int
    retired: int
    """The number of shared streams that accept no new periods, but are not deleted yet."""

    @property
    def shared_count(self) -> int:
        """The number of stores whose open period is in a shared stream."""
        return sum(kind == "shared" for kind in self.kinds.values())


def take_census(periods: Periods | None, catalog: Catalog) -> RaftGroupCensus | None:
    """Count the Raft groups without visiting streamless stores; None outside a cluster."""
    if periods is None:
        return None
    kinds = {
        catalog.id_of(incarnation): "shared" if is_shared(log.current.stream) else "own"
        for incarnation, log in sorted(periods.with_streams().items())
        if log.current
    }
    listed = periods.records.listed.streams
    retired = periods.records.shared_streams().difference(listed)
    return RaftGroupCensus(kinds, len(listed), len(retired))


class StorePeriodSource:
    """Connects one store's log to the catalog and the streams; see `log.periods.PeriodSource`."""

    runtime: StoreRuntime
    """Set before the log is started."""
    key: ReplicaKey | None = None
    """The key of an encrypted store."""

    def __init__(self, periods: Periods, catalog_log: Log) -> None:
        self._periods = periods
        self._records = periods.records
        self._catalog_log = catalog_log
        self._own_waker = OwnStreamWaker(periods.records, periods.replication)

    def record(self) -> LogRecord:
        """See `log.periods.PeriodSource`."""
        return self._records.of(self.runtime.incarnation)

    def end(self) -> End:
        """See `log.periods.PeriodSource`."""
        return self.runtime.applier.known.last_close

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

        If the catalog has recorded the period, it also has all settings changed during the sleep.
        """
        self._periods.configure(self.runtime)
        runtime, codec = self.runtime, PLAIN if self.key is None else self.key.codec
        return self._periods.replication.log(runtime.store_id, runtime.incarnation, period, codec)

    def open(self, record: LogRecord, after: int, on_done: OnDone) -> None:
        """See `log.periods.PeriodSource`.

        A store borrows a shared stream instead of beginning a log that lacks a replica.
        """
        periods = self._periods
        incarnation = self.runtime.incarnation
        try:
            shares = periods.shares(incarnation)
        except PyesdbError as error:
            on_done(error)
            return
        chain = self.chain(after)
        wake_shared = partial(periods.shared_waker.wake, incarnation, record, after, chain, on_done)
        wake_own = partial(self._own_waker.wake, incarnation, record, after, chain)

        def borrow_if_failed(error: PyesdbError | None) -> None:
            if error is not None and periods.may_borrow(incarnation):
                wake_shared(is_borrowed=True)
            else:
                on_done(error)

        if shares:
            wake_shared()
        elif not periods.may_borrow(incarnation):
            wake_own(on_done)
        elif periods.lacks_nodes(incarnation):
            wake_shared(is_borrowed=True)
        else:
            wake_own(borrow_if_failed, needs_all=True)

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

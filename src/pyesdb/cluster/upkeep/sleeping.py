"""Puts idle stores to sleep when too many are awake, and deletes streams that no node needs.

Every step can be repeated, so any node may take it. A store's first node does so at once, and each
of its other nodes a little later.

Invariants:
- The stream of a period is deleted only after the catalog has recorded the period's end, and the
  store's nodes have synced that entry (`is_safe`).
- A period leaves its record only after its stream was deleted, unless the log is lost.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from itertools import takewhile
from typing import TYPE_CHECKING

from msgspec.structs import replace

from pyesdb.cluster.logs.comparison import same_history
from pyesdb.cluster.logs.spares import recordable_until
from pyesdb.cluster.peers import answers_of
from pyesdb.concurrency.background import repeating
from pyesdb.log.periods import FIRST, LogRecord, Period
from pyesdb.model.administration import ListCopies
from pyesdb.model.errors import DatabaseClosed, PyesdbError
from pyesdb.node.periods.periods import log_of
from pyesdb.node.replicas.copies import list_copies
from pyesdb.telemetry.log import logger

if TYPE_CHECKING:
    from pyesdb.cluster.logs.replication import Replication
    from pyesdb.cluster.members import Member
    from pyesdb.cluster.peers import Peers
    from pyesdb.model.results import CopyState
    from pyesdb.node.context import Context
    from pyesdb.store.runtime import StoreRuntime

EVERY_S = 0.1
CALM_S = 1.0
"""The time between two rounds while there is nothing to do."""
_VISITED_PER_S = 500
"""A round visits each log that has a stream, so rounds are further apart if there are many."""
TURN_S = 2.0
"""How long each node of a store waits for the node before it."""
IDLE_S = 2.0
"""A store that was written more recently stays awake, because it would wake again at once."""
EMPTY_S = 15.0
"""How long a period waits for its first entry. The call that woke the store may wait for an
election, and would otherwise land behind the `Close` and have to wake the store again."""
AWAY_S = 3600.0
"""How long a stream waits for all nodes of its store. Then a majority is enough."""
WAITING_MAX = 200
"""How many streams wait for all nodes. For the older ones, a majority is enough."""
EXCESS_MAX = 100
"""How many stores beyond `max_awake_stores` may keep their streams while others wait to wake."""
SWEEP_S = 30.0
"""How often to search for streams that the catalog has not recorded."""
_DELETE_TURNS = 15
"""A deletion makes all nodes sync a file, so a busy node gets more time before others repeat it."""
_DELETED_MAX = 16
"""How many stores one round examines for deletion. The nodes must sync them within `_ASK_S`."""
_ASK_S = 5.0
_AGAIN_MAX_S = 10.0
_ERASED = LogRecord(last=-1)
"""No copy ends with this entry, so none can begin a period."""

_Step = tuple[str, int, int]
"""What is to be done, the store's incarnation, and the entry after which its period began."""


def is_safe(
    last: int, hosts: Collection[str], copies: Mapping[str, CopyState], *, needs_all: bool
) -> bool:
    """True if all of a store's `hosts`, or a majority, have the same history up to entry `last`.

    `copies` are the synced replicas, by node.
    """
    found = [copies[host] for host in hosts if host in copies]
    whole = [copy for copy in found if copy.entry >= last and not copy.problem]
    agreeing = [sum(same_history(one, other) is not False for other in whole) for one in whole]
    return max(agreeing, default=0) >= (len(hosts) if needs_all else len(hosts) // 2 + 1)


def corrected(
    record: LogRecord, hosts: Collection[str], copies: Mapping[str, CopyState]
) -> LogRecord:
    """Return a record with the chains that most of a store's `hosts` have at its periods' ends.

    One node records an end without asking the others, and its replica may have diverged.
    """

    def agreed(entry: int, recorded: bytes) -> bytes:
        chains = [copies[host].marks.get(entry) for host in hosts if host in copies]
        most = [one for one in chains if one and chains.count(one) > max(1, len(hosts) // 2)]
        return most[0] if most and recorded else recorded

    periods = [replace(one, chain=agreed(one.after, one.chain)) for one in record.periods]
    return replace(record, periods=tuple(periods), chain=agreed(record.last or 0, record.chain))


def unused_streams(node: Context, streams: Collection[str], *, are_written: bool) -> list[str]:
    """Select the streams that the catalog does not record, and never will. Raises Unavailable.

    `streams` are keys that were listed before this call. A stream with messages (`are_written`) has
    been recorded before, so it does not wait for the time in its name.
    """
    assert node.periods is not None
    records = node.periods.records

    def is_unused(stream: str, now: int) -> bool:
        if stream.isdecimal():
            is_needed = FIRST in records.of(int(stream)).periods
            return stream != "0" and (not is_needed or node.catalog.erased(int(stream)))
        until = recordable_until(stream)
        return until is not None and (are_written or until < now) and records.owner(stream) is None

    if not any(is_unused(stream, records.now()) for stream in streams):
        return []
    node.system.catch_up(_ASK_S)
    clock = node.system.applier.clock  # no later entry has an earlier time
    records.refresh()
    return [stream for stream in streams if is_unused(stream, clock)]


class Sleeping:
    """A thread that ends periods and deletes their streams. `others` are the other nodes."""

    def __init__(
        self, node: Context, replication: Replication, peers: Peers, others: Sequence[Member]
    ) -> None:
        assert node.periods is not None
        self._node = node
        self._periods = node.periods
        self._records = node.periods.records
        self._replication = replication
        self._peers = peers
        self._others = others
        self._written: dict[int, tuple[int, float]] = {}
        """The last entry of each awake store, and when it was first seen (monotonic seconds)."""
        self._since: dict[_Step, float] = {}
        self._due: dict[_Step, float] = {}
        """Since when each step has been due: in the previous round, and in this round."""
        self._again: dict[int, float] = {}
        """When to ask again for the replicas of a store whose streams are still needed."""
        self._writing: set[int] = set()
        """The stores with a change of their record in flight."""
        self._earliest = self._next_round = 0.0
        """The earliest and the latest time for the next round (monotonic seconds)."""
        self._next_sweep = time.monotonic() + SWEEP_S
        self._changed = threading.Event()
        self._records.listeners.append(lambda _: self._changed.set())

    def running(self) -> AbstractContextManager[None]:
        """Do the work periodically, for the duration of a block."""
        return repeating(self._run_if_due, "pyesdb-sleeping", EVERY_S)

    def _run_if_due(self) -> None:
        now = time.monotonic()
        is_due = self._due or self._changed.is_set() or now >= self._next_round
        if self._periods.is_on and is_due and now >= self._earliest and not self._gives_way():
            self._changed.clear()
            self._next_round = now + CALM_S
            self.run()
            if now >= self._next_sweep:
                self._next_sweep = now + SWEEP_S
                self.sweep()

    def _gives_way(self) -> bool:
        """Whether to leave the servers to the stores that wait to wake, as after an election."""
        most = self._periods.awake_max + EXCESS_MAX
        return self._replication.lacks_spares() and len(self._periods.with_streams()) < most

    def run(self) -> None:
        """Take the next step for each log that has a stream."""
        self._since, self._due = self._since | self._due, {}
        self._records.refresh()
        logs = self._periods.with_streams()
        self._earliest = time.monotonic() + min(len(logs) / _VISITED_PER_S, CALM_S / 2)
        for incarnation in self._node.catalog.erased_among(logs):
            self._erase(incarnation, logs.pop(incarnation))
        self._end_periods({one: log.current for one, log in logs.items() if log.current})
        self._delete_streams(logs)
        self._since = {}

    def _waited_s(self, step: _Step) -> float:
        """Note that a step is due, and return for how long it has been."""
        now = time.monotonic()
        self._due[step] = self._since.get(step, now)
        return now - self._due[step]

    def _is_my_turn(self, step: _Step) -> bool:
        """Note that a step is due, and return whether the nodes before this one had their time."""
        placement = self._replication.placement
        before = (*placement.hosts(step[1]), placement.own).index(placement.own)
        return self._waited_s(step) >= before * TURN_S * (
            _DELETE_TURNS if step[0] == "delete" else 1
        )

    def _write(self, incarnation: int, record: LogRecord) -> None:
        self._writing.add(incarnation)
        self._records.write(incarnation, record, lambda _: self._writing.discard(incarnation))

    # -- ending periods

    def _end_periods(self, periods: Mapping[int, Period]) -> None:
        """Record the periods that have ended, and put the stores idle longest to sleep."""
        now, awake = time.monotonic(), dict[int, tuple[int, float]]()
        for incarnation, period in periods.items():
            runtime = self._runtime(incarnation)
            # read first, so that a `Close` does not count as a write
            entry = runtime.applier.newest if runtime else self._replication.last_entry(incarnation)
            if runtime is not None and log_of(runtime).end.entry > period.after:
                if self._is_my_turn(("record", incarnation, period.after)):
                    self._record_end(runtime)
            elif self._may_sleep(incarnation):
                known = self._written.get(incarnation)
                awake[incarnation] = known if known and known[0] == entry else (entry, now)
        self._written, most = awake, self._periods.awake_max
        if self._replication.is_low_on_spares():  # each store that sleeps may need one soon
            most += EXCESS_MAX
        idle_first = (
            sorted(awake, key=lambda one: (awake[one][1], one)) if len(awake) > most else []
        )
        for incarnation in idle_first[: len(awake) - most]:
            period, (entry, since) = periods[incarnation], awake[incarnation]
            is_mine = self._is_my_turn(("end", incarnation, period.after))
            is_empty = period != FIRST and entry <= period.after
            is_idle = now - since >= (EMPTY_S if is_empty else IDLE_S if most else 0.0)
            if is_mine and is_idle and (runtime := self._runtime(incarnation)):
                log_of(runtime).end_period()

    def _may_sleep(self, incarnation: int) -> bool:
        """A store with one replica stays awake, because its stream is its only other copy."""
        replicas = self._replication.placement.replicas_of(incarnation)
        return replicas > 1 and self._node.catalog.is_ready(incarnation)

    def _runtime(self, incarnation: int) -> StoreRuntime | None:
        found = self._node.running(self._node.catalog.id_of(incarnation))
        return found if found is not None and found.incarnation == incarnation else None

    def _record_end(self, runtime: StoreRuntime) -> None:
        incarnation = runtime.incarnation
        if incarnation in self._writing:
            return
        self._writing.add(incarnation)
        try:
            if self._periods.record_end(runtime, lambda _: self._writing.discard(incarnation)):
                return
        except DatabaseClosed:
            raise
        except PyesdbError as error:  # another node will record it
            logger.debug("the end of a period of %s is not recorded: %s", runtime.store_id, error)
        self._writing.discard(incarnation)

    # -- deleting streams

    def _delete_streams(self, logs: Mapping[int, LogRecord]) -> None:
        """Delete the streams of the ended periods that enough replicas have synced."""
        ended = {one: found for one, log in logs.items() if (found := log.ended())}
        waited = {
            (one, period): self._waited_s(("delete", one, period.after))
            for one, periods in ended.items()
            for period in periods
        }
        newest_first = sorted(waited, key=waited.__getitem__)
        patient = {key for key in newest_first[:WAITING_MAX] if waited[key] < AWAY_S}
        now = time.monotonic()
        self._again = {one: at for one, at in self._again.items() if at > now}
        due = [
            one
            for one, period in reversed(newest_first)
            if one not in self._writing
            and one not in self._again
            and self._is_my_turn(("delete", one, period.after))
        ]
        mine = list(dict.fromkeys(due))[:_DELETED_MAX]
        copies = self._copies(mine) if mine else {}
        unneeded: dict[int, list[Period]] = {}
        for one in mine:
            hosts, ends = self._replication.placement.hosts(one), ended[one]
            if (record := corrected(logs[one], hosts, copies[one])) != logs[one]:
                self._write(one, record)
                continue
            safe = {
                period
                for period, last in ends.items()
                if is_safe(last, hosts, copies[one], needs_all=(one, period) in patient)
            }
            if found := list(takewhile(safe.__contains__, ends)):
                unneeded[one] = found
            else:
                self._again[one] = now + min(waited[one, next(iter(ends))], _AGAIN_MAX_S)
        for one in self._replication.delete_periods(unneeded):
            record = self._records.of(one)  # a new period may have begun meanwhile
            left = tuple([period for period in record.periods if period not in unneeded[one]])
            self._write(one, replace(record, periods=left))

    def _copies(self, incarnations: Collection[int]) -> dict[int, dict[str, CopyState]]:
        """Make the nodes sync their replicas of some stores; returns them by store and node."""
        ids = tuple({self._node.catalog.id_of(one) for one in incarnations})
        wanted = ListCopies(durable=True, marks=True, removed=True, store_ids=ids)
        answers = answers_of(self._peers, self._others, wanted, _ASK_S)
        answers[self._replication.placement.own] = list_copies(self._node, wanted)
        found: dict[int, dict[str, CopyState]] = {one: {} for one in incarnations}
        for name, copies in answers.items():
            for copy in copies:
                found.get(copy.incarnation, {})[name] = copy
        return found

    def _erase(self, incarnation: int, log: LogRecord) -> None:
        """Delete the streams of an erased store. A late node may have begun another period."""
        is_mine = incarnation not in self._writing and self._is_my_turn(("erase", incarnation, 0))
        if is_mine and self._replication.delete_periods({incarnation: log.periods}):
            self._write(incarnation, replace(_ERASED, version=log.version))

    def sweep(self) -> None:
        """Delete the streams that the catalog has not recorded, and can no longer record.

        These are mostly the spares of nodes that have crashed.
        """
        streams = self._replication.stream_names()
        for stream in unused_streams(self._node, streams, are_written=False):
            self._replication.delete_stream(stream)

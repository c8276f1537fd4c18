"""Ends all periods in a shared stream that has vanished, or has lost a message.

A stream that has lost a message is deleted first, and then counts as vanished. Otherwise a node
that restarts could apply the stream's parts after their periods have ended.

Invariants:
- The stream is retired first, so no store wakes into it again.
- The stream is deleted only while all nodes answer, and only if each working store has a replica
  with all entries that the stream can still supply. Otherwise an operator accepts the loss
  (`lost_logs`).
- A period is removed from its log record only after every node has abandoned the stream, and one
  node has synced the period's last entry.
"""

from collections import Counter
from collections.abc import Mapping
from itertools import chain

from msgspec.structs import replace

from pyesdb.cluster.logs.comparison import build_sleep_record, choose_history
from pyesdb.cluster.logs.record_changes import retire_streams, write_records
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.peers import Peers, gather_answers
from pyesdb.engine.log.contract import State
from pyesdb.engine.log.parts import PartIndex
from pyesdb.engine.log.periods import LogRecord
from pyesdb.engine.node.context import Context
from pyesdb.engine.node.replicas.abandoned_streams import ANSWER_US, abandon_shared_stream
from pyesdb.engine.node.replicas.files import list_replicas
from pyesdb.model.calls.administration import AbandonSharedStream, ListCopies, Request
from pyesdb.model.errors import DatabaseClosed, PyesdbError, Unavailable
from pyesdb.model.limits import POSITION_MAX
from pyesdb.model.results import CopyState
from pyesdb.runtime.telemetry.log import cluster_logger as logger

STORES_MAX = 200
"""One request covers at most this many stores."""
TURN_ROUNDS = 3
"""How many rounds without progress each node waits for the preceding node."""
LEADERLESS_ROUNDS = 20
"""After this many rounds without a leader, a stream is retired."""
_ASK_S = 5.0


def drop_lost_stream(
    record: LogRecord, key: str, replicas: Mapping[str, CopyState]
) -> LogRecord | None:
    """Return a record that begins after its last period in a lost stream.

    `replicas` are synced, and keyed by node. Returns None unless a replica has applied that whole
    period. The other replicas are then copied, because the record lacks their next entry.
    """
    index = max(index for index, period in enumerate(record.periods) if period.stream == key)
    if record.periods[index] == record.current:
        return build_sleep_record(record, replicas)
    later = replace(record, periods=record.periods[index + 1 :])
    best = choose_history("", 0, replicas)
    return later if best.node and best.entry >= later.first else None


class SharedStreamRecovery:
    """Finds lost shared streams without visiting their stores."""

    def __init__(self, node: Context, replication: Replication, peers: Peers) -> None:
        assert node.periods is not None
        self._node = node
        self._records = node.periods.records
        self._replication = replication
        self._peers = peers
        self._leaderless: Counter[str] = Counter()
        """For how many rounds each listed stream has had no leader."""
        self._losses: dict[str, _LostStream] = {}
        """The streams that were lost in the previous round."""

    def run(self) -> None:
        """Advance the recovery of each stream that was found lost in two consecutive rounds.

        Raises PyesdbError if the catalog or the log servers do not answer.
        """
        before, self._losses = self._losses, {}
        vanished, is_unusable = self._find_vanished(), self._replication.shared.is_unusable
        lost = [
            key
            for key in self._records.shared_streams()
            if key in vanished or key in self._records.abandoned or is_unusable(key)
        ]
        self._losses = {key: before.get(key) or _LostStream() for key in lost}
        for key in filter(is_unusable, self._losses.keys() - before.keys()):
            logger.error(
                "The shared stream %s has lost entries, which this node may have applied. Keep "
                "this node's directory, and check the disks of all nodes.",
                key,
            )
        due = sorted(before.keys() & lost)
        if due:  # this node's catalog may still name a stream that was deleted as planned
            self._node.system.catch_up(_ASK_S)
        retire_streams(self._records, [*due, *self._find_leaderless_streams()])
        for key in filter(self._is_my_turn, due):
            try:
                if key not in vanished:
                    self._delete_stream(key)
                self._end_periods(key)
            except DatabaseClosed:
                raise
            except PyesdbError as error:
                self._log_obstacle(key, error)

    def _find_vanished(self) -> set[str]:
        logs, abandoned = self._replication, self._records.abandoned
        suspects = {
            key
            for key in self._records.shared_streams()
            if key in abandoned
            or logs.shared.is_unusable(key)
            or logs.shared.status(key).state is not State.OPEN
        }
        existing = logs.streams.list_keys() if suspects else []
        return set(filter(logs.streams.has_vanished, suspects.difference(existing)))

    def _find_leaderless_streams(self) -> list[str]:
        """Select the listed streams whose servers are down, although the catalog's log works."""
        is_open = self._node.system.health.log_state is State.OPEN
        listed = self._records.listed.streams if is_open else ()
        status = self._replication.shared.status
        keys = [key for key in listed if status(key).state is State.NO_LEADER]
        self._leaderless = Counter({key: self._leaderless[key] + 1 for key in keys})
        return [key for key in keys if self._leaderless[key] >= LEADERLESS_ROUNDS]

    def _is_my_turn(self, key: str) -> bool:
        """True if this node may try now. Nodes take turns, because each attempt syncs all nodes."""
        loss, stores = self._losses[key], self._records.count_stores(key)
        loss.idle_rounds = loss.idle_rounds + 1 if stores == loss.stores else 0
        loss.stores, placement = stores, self._replication.placement
        return stores > 0 and loss.idle_rounds >= TURN_ROUNDS * placement.nodes.index(placement.own)

    def _log_obstacle(self, key: str, obstacle: PyesdbError) -> None:
        if self._losses[key].obstacle != str(obstacle):
            self._losses[key].obstacle = str(obstacle)
            logger.error("The shared stream %s is lost, and stores wait for it: %s", key, obstacle)

    def _ask_others[T](self, request: Request[T]) -> dict[str, T]:
        """Return the answers of all other nodes. Raises Unavailable."""
        answers = gather_answers(self._peers, self._peers.others(), request, _ASK_S)
        if silent := [member.name for member in self._peers.others() if member.name not in answers]:
            raise Unavailable(
                f"They resume when {' and '.join(silent)} can report on its replicas."
            )
        return answers

    def _batch_stores(self, key: str) -> list[list[int]]:
        """Batch a stream's stores, skipping erased stores, which `upkeep.sleeping` removes."""
        stores = set(self._records.stores_in(key))
        live = sorted(stores.difference(self._node.catalog.erased_among(stores)))
        return [live[start : start + STORES_MAX] for start in range(0, len(live), STORES_MAX)]

    def _delete_stream(self, key: str) -> None:
        """Delete a stream, unless that would lose entries. Raises Unavailable.

        A node that is down may have the lost message. After a power cut of all nodes, the other
        messages may have acknowledged entries that no file has.
        """
        loss = self._losses[key]
        if loss.parts is None:
            loss.parts = self._replication.streams.read_parts(key)
        for stores in self._batch_stores(key):
            ids = tuple(map(self._node.catalog.id_of, stores))
            request = ListCopies(durable=True, store_ids=ids)
            by_store: dict[int, list[CopyState]] = {}
            for replica in chain(
                list_replicas(self._node, request), *self._ask_others(request).values()
            ):
                by_store.setdefault(replica.incarnation, []).append(replica)
            for store, replicas in by_store.items():
                # A ruined store must not block the others, but a missing key may return.
                lacks_key = any(replica.cause == CopyState.NO_KEY for replica in replicas)
                is_stuck = not lacks_key and all(replica.problem for replica in replicas)
                last = self._find_last_readable(store, key, loss.parts)
                if not is_stuck and all(replica.entry < last for replica in replicas):
                    hint = " Give all nodes its key, or purge the store." if lacks_key else ""
                    raise Unavailable(
                        f"It has entries that no replica of store {replicas[0].store_id} has."
                        f"{hint} If that lasts, `pyesdb cluster recover` accepts their loss."
                    )
        self._replication.streams.delete_stream(key)
        self._records.abandoned.add(key)

    def _find_last_readable(self, store: int, key: str, parts: PartIndex) -> int:
        """Return a lower bound for the store's last log entry, from the readable parts."""
        record = self._records.of(store)
        ends = record.get_period_ends()
        entries = [
            min(parts.last_entry((store, period.after)), ends.get(period, POSITION_MAX))
            for period in record.periods
            if period.stream == key
        ]
        return max(entries, default=0)

    def _end_periods(self, key: str) -> None:
        """Drop a vanished stream from its stores' records. Raises Unavailable if none changed."""
        groups = self._batch_stores(key)
        if count := sum(self._end_group(key, stores) for stores in groups):
            logger.warning("The shared stream %s is lost, so %d of its stores left it.", key, count)
        elif groups and groups == self._batch_stores(key):
            raise Unavailable(
                f"The replicas of store {self._node.catalog.id_of(groups[0][0])} differ, or cannot "
                "be read. If that lasts, run `pyesdb cluster status`."
            )

    def _end_group(self, key: str, stores: list[int]) -> int:
        """Update the records of the stores that all nodes reported. Return how many changed."""
        records = {store: self._records.of(store) for store in stores}
        stores = [
            store
            for store in stores
            if any(period.stream == key for period in records[store].periods)
        ]
        until, request = self._records.now() + ANSWER_US, AbandonSharedStream(key, tuple(stores))
        answers = self._ask_others(request)
        answers[self._replication.placement.own] = abandon_shared_stream(self._node, request)
        changes: dict[int, LogRecord] = {}
        for store in set(stores).intersection(*answers.values()):
            replicas = {
                name: replica for name, answer in answers.items() if (replica := answer.get(store))
            }
            if (record := drop_lost_stream(records[store], key, replicas)) is not None:
                changes[store] = record
        return len(write_records(self._records, changes, until))


class _LostStream:
    """The recovery state of a lost stream, kept between rounds."""

    def __init__(self) -> None:
        self.stores = 0
        self.idle_rounds = 0
        """For how many rounds the stream's store count has not changed."""
        self.parts: PartIndex | None = None
        """The messages that could still be read."""
        self.obstacle = ""
        """The error that was last logged."""

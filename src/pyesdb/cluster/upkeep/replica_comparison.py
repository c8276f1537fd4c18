"""Compares a node's replicas with their logs after the node has been absent.

The other nodes may have confirmed a log without this node, although the log lacks an entry that
only this node has. This node therefore announces its return, and they repeat their roll calls.

A node that misses the announcement keeps writing until this node's own roll call warns it.
So the node is ready only when each log is known to reach the replica's last entry, or the replica
has stopped. A replica that is ahead of its log stops only after it has warned the others
(`logs.stream_log`).
"""

import time
from collections.abc import Mapping

from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.logs.streams import get_leader_term, has_majority
from pyesdb.cluster.nats.replies import StreamInfo
from pyesdb.engine.log.sharing import is_shared
from pyesdb.engine.node.node import Node
from pyesdb.engine.node.replicas.files import read_idle_state
from pyesdb.model.errors import PyesdbError, Unavailable

LEADER_S = 15.0
"""How long to wait for a log's leader. An election takes less time.

After that, the log does not keep the node unready. The log accepts no writes without a leader, and
the roll call after its election waits for this node.
"""
_BARRIER_S = 2.0


class _Comparison:
    def __init__(self, *, is_first: bool) -> None:
        self.is_first = is_first
        self.began = time.monotonic()
        self.entries: dict[int, int] | None = None
        """The last entry of each replica that remains to be compared, by incarnation."""
        self.leaderless_since: dict[int, float] = {}
        """When each store's log was first found without a leader (monotonic seconds)."""


class ReplicaComparison:
    """Runs the comparison after the node's start, and after each `restart`."""

    def __init__(self, node: Node, replication: Replication) -> None:
        self._node = node
        self._replication = replication
        self._current = _Comparison(is_first=True)
        replication.report_reconnects(self.restart)  # a short outage may miss no heartbeat

    @property
    def is_finished(self) -> bool:
        """Whether no replica remains to be compared."""
        return self._current.entries == {}

    def restart(self) -> None:
        """Compare all replicas again. Any thread may call this."""
        self._current = _Comparison(is_first=False)

    def check(self) -> None:
        """Forget the replicas that have been compared. Raises PyesdbError."""
        comparison = self._current
        is_patient = time.monotonic() - comparison.began < LEADER_S
        if comparison.entries is None:
            self._compare_catalog(comparison, is_patient=is_patient)
            self._replication.announce_return()
            comparison.entries = self._list_entries()
        if not comparison.entries:
            return
        try:  # after the entries were read, so that the log of a busy store has reached them
            infos = self._replication.streams.fetch_infos()
        except Unavailable:
            infos = []
        led_streams = {
            info.config.name: info
            for info in infos
            if has_majority(info) and get_leader_term(info) is not None
        }
        comparison.entries = {
            incarnation: entry
            for incarnation, entry in comparison.entries.items()
            if not self._is_compared(incarnation, entry, led_streams, comparison.leaderless_since)
        }

    def _compare_catalog(self, comparison: _Comparison, *, is_patient: bool) -> None:
        """Catch up with the catalog, which also reveals periods that began without this node."""
        periods = self._node.periods
        assert periods is not None
        catch_up = periods.catch_up_once if comparison.is_first else self._node.system.catch_up
        try:
            catch_up(_BARRIER_S)
        except PyesdbError:
            if is_patient:
                raise

    def _list_entries(self) -> dict[int, int]:
        """Return the last entry of each replica that may have a stream, except the catalog."""
        assert self._node.periods is not None
        stores = self._node.periods.with_streams()
        return {number: self._last_entry(number) for number in stores if number}

    def _last_entry(self, incarnation: int) -> int:
        """Return the last entry of a replica; 0 if it is missing, unreadable or stopped."""
        node = self._node
        record = node.catalog.get(node.catalog.id_of(incarnation))
        if record is None or record.incarnation != incarnation or not record.ready:
            return 0
        if incarnation in node.replica_keys.missing:  # it cannot start, and so never stops
            return 0
        runtime = node.running(record.store_id)
        if runtime is not None and (runtime.health.is_halted or runtime.health.problem):
            return 0
        if runtime is not None and runtime.received_entry:
            return runtime.received_entry
        state = read_idle_state(node, record)
        return state.received if state is not None else 0

    def _is_compared(
        self,
        incarnation: int,
        entry: int,
        led_streams: Mapping[str, StreamInfo],
        leaderless: dict[int, float],
    ) -> bool:
        """`led_streams` contains each stream that has a leader and a majority, by name."""
        streams, shared = self._replication.streams, self._replication.shared
        period = streams.get_record(incarnation).current
        entry = min(entry, self._last_entry(incarnation))  # it may have stopped, or been replaced
        if period is None or entry <= period.after:
            return True
        info = led_streams.get(streams.to_name(incarnation, period))
        if info is None:
            now = time.monotonic()
            return now - leaderless.setdefault(incarnation, now) >= LEADER_S
        leaderless.pop(incarnation, None)
        if not is_shared(period.stream):
            return entry <= period.after + info.state.last_seq
        if not shared.is_indexed_under(period.stream, info):
            return shared.is_unusable(period.stream)
        return entry <= shared.last_entry(incarnation, period)

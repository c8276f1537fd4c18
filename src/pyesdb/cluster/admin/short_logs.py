"""Replaces a stream that has lost entries by an empty one that begins after the newest replica.

No node writes to such a stream or applies its entries (`logs.confirmation`). The node with the
newest replica replaces it, and the nodes that lack entries then copy the store. If that node stops
between the two steps, the stream counts as vanished or lost.

Invariants:
- A stream is deleted only if all nodes have reported their replicas, and each replica has the
  beginning of one history.
- The new stream begins after the last entry of that history, which is synced to disk.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from pyesdb.cluster.logs.comparison import same_history
from pyesdb.cluster.logs.roll_call import UNKNOWN
from pyesdb.cluster.peers import answers_of
from pyesdb.model.administration import ListCopies
from pyesdb.model.errors import DatabaseClosed, PyesdbError, Unavailable
from pyesdb.node.replicas.copies import list_copies
from pyesdb.telemetry.log import logger

if TYPE_CHECKING:
    from pyesdb.cluster.logs.replication import Replication
    from pyesdb.cluster.logs.stream_check import StreamCheck
    from pyesdb.cluster.members import Member
    from pyesdb.cluster.peers import Peers
    from pyesdb.log.periods import Period, Progress
    from pyesdb.model.results import CopyState
    from pyesdb.node.context import Context

_ASK_S = 5.0


def newest_node(nodes: Collection[str], replicas: Mapping[str, Progress]) -> str | None:
    """Return the node that replaces a short stream; None unless all `nodes` have answered."""
    if any(replicas.get(node, UNKNOWN) == UNKNOWN for node in nodes):
        return None
    return max(sorted(nodes), key=lambda node: replicas[node].entry)


class ShortLogs:
    """Replaces the short streams of which this node has the newest replica."""

    def __init__(
        self, node: Context, replication: Replication, peers: Peers, others: Sequence[Member]
    ) -> None:
        self._node = node
        self._replication = replication
        self._peers = peers
        self._others = others
        self._deleted: dict[StreamCheck, dict[str, str]] = {}
        """The metadata of the streams that this node may have deleted, and must create again."""
        self._reported: set[StreamCheck] = set()

    def run(self) -> None:
        """Take the next step for each short stream. Raises Unavailable without the catalog."""
        placement, checks = self._replication.placement, self._replication.short_logs()
        self._deleted = {check: facts for check, facts in self._deleted.items() if check in checks}
        self._reported.intersection_update(checks)
        newest = {check: newest_node(placement.nodes, check.replicas) for check in checks}
        for check in checks:
            if newest[check] is None:
                self._report(check, "it resumes when all nodes run this release, and answer")
        own = [check for check in checks if newest[check] == placement.own]
        for check in sorted(own, key=lambda check: check.question.incarnation):  # the catalog first
            if (period := self._open_period(check)) is not None:
                try:
                    self._replace(check, period)
                except DatabaseClosed:
                    raise
                except PyesdbError as error:
                    self._report(check, str(error))

    def _report(self, check: StreamCheck, reason: str) -> None:
        if check not in self._reported:
            self._reported.add(check)
            logger.error(
                "the log of store %s has lost its newest entries, which this node has applied. "
                "Keep this node's directory. The store takes no writes: %s",
                check.question.store_id,
                reason,
            )

    def _replace(self, check: StreamCheck, period: Period) -> None:
        logs, store = self._replication, check.question
        if check not in self._deleted:
            last = self._last_entry(check)
            is_replaced = logs.begins_after(store.incarnation, period) >= last
            if is_replaced or not check.lacks_own_entries:  # it may have been confirmed meanwhile
                return
            self._deleted[check] = logs.facts(store.incarnation, period)
            logs.delete_stream(period.stream or str(store.incarnation))
        last = self._last_entry(check)  # again, now that no further entry can arrive
        logs.create(store.store_id, store.incarnation, last, self._deleted[check], period)
        del self._deleted[check]
        logger.warning(
            "the log of store %s had lost its newest entries, so it begins again after entry %d "
            "of this node's copy. Check the disks of the nodes that were restarted",
            store.store_id,
            last,
        )

    def _open_period(self, check: StreamCheck) -> Period | None:
        """Return the period of a stream, unless it has ended. Raises Unavailable."""
        incarnation = check.question.incarnation
        if incarnation:
            self._node.system.catch_up(_ASK_S)
        period = self._replication.record_of(incarnation).current
        if period is None or any(replica.closed for replica in check.replicas.values()):
            return None
        is_same = self._replication.stream_of(incarnation, period) == check.question.stream
        return period if is_same else None

    def _last_entry(self, check: StreamCheck) -> int:
        """Sync all replicas, and return the last entry of this node's replica.

        Raises Unavailable if another node may have an entry that this replica lacks.
        """
        store, own = check.question, self._replication.placement.own
        wanted = ListCopies(durable=True, marks=True, removed=True, store_ids=(store.store_id,))
        answers = answers_of(self._peers, self._others, wanted, _ASK_S)
        if silent := [member.name for member in self._others if member.name not in answers]:
            raise Unavailable(f"it resumes when {' and '.join(silent)} can report on its copy")
        answers[own] = list_copies(self._node, wanted)
        copies = {
            node: copy
            for node, listed in answers.items()
            for copy in listed
            if copy.incarnation == store.incarnation
        }
        if own not in copies or not all(_is_prefix(copy, copies[own]) for copy in copies.values()):
            raise Unavailable("its copies differ. If that lasts, run `pyesdb cluster status`")
        return copies[own].entry


def _is_prefix(copy: CopyState, newest: CopyState) -> bool:
    is_readable = bool(copy.chain)
    return is_readable and copy.entry <= newest.entry and same_history(copy, newest) is not False

"""Compares the replicas of a store with the store's log and with each other.

The replicas of a busy store are rarely at the same entry. Each replica is therefore compared with
the log's state from a moment earlier, and with each other replica by the hash chain at an entry
that both have.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING

from msgspec.structs import replace

from pyesdb.cluster.remedies import Remedy, replacing, without_advice
from pyesdb.model.errors import Corrupt, NewerFormat, StoreFailed
from pyesdb.model.results import CopyState, NodeCopy, ReplicatedStore

if TYPE_CHECKING:
    from pyesdb.cluster.logs.replication import LogSize


def compared(
    store: tuple[str, int],
    copies: Mapping[str, CopyState],
    nodes: Iterable[str],
    log: LogSize | None,
    problem: str,
    hosts: tuple[str, ...] = (),
) -> ReplicatedStore:
    """Build the status of a store, given as (id, incarnation), from its replicas and its log.

    `nodes` are the running nodes that should have a replica, and `copies` are the replicas found.
    `problem` is reported if `log` is None. `hosts` are all nodes of the store, running or not.
    """
    last = log.last if log else max([copy.entry for copy in copies.values()], default=0)
    found = [_compared(node, copies, last) for node in nodes]
    is_complete = {one.node for one in found}.issuperset(hosts)
    for place, one in enumerate(found):
        if one.problem and one.node in copies:
            remedy = _remedy_for(one, found, copies, is_complete=is_complete)
            found[place] = replace(one, remedy=remedy)
    return ReplicatedStore(
        *store,
        log.leader if log else "",
        log.first if log else 0,
        last,
        log.bytes if log else 0,
        tuple(found),
        problem if log is None else _problem_of(log),
        hosts,
        asleep=log is not None and log.is_asleep,
    )


def _problem_of(log: LogSize) -> str:
    if log.is_asleep:
        return ""
    if log.full:
        return f"its log is full on {' and '.join(sorted(log.full))}: {Remedy.MAKE_ROOM}"
    if not log.leader:
        return (
            f"its log has no leader at the moment: if that lasts, {Remedy.START_OTHERS}. A "
            "node that has never had this log does not count for its majority"
        )
    if log.lacking:
        return (
            f"its log has fewer replicas than it should have: {Remedy.START_OTHERS}. If all run "
            f"and it lasts, {Remedy.SAME_REPLICAS}"
        )
    if log.is_moving:
        return "its log is moving to other nodes"
    if log.is_crowded:
        return "its log is not spread over the zones yet: it moves when the nodes for it run"
    if log.late:
        node = min(log.late)
        return (
            f"the replica of its log on node {node} is not current, so the log needs the other "
            f"nodes: {Remedy.RESTART_NODE.format(node=node)}"
        )
    return ""


def _compared(node: str, copies: Mapping[str, CopyState], last: int) -> NodeCopy:
    copy = copies.get(node)
    if copy is None:
        return NodeCopy(node, 0, last, None, "there is no copy yet")
    lag = max(0, last - copy.entry)
    same = {  # a replica that contradicts the log is no evidence against other replicas
        name: same_history(copy, other)
        for name, other in copies.items()
        if name != node and other.cause != CopyState.MISFIT
    }
    differing = [other for other, found in same.items() if found is False]
    agreeing = [other for other, found in same.items() if found]
    equal = len(agreeing) + 1 > len(differing) if differing else True if agreeing else None
    problem = without_advice(copy.problem)
    if not problem and equal is False:
        problem = f"its history differs from that of {' and '.join(differing)}"
    if not problem and lag:
        problem = f"it lacks {lag:,} of the log's entries"
    return NodeCopy(node, copy.entry, lag, equal, problem)


def _remedy_for(
    one: NodeCopy,
    found: Collection[NodeCopy],
    copies: Mapping[str, CopyState],
    *,
    is_complete: bool,
) -> str:
    """Choose the remedy for a replica.

    `is_complete` is true if `found` covers all nodes of the store.
    """
    cause = copies[one.node].cause
    has_whole = any(not other.problem for other in found)
    may_have_whole = any(other.entry and not other.cause for other in copies.values())
    if cause == NewerFormat.code:
        remedy = Remedy.UPGRADE_NODE
    elif cause == CopyState.AHEAD and one.equal is not False:
        remedy = Remedy.AWAIT_NEW_LOG
    elif cause not in (Corrupt.code, CopyState.MISFIT) and one.equal is not False:
        remedy = Remedy.RESTART_NODE if cause == StoreFailed.code else ""
    elif not has_whole and not is_complete:
        remedy = Remedy.KEEP_COPY
    elif cause == Corrupt.code:
        is_lost = all(other.cause == Corrupt.code for other in copies.values())
        remedy = Remedy.RESTORE_BACKUP if is_lost else Remedy.AWAIT_COPY
    elif has_whole or may_have_whole:
        return replacing(copies[one.node].store_id, one.node)
    else:
        remedy = Remedy.NEW_LOGS
    return remedy.format(node=one.node)


def has_all(one: CopyState, other: CopyState) -> bool:
    """True if the replica `one` is usable and contains every entry of the replica `other`."""
    if one.incarnation != other.incarnation or one.problem or one.entry < other.entry:
        return False
    return other.entry == 0 or bool(same_history(one, other))


def same_history(one: CopyState, other: CopyState) -> bool | None:
    """True if two replicas have the same history; None if they have no common entry to compare."""
    common = one.marks.keys() & other.marks.keys()
    if not common:
        return None
    newest = max(common)
    return one.marks[newest] == other.marks[newest]

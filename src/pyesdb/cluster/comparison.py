"""Compares the copies that the nodes of a cluster have of a store, with its log and each other.

Copies of a store in use are never at the same entry. So each is compared with what the log had a
moment before, and with the chains of the others at an entry that both have.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from pyesdb.model.results import CopyState, NodeCopy, ReplicatedStore

if TYPE_CHECKING:
    from pyesdb.cluster.replication import LogSize


def compared(
    store: tuple[str, int],
    copies: Mapping[str, CopyState],
    nodes: Iterable[str],
    log: LogSize | None,
    problem: str,
    hosts: tuple[str, ...] = (),
) -> ReplicatedStore:
    """A store (id and incarnation), of which the running `nodes` should have the `copies`.

    `problem`: what is wrong with the log if that is None. `hosts`: who keeps it, running or not.
    """
    last = log.last if log else max([copy.entry for copy in copies.values()], default=0)
    return ReplicatedStore(
        *store,
        log.leader if log else "",
        log.first if log else 0,
        last,
        log.bytes if log else 0,
        tuple([_compared(node, copies, last) for node in nodes]),
        problem if log is None else _problem_of(log),
        hosts,
    )


def _problem_of(log: LogSize) -> str:
    if log.full:
        return (
            f"its log is full on {' and '.join(sorted(log.full))}: make room on the disk of each "
            "such node and restart it, which raises the limit for its logs"
        )
    if not log.leader:
        return (
            "its log has no leader at the moment: if that lasts, start the nodes that are down. A "
            "node that has never had this log does not count for its majority"
        )
    if log.lacking:
        return (
            "its log has fewer replicas than it is to have: start the nodes that are down. If all "
            "run and it lasts, give them the same release and the same --replicas"
        )
    if log.is_moving:
        return "its log is moving to other nodes"
    if log.is_crowded:
        return "its log is not spread over the zones yet: it moves when the nodes for it run"
    return ""


def _compared(node: str, copies: Mapping[str, CopyState], last: int) -> NodeCopy:
    copy = copies.get(node)
    if copy is None:
        return NodeCopy(node, 0, last, None, "there is no copy yet")
    lag = max(0, last - copy.entry)
    same = {other: same_history(copy, copies[other]) for other in copies if other != node}
    differing = [other for other, found in same.items() if found is False]
    agreeing = [other for other, found in same.items() if found]
    equal = len(agreeing) + 1 > len(differing) if differing else True if agreeing else None
    problem = copy.problem
    if not problem and equal is False:
        problem = f"its history differs from that of {' and '.join(differing)}"
    if not problem and lag:
        problem = f"it lacks {lag:,} of the log's entries"
    return NodeCopy(node, copy.entry, lag, equal, problem)


def has_all(one: CopyState, other: CopyState) -> bool:
    """Whether a copy that can be used has everything that another one has."""
    if one.incarnation != other.incarnation or one.problem or one.entry < other.entry:
        return False
    return other.entry == 0 or bool(same_history(one, other))


def same_history(one: CopyState, other: CopyState) -> bool | None:
    """Whether two copies have the same history; None: they have no entry to compare."""
    common = one.marks.keys() & other.marks.keys()
    if not common:
        return None
    newest = max(common)
    return one.marks[newest] == other.marks[newest]

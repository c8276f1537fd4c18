"""Reports what still blocks an addition or a removal of nodes. This module does no I/O.

`requested` is the cluster's answer to the request. `members` must be fetched before `state`, so
that the state is at least as new as the list.

Invariant: a result is empty only if the change is complete. A removal is complete when the nodes
are not listed, and none of their log servers counts toward the majority.
"""

from collections.abc import Collection, Sequence

from pyesdb.model.errors import ConflictError
from pyesdb.model.members import MemberList
from pyesdb.model.results import ClusterState, ReplicatedStore
from pyesdb.model.wording import plural

_OUTDATED_MEMBERS = "the node that answers does not have the new list of members yet"


def check_addition(
    state: ClusterState, members: MemberList, requested: MemberList, names: Collection[str]
) -> list[str]:
    """Return the reasons why the nodes have not yet joined and received their stores.

    Raises ConflictError if the addition was cancelled.
    """
    if members.number < requested.number:
        return [_OUTDATED_MEMBERS]
    if cancelled := sorted(set(names) - members.names("joining", "active")):
        raise ConflictError(
            f"Another command has removed node {cancelled[0]}, so it does not join. `pyesdb "
            "cluster add` adds it again."
        )
    nodes = {node.name: node for node in state.nodes}
    if not nodes.keys() >= set(names):
        return [_OUTDATED_MEMBERS]
    reasons = [
        f"node {name}: {nodes[name].problem or 'it is joining'}"
        for name in names
        if nodes[name].problem or name in members.names("joining")
    ]
    stores = [store for store in state.stores if not set(store.hosts).isdisjoint(names)]
    reasons += filter(None, [state.problem, state.settings_problem])
    return [*reasons, *_describe_problems(stores)]


def check_removal(
    state: ClusterState, members: MemberList, requested: MemberList, names: Collection[str]
) -> list[str]:
    """Return the reasons why the nodes have not yet left the cluster.

    Raises ConflictError if the removal was cancelled.
    """
    if members.number < requested.number:
        return [_OUTDATED_MEMBERS]
    if cancelled := sorted(members.names("joining", "active").intersection(names)):
        raise ConflictError(
            f"Another command has cancelled the removal of node {cancelled[0]}, so it stays in the "
            "cluster. `pyesdb cluster remove` begins again."
        )
    left = {node.name: node.left for node in state.nodes}
    reasons = [
        f"node {name} has {plural(count, 'store')} left"
        if (count := left.get(name))
        else f"node {name} is leaving"
        for name in names
        if name in left or members.find(name)
    ]
    has_stores_to_wait_for = bool(reasons)
    reasons += [
        f"the log server of node {name} is still connected: if that lasts, stop it and its node"
        for name in names
        if name not in left and name in state.guests
    ]
    if state.former_servers:
        reasons.append("a former log server still counts toward the majority")
    reasons += filter(None, [state.problem])
    if reasons:  # a node that is down, or cannot copy a store, blocks every step
        reasons += [
            f"node {node.name} is down"
            if node.silent_since
            else f"node {node.name}: {node.problem}"
            for node in state.nodes
            if (node.silent_since or node.problem) and node.state == "active"
            if node.name not in names
        ]
    return [*reasons, *_describe_problems(state.stores if has_stores_to_wait_for else ())]


def _describe_problems(stores: Sequence[ReplicatedStore]) -> list[str]:
    """Summarize the problems of the stores in at most one line."""
    problems = {
        store.store_id: store.problem or f"on node {copies[0].node}, {copies[0].problem}"
        for store in stores
        if (copies := [copy for copy in store.copies if copy.problem]) or store.problem
    }
    if not problems:
        return []
    first = min(problems)
    others = f" (and {len(problems) - 1:,} more)" if len(problems) > 1 else ""
    return [f"store {first}{others}: {problems[first]}"]

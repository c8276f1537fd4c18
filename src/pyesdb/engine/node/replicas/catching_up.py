"""Decides when a replica that is new, or older than this process, has reached its log's end.

The check uses only what the node has learned by following the catalog and the streams. So it wakes
no store, and can wait until a store's first query.
"""

from pyesdb.engine.log.contract import State
from pyesdb.engine.node.context import Context
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model.errors import StoreStarting, Unavailable


def confirm(node: Context, incarnation: int, applied: int, closed: int = 0) -> bool:
    """Return whether a replica is current, or has become so. Never blocks, and opens no file.

    `applied` is the replica's last entry, and `closed` is its last `Close`.
    """
    if node.periods is None or node.replicas.of(incarnation).phase == "current":
        return True
    if not node.periods.confirm_catalog():  # the store may have a newer period
        return False
    if (end := node.periods.replication.confirmed_end(incarnation)) is None:
        return False
    goal = node.replicas.set_goal(incarnation, end)
    if applied < goal.entry and closed <= goal.period_after:
        return False
    node.replicas.change(incarnation, "caught up")
    return True


def confirm_runtime(node: Context, runtime: StoreRuntime) -> bool:
    """Like `confirm`, for a replica that has a runtime."""
    return runtime.end_error is None and confirm(
        node, runtime.incarnation, runtime.received_entry, runtime.applier.known.last_close.entry
    )


def is_stuck(node: Context, runtime: StoreRuntime) -> bool:
    """Whether waiting is useless, because the replica or the catalog gets no further entries."""
    return any(
        health.is_halted or health.log_state in (State.GONE, State.FULL)
        for health in (runtime.health, node.system.health)
    )


def wait_for_replay(node: Context, runtime: StoreRuntime, wait_s: float | None) -> None:
    """Wait until a replica that began empty has its log's entries, or raise StoreStarting."""
    if confirm_runtime(node, runtime):
        return
    unfinished = f"This node has not finished its replica of store {runtime.store_id!r}."
    if runtime.health.is_halted:  # at once, so that another node can answer the call
        raise StoreStarting(f"{unfinished} `pyesdb cluster status` shows the cause.")
    try:
        runtime.catch_up(runtime.config.timeout if wait_s is None else wait_s)
    except Unavailable as error:
        raise StoreStarting(f"{unfinished} {error}") from error
    node.replicas.change(runtime.incarnation, "caught up")

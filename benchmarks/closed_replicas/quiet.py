"""The rows in which all replicas of a store are closed before each call.

An hour is shortened to the steps that it has for a tenant, in their real order:

1. The tenant runs a command, the worker handles it, and the acks are stored.
2. Its replicas close, after an `idle_close_after` of ten seconds instead of five minutes.
3. The shared streams reach their age limit (`node.py`). The release retires them, which puts the
   stores to sleep. The replicas that this has opened close again.

Each step lasts until its work is done, so none is skipped or repeated on a slow machine. The
followers catch up after four such hours. What idle nodes use in the same time is subtracted,
because it does not depend on the commands, and a shortened hour has only an arbitrary part of it.
Both sides run at the same time, because they mostly wait.
"""

import time
from collections.abc import Iterator
from typing import NamedTuple

from benchmarks.closed_replicas.figures import Figure, Run
from benchmarks.closed_replicas.sides import (
    COMMANDS,
    RELEASE,
    TREE,
    Costs,
    Setup,
    Side,
    on_each,
    start,
)
from benchmarks.contestants.nodes import report, wait_until
from pyesdb.operations.cluster import describe

TENANTS = 240
_SETTINGS = {"PYESDB_IDLE_CLOSE_AFTER": "10s"}
"""Longer than the delay of an ack, which would otherwise open the store again."""
_NOTICE_S = 3.0
"""The nodes check their streams' age each second."""
_IDLE_S = 10.0
"""Long enough for each frequent task of a node to run."""
_READ_PASSES = 2


class CallCosts(NamedTuple):
    """The costs of one call."""

    cpu_ms: float
    gross_ms: float
    """The CPU time before the idle nodes' share is subtracted."""
    opens: float


def _divide(costs: Costs, idle: Costs, calls: int) -> CallCosts:
    net_s = costs.cpu_s - idle.cpu_s * costs.elapsed_s / idle.elapsed_s
    return CallCosts(1000 * net_s / calls, 1000 * costs.cpu_s / calls, costs.opens / calls)


def _wait_until_closed(side: Side) -> None:
    wait_until(lambda: not side.count_open_replicas(), "all replicas are closed")
    side.settle()


def _stay_idle(side: Side, idle: Costs) -> None:
    with side.counting(idle):
        time.sleep(_IDLE_S)


def _read_closed_stores(side: Side) -> CallCosts:
    side.ask("read_each")  # only the first read looks its store up
    _wait_until_closed(side)
    costs = Costs()
    idle = Costs()
    for _ in range(_READ_PASSES):
        with side.counting(costs):
            side.ask("read_each")
            _wait_until_closed(side)
        _stay_idle(side, idle)
    return _divide(costs, idle, _READ_PASSES * side.setup.tenants)


def _count_sharing(side: Side) -> int:
    return describe(side.db, "tenant-0").sharing


def _pass_rest_of_hour(side: Side) -> None:
    _wait_until_closed(side)
    awake = _count_sharing(side)
    side.age_streams()
    time.sleep(_NOTICE_S)
    ends = {0} if side.folder.name == RELEASE else {0, awake}
    wait_until(lambda: _count_sharing(side) in ends, "no stream is being retired", every_s=3)
    _wait_until_closed(side)


def _write_hourly(side: Side) -> CallCosts:
    _pass_rest_of_hour(side)
    costs = Costs()
    idle = Costs()
    for hour in range(1, COMMANDS + 1):
        with side.counting(costs):
            side.ask("quietly", side.setup.tenants)
            side.finish()
            _pass_rest_of_hour(side)
        _stay_idle(side, idle)
        so_far = _divide(costs, idle, hour * side.setup.tenants)
        report(f"{side.folder.name}: hour {hour}, {so_far.cpu_ms:.1f} ms, {so_far.opens:.2f} opens")
    with side.counting(costs):
        side.catch_up()
        _wait_until_closed(side)
    return _divide(costs, idle, COMMANDS * side.setup.tenants)


def _compare(
    title: str, costs: dict[str, CallCosts], required: float, goal: float
) -> Iterator[Figure]:
    release = costs[RELEASE]
    tree = costs[TREE]
    yield Figure(title, release.cpu_ms, tree.cpu_ms, required, goal, is_ratio=True)
    yield Figure("  with the idle nodes' CPU time", release.gross_ms, tree.gross_ms, is_ratio=True)
    yield Figure("  opens, on all nodes", release.opens, tree.opens)


def measure(run: Run) -> Iterator[Figure]:
    """The rows `reads` and `hourly`. The reads come first, while all stores are awake."""
    tenants = run.tenants or TENANTS
    setups = {name: Setup(path, tenants, settings=_SETTINGS) for name, path in run.sources.items()}
    with start(setups) as sides:
        if "reads" in run.rows:
            title = "a default read of a closed store in a shared group: CPU ms"
            yield from _compare(title, on_each(sides, _read_closed_stores), 0.6, 0.3)
        if "hourly" in run.rows:
            title = "a tenant that writes once an hour: CPU ms of its command"
            yield from _compare(title, on_each(sides, _write_hourly), 0.4, 0.15)

"""A cluster begins with a directory while programs write to it, and clients come at once."""

import time
from collections.abc import Callable
from random import Random
from signal import SIGKILL

import pyesdb
from pyesdb.engine.node import directory
from tests.support.chaos.history import Broken
from tests.support.chaos.load import SHARED, Load
from tests.support.chaos.nodes import START_S, Nodes

TAKE_OVER = "take_over"
"""Its name among the faults. It comes first, and once."""
IN_USE = "is in use by process"
WRITES = 200


def take_over(nodes: Nodes, load: Load, random: Random) -> str:
    """Start all nodes. What the programs were told is checked with the rest of the run."""
    name = random.choice(nodes.names)
    base = nodes.data(name)
    with pyesdb.open(base) as db:
        db.create_store(SHARED[0])
    try:
        load.start(base)
        _wait(load, "writes to the directory", lambda: len(load.acknowledged()) >= WRITES)
        nodes.launch_all(taking_over=name)
        if nodes.gets_ready(name) or IN_USE not in nodes.read_last_log_line(name):
            raise Broken(
                f"{name} has not refused a directory in use: {nodes.read_last_log_line(name)}"
            )
        load.stop()
        load.start_visitors([base, *[nodes.address(n) for n in range(len(nodes.names))]])
        killed = _kill_starting(nodes, load, random, name)
        refusals = _start(nodes, name)
        nodes.wait_until_ready([other for other in nodes.names if other != name])
        count = len(load.acknowledged())
        _wait(load, "writes to the cluster", lambda: len(load.acknowledged()) >= count + 20)
    finally:
        load.stop()
    try:
        pyesdb.open(base).close()
    except pyesdb.AccessDenied:
        return (
            f"{name} took over {count} writes; it was killed {killed}, and refused {refusals} times"
        )
    raise Broken(f"a program can open the directory of {name}")


def _kill_starting(nodes: Nodes, load: Load, random: Random, name: str) -> str:
    """Kill the node while it has the directory, before or after that belongs to the cluster."""
    base, is_early = nodes.data(name), random.random() < 0.5

    def is_node() -> bool:
        marker = directory.read_marker(base)
        return marker is not None and marker.format == directory.CLUSTERED

    def is_due() -> bool:
        if nodes.has_ended(name):
            _check_refusal(nodes, name)
            nodes.launch(name)
        return (base / "log").exists() if is_early else is_node()

    _wait(load, f"progress of {name}", is_due)
    time.sleep(random.uniform(0, 2 if is_early else 0.2))
    nodes.signal(name, SIGKILL, node=True, log=False)
    when = "after" if is_node() else "before"
    nodes.launch(name)
    return f"{when} it had marked the directory"


def _start(nodes: Nodes, name: str) -> int:
    """Start the node until it comes between two visits; returns how often it did not."""
    refusals, end = 0, time.monotonic() + START_S
    while not nodes.gets_ready(name):
        _check_refusal(nodes, name)
        if time.monotonic() > end:
            raise TimeoutError(f"{name} has not got its directory within {START_S:.0f} s")
        refusals += 1
        nodes.launch(name)
    return refusals


def _check_refusal(nodes: Nodes, name: str) -> None:
    if IN_USE not in nodes.read_last_log_line(name):
        raise Broken(f"node {name} did not start: {nodes.read_last_log_line(name)}")


def _wait(load: Load, what: str, is_done: Callable[[], bool]) -> None:
    end = time.monotonic() + START_S
    while not is_done():
        if load.failures:
            raise Broken(load.failures[0])
        if time.monotonic() > end:
            raise TimeoutError(f"no {what} within {START_S:.0f} s")
        time.sleep(0.005)

"""Two faults at once, on different nodes. Each function returns when all nodes run again."""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from signal import SIGCONT, SIGKILL, SIGSTOP

import pyesdb
from pyesdb.engine.sqlite.files import size_of
from pyesdb.operations.cluster import describe
from tests.support.chaos.faults import Fault, delete_log, file_of, flip, having
from tests.support.chaos.history import Broken
from tests.support.chaos.load import OUTAGES, SHARED
from tests.support.chaos.nodes import START_S, TOO_OLD, Nodes


def late_and_cut_logs(nodes: Nodes, random: Random) -> str:
    """A node misses entries, and another node's logs lose them. The third node returns last."""
    done, third, has_cut_meta = cut_logs(nodes, random, _kill_after_catching_up)
    with nodes.excusing_pauses():
        if has_cut_meta:
            wait_for_repair(nodes, of_logs=False)
            delete_log(nodes, random, third)  # as the manual advises; it may list other streams
        wait_for_repair(nodes)
    return done


def _kill_after_catching_up(nodes: Nodes, third: str, damaged: str) -> None:
    """If only the third node had an event, the cluster would lose it: see `split_history`."""
    del damaged
    nodes.signal(third, SIGKILL, node=True, log=False)
    time.sleep(2)  # the other node applies what the third one has acknowledged
    nodes.signal(third, SIGKILL, node=False, log=True)


def cut_logs(
    nodes: Nodes, random: Random, kill_third: Callable[[Nodes, str, str], None]
) -> tuple[str, str, bool]:
    """Returns what was done, the third node, and whether the servers' own log was cut."""
    late, damaged, third = random.sample(having(nodes, SHARED[0]), 3)
    done, bring_back = _fall_behind(nodes, random, late)
    folder = nodes.data(damaged) / "log"
    paths = [Path(place, name) for place, _, names in os.walk(folder) for name in names]
    sizes = {path: size_of(path) for path in paths if path.suffix == ".blk"}
    time.sleep(random.uniform(10, 15))
    with nodes.excusing_pauses():
        kill_third(nodes, third, damaged)
        time.sleep(0.2)
        nodes.signal(damaged, SIGSTOP, node=False, log=True)
        time.sleep(2)  # its node applies what it has received
        nodes.signal(damaged, SIGKILL, node=True, log=True)
        grown = [path for path in sorted(sizes) if size_of(path) > sizes[path]]
        cut = random.sample(grown, random.randint(3 * len(grown) // 4, len(grown)))
        for path in cut:
            os.truncate(path, random.randrange(sizes[path], size_of(path)))
            if random.random() < 0.8:  # otherwise the server may notice the loss
                path.with_name("index.db").unlink(missing_ok=True)
        nodes.launch(damaged)
        bring_back()
        nodes.gets_ready(damaged)
        time.sleep(random.uniform(5, 15))
        start_node(nodes, third)
    done = f"{done}, cut {len(cut)} log files of {damaged}, and started {third} last"
    return done, third, any("_meta_" in path.parts for path in cut)


def late_and_damaged_store(nodes: Nodes, random: Random) -> str:
    """Only one node has a current and whole replica."""
    store = random.choice(SHARED)
    late, damaged = random.sample(having(nodes, store), 2)
    done, bring_back = _fall_behind(nodes, random, late)
    time.sleep(random.uniform(5, 15))
    with nodes.excusing_pauses():
        nodes.end(damaged)
        flipped = flip(file_of(nodes, damaged, store), random)
        nodes.launch(damaged)
        bring_back()
        nodes.gets_ready(damaged)
        wait_for_repair(nodes)
    return f"{done}, and {flipped} of store {store} of {damaged}"


def stall_and_kill(nodes: Nodes, random: Random) -> str:
    """While the disk of one node stalls, another node crashes and starts again."""
    stalled, killed = random.sample(nodes.names, 2)
    with nodes.excusing_pauses():
        with nodes.stalling(stalled):
            time.sleep(random.uniform(1, 15))
            nodes.signal(killed, SIGKILL, node=True, log=True)
            nodes.begin([killed])
            time.sleep(random.uniform(1, 15))
        wait_for_repair(nodes)
    return f"stalled the disk of {stalled}, and killed {killed} with its nats-server"


def _fall_behind(nodes: Nodes, random: Random, name: str) -> tuple[str, Callable[[], object]]:
    """Kill or pause a node. Returns what was done, and a function that ends it."""
    if random.random() < 0.5:
        nodes.signal(name, SIGKILL, node=True, log=True)
        return f"killed {name}", lambda: start_node(nodes, name)

    def resume() -> None:
        nodes.signal(name, SIGCONT, node=True, log=True)
        nodes.recovered(name)

    nodes.signal(name, SIGSTOP, node=True, log=True)
    return f"paused {name}", resume


def start_node(nodes: Nodes, name: str) -> None:
    """Start a node. If it exits, `wait_for_repair` checks why."""
    nodes.launch(name)
    nodes.gets_ready(name)


def wait_for_repair(nodes: Nodes, *, of_logs: bool = True) -> None:
    """Wait until all nodes answer, and no log or replica has a problem except for a lag.

    A node that must copy the catalog exits. It is started again, as a service manager would do.
    """
    end = time.monotonic() + 3 * START_S
    while problem := _problem(nodes, of_logs=of_logs):
        for name in nodes.ended():
            if TOO_OLD not in nodes.read_last_log_line(name):
                raise Broken(f"node {name} has ended: {nodes.read_last_log_line(name)}")
            start_node(nodes, name)
        if time.monotonic() > end:
            raise Broken(f"the nodes have not repaired themselves: {problem}")
        time.sleep(1)


def wait_until_well(nodes: Nodes) -> None:
    """Wait for "all is well". Unlike `wait_for_repair`, this reads no store."""
    end = time.monotonic() + 3 * START_S
    problems: list[object] = ["no node answers"]
    while time.monotonic() < end:
        with suppress(*OUTAGES), pyesdb.open(nodes.address()) as db:
            state = describe(db)
            if state.ok:
                return
            problems = [state.problem, state.settings_problem]
            problems += [node for node in state.nodes if node.problem]
            problems += [store for store in state.stores if not store.ok][:3]
        time.sleep(1)
    raise Broken(f'no "all is well" for {3 * START_S:.0f} s: {list(filter(None, problems))}')


def _problem(nodes: Nodes, *, of_logs: bool) -> str:
    try:
        for name in nodes.names:
            with nodes.open(name) as db:
                for store in SHARED:
                    list(db.store(store).read_all(limit=1, consistency="linearizable"))
        with pyesdb.open(nodes.address()) as db:
            stores = describe(db).stores
    except pyesdb.PyesdbError as error:
        return str(error)
    problems = [
        f"{store.store_id} on {copy.node}: {store.problem or copy.problem}"
        for store in stores
        for copy in store.copies
        if (of_logs and store.problem) or copy.remedy
    ]
    return problems[0] if problems else str(nodes.ended() or "")


COMBINED: dict[str, Fault] = {
    fault.__name__: fault for fault in (late_and_cut_logs, late_and_damaged_store, stall_and_kill)
}

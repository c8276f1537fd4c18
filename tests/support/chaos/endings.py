"""Faults after which a cluster needs its operator. They come once, after the other checks.

Each begins while programs append, stops them, and checks every acknowledged event of the run.
"""

import re
import shutil
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from signal import SIGKILL

import pyesdb
from pyesdb.cluster.remedies import advise_replacement
from pyesdb.model.results import ClusterState
from pyesdb.operations.cluster import describe, recover_logs
from tests.support.chaos.backups import Ids, read_ids, restore_bucket, save_replicas
from tests.support.chaos.closed_replicas import list_waiting_files, wait_for_waiting_file
from tests.support.chaos.combined import cut_logs, start_node, wait_for_repair, wait_until_well
from tests.support.chaos.faults import delete_log
from tests.support.chaos.history import Broken, Write, check_kept, group_acknowledged
from tests.support.chaos.load import OUTAGES, Load
from tests.support.chaos.nodes import START_S, TOO_OLD, Nodes
from tests.support.chaos.settings import BACKUP, get_bucket_url
from tests.support.chaos.waiting_faults import ATTEMPTS, find_home

_WAIT_S = 3 * START_S
_OTHER_CATALOG = "The catalog of this node has another history"
_SET_ASIDE = re.compile(r"node (\S+) has set aside its replicas of (.+), which had another history")


def restore_without_home(nodes: Nodes, load: Load, random: Random) -> str:
    """A home dies before it has shipped its last events, and no call opens the other replicas."""
    store = wait_for_waiting_file(nodes, load, random.choice(nodes.names))
    home = find_home(nodes, store)
    load.request_stop()
    nodes.crash([home])
    load.stop()
    began = time.monotonic()
    while True:
        time.sleep(10)
        is_late = time.monotonic() > began + 2 * START_S
        restored = restore_bucket(nodes, get_bucket_url(nodes), load.stores)
        try:
            check_kept(load.writes, restored, f"the bucket while {home} is dead")
            break
        except Broken:
            if is_late:
                raise
    seconds = time.monotonic() - began
    start_node(nodes, home)
    wait_for_repair(nodes)
    return f"killed {home}, the home of {store}, and restored every event after {seconds:.0f} s"


def lose_majority(nodes: Nodes, load: Load, random: Random) -> str:
    """Only one machine of three keeps its disk. Its waiting entries count in the recovery."""
    if len(nodes.names) > 3:
        return "no majority was lost, because no node has all stores"
    survivor, *lost = random.sample(nodes.names, 3)
    files = _stop_with_waiting_files(nodes, load, survivor)
    nodes.crash(lost)
    for name in lost:
        nodes.wipe(name)
        nodes.launch(name)
    _recover_logs(nodes, survivor)
    for name in lost:
        nodes.gets_ready(name)
    wait_for_repair(nodes)
    for name in nodes.names:
        with nodes.open(name) as db:
            check_kept(load.writes, read_ids(db, load.stores), f"{name} after the recovery")
    return f"recovered from {survivor} alone, which had {len(files)} waiting files"


def _stop_with_waiting_files(nodes: Nodes, load: Load, name: str) -> list[Path]:
    """Stop the programs. Return a node's waiting files, once it has received every entry."""
    for _ in range(ATTEMPTS):
        wait_for_waiting_file(nodes, load, name)
        load.stop()
        wait_until_well(nodes)
        if files := list_waiting_files(nodes.data(name)):
            return files
        load.start_writers()  # a stream was retired meanwhile
    raise Broken(f"no entry waits on {name} after the status, in {ATTEMPTS} attempts")


def _recover_logs(nodes: Nodes, name: str) -> None:
    end = time.monotonic() + _WAIT_S
    problem = "it finds no lost log"
    while time.monotonic() < end:
        try:
            with nodes.open(name) as db:
                if recover_logs(db).logs:
                    return
        except OUTAGES as error:
            problem = str(error)
        time.sleep(2)
    raise Broken(f"`cluster recover` fails for {_WAIT_S:.0f} s: {problem}")


def split_history(nodes: Nodes, load: Load, random: Random) -> str:
    """`late_and_cut_logs`, without time to catch up. The cluster may lose events, as documented.

    Then a replica must keep them, and the status must name it. The operator saves that replica.
    """
    lag_s = random.choice([0, random.uniform(0.5, 2)])

    def kill_third(nodes: Nodes, third: str, damaged: str) -> None:
        if lag_s:  # otherwise the other node lags only by chance
            nodes.signal(damaged, SIGKILL, node=True, log=False)
            time.sleep(lag_s)
        nodes.signal(third, SIGKILL, node=True, log=True)

    load.tenants.may_lose_events = True
    done, third, _ = cut_logs(nodes, random, kill_third)
    load.stop()
    named = _wait_for_advice(nodes)
    witness = min(set(nodes.names) - named.keys())
    with nodes.open(witness) as db:
        kept = read_ids(db, load.stores)
    acknowledged = group_acknowledged(load.writes)
    lost = sum(len(ids - kept[store]) for store, ids in acknowledged.items())
    check_split(load.writes, kept, named, partial(_save_and_replace, nodes, load.stores))
    for name in sorted({third, *named}):
        wait_for_repair(nodes, of_logs=False)
        delete_log(nodes, random, name)
    wait_for_repair(nodes)
    counts = {name: len(stores) for name, stores in named.items()}
    return f"{done}, {lag_s:.1f} s ahead; {lost} events were only in the named replicas: {counts}"


def check_split(
    writes: Sequence[Write],
    in_cluster: Ids,
    named: Mapping[str, Collection[str]],
    save: Callable[[str, Collection[str]], Ids],
) -> None:
    """Raise Broken unless each acknowledged event is in the cluster, or in a named replica.

    `save(node, stores)` returns the events of the node's replicas.
    """
    kept = {store: set(ids) for store, ids in in_cluster.items()}
    for name, stores in named.items():
        for store, ids in save(name, stores).items():
            kept[store] |= ids
    check_kept(writes, kept, "the store or a replica that the status names")


def list_named_replicas(state: ClusterState) -> dict[str, set[str]]:
    """The stores whose replicas the status tells the operator to save, by node."""
    named: defaultdict[str, set[str]] = defaultdict(set)
    for store in state.stores:
        for replica in store.copies:
            if replica.remedy == advise_replacement(store.store_id, replica.node):
                named[replica.node].add(store.store_id)
    for match in filter(None, map(_SET_ASIDE.match, state.warnings)):
        named[match[1]].update(match[2].split(", "))
    return dict(named)


def _wait_for_advice(nodes: Nodes) -> dict[str, set[str]]:
    """Wait until only the operator can repair more. Returns the replicas to save, by node.

    A node whose catalog has another history exits. The status then refers to the node's log, which
    advises saving all its replicas.
    """
    end = time.monotonic() + _WAIT_S
    problem = "no node answers"
    while time.monotonic() < end:
        exited = _restart_or_accept_exits(nodes)
        with suppress(*OUTAGES), pyesdb.open(nodes.address()) as db:
            state = describe(db)
            named = list_named_replicas(state)
            problem = _find_other_problem(state, named, exited)
            if not problem:
                return named | {name: {"$system"} for name in exited}
        time.sleep(1)
    raise Broken(f"the status gives no advice that saves a replica: {problem}")


def _restart_or_accept_exits(nodes: Nodes) -> set[str]:
    """Return the nodes that have exited because their catalogs have another history."""
    exited: set[str] = set()
    for name in nodes.ended():
        line = nodes.read_last_log_line(name)
        if TOO_OLD in line:
            start_node(nodes, name)
        elif _OTHER_CATALOG in line:
            exited.add(name)
        else:
            raise Broken(f"node {name} has ended: {line}")
    return exited


def _find_other_problem(state: ClusterState, named: dict[str, set[str]], exited: set[str]) -> str:
    if (silent := {node.name for node in state.nodes if not node.running}) != exited:
        return f"{silent} are silent, and {exited} have exited"
    for store in state.stores:
        if not (store.leader or store.asleep):
            return str(store)
        for replica in store.copies:
            if replica.problem and store.store_id not in named.get(replica.node, ()):
                return str(store)
    return state.problem


def _save_and_replace(
    nodes: Nodes, checked: Collection[str], name: str, named: Collection[str]
) -> Ids:
    """Follow the advice for one node. Returns the saved events of the `checked` stores."""
    if not nodes.has_ended(name):
        nodes.end(name)
    has_other_catalog = "$system" in named
    stores = [store for store in checked if has_other_catalog or store in named]
    folder = nodes.data(name) / "stores"
    saved = save_replicas(nodes, name, [store for store in stores if (folder / store).exists()])
    for store in stores:
        for aside in list(nodes.data(name).glob(f"trash/{store}.unknown.*")):
            shutil.rmtree(folder / store, ignore_errors=True)
            aside.rename(folder / store)
            saved[store] = saved.get(store, set()) | save_replicas(nodes, name, [store])[store]
    if has_other_catalog:
        nodes.wipe(name)
    else:
        for store in named:
            shutil.rmtree(folder / store, ignore_errors=True)  # the store may be in the trash
    start_node(nodes, name)
    return saved


ENDINGS: dict[str, Callable[[Nodes, Load, Random], str]] = {
    BACKUP: restore_without_home,
    lose_majority.__name__: lose_majority,
    split_history.__name__: split_history,
}
"""In the order in which they run. After the last one, the stores may lack events."""

"""The rows of a cluster with a few stores, which stay open and have their own Raft groups."""

import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from statistics import geometric_mean

import pyesdb
from benchmarks.against import verdict
from benchmarks.closed_replicas.figures import Figure, Run
from benchmarks.closed_replicas.sides import RELEASE, TREE, Setup, Side, connect, order_of, start
from benchmarks.contestants.nodes import report
from benchmarks.measuring.rounds import Case
from benchmarks.measuring.work import BODIES, TYPES
from pyesdb.operations.cluster import describe

_TENANTS = 4
_SETTINGS = {"PYESDB_RAFT_GROUP": "auto"}
_SHORT_ROUNDS, _ROUND_S = 30, 0.25
"""The writers take this many short turns for each of the run's rounds."""
_SIGN_UPS, _SIGN_UPS_S, _CANDIDATES_MAX = 16, 0.5, 30
_NO_WAIT_S = 1.5
"""An election takes at least four seconds, so a shorter append has not waited for it."""


def _compare_writers(sides: Mapping[str, Side], title: str, request: str, rounds: int) -> Figure:
    for side in sides.values():
        side.ask(request, 4 * _ROUND_S)  # warms up
    rates: dict[str, list[float]] = {name: [] for name in sides}
    for number in range(_SHORT_ROUNDS * rounds):
        for name in order_of(list(sides), number):
            rates[name].append(sides[name].ask(request, _ROUND_S))
    case = Case(title, "appends/s", {verdict.THEN: rates[RELEASE], verdict.NOW: rates[TREE]})
    report(verdict.judge(case, 0.05).line)  # it shows the ratio's uncertainty
    release = geometric_mean(rates[RELEASE])
    tree = geometric_mean(rates[TREE])
    return Figure(f"{title}: appends/s", release, tree, 0.95, 1, is_ratio=True, is_rate=True)


def _append(store: pyesdb.Store) -> None:
    store.append("order", pyesdb.NewEvent(TYPES[0], BODIES[0]))


def _create_healthy_store(db: pyesdb.Database) -> tuple[str, str]:
    """Return the id of a new store, and the catalog's leader, which does not lead that store."""
    for number in range(_CANDIDATES_MAX):
        store_id = f"healthy-{number}"
        _append(db.create_store(store_id))
        leaders = {store.store_id: store.leader for store in describe(db).stores}
        catalog = leaders["$system"]
        if catalog and leaders[store_id] not in ("", catalog):
            return store_id, catalog
    raise RuntimeError("one node leads all logs")


def _append_during_election(side: Side) -> float:
    """Kill the catalog's leader, and return the seconds of a client's first append to a store."""
    store_id, leader = _create_healthy_store(side.db)
    [victim] = [node for node in side.cluster.nodes if node.name == leader]
    survivor = next(node for node in side.cluster.nodes if node is not victim)
    with connect(survivor) as db, ThreadPoolExecutor(_SIGN_UPS) as threads:
        side.cluster.kill(victim)
        sign_ups = [threads.submit(db.create_store, f"new-{n}") for n in range(_SIGN_UPS)]
        time.sleep(_SIGN_UPS_S)
        if any(sign_up.done() for sign_up in sign_ups):
            raise RuntimeError("a sign-up has not waited for the catalog's election")
        began = time.perf_counter()
        _append(db.store(store_id))
        seconds = time.perf_counter() - began
        for sign_up in sign_ups:
            sign_up.result()
        if (events := len(db.store(store_id).read_all().to_list())) != 2:
            raise ValueError(f"{store_id} has {events} events instead of 2")
    side.cluster.restart(victim)
    side.cluster.wait_until_ready()
    return seconds


def measure(run: Run) -> Iterator[Figure]:
    """The rows `writers` and `election`."""
    setups = {name: Setup(path, _TENANTS, settings=_SETTINGS) for name, path in run.sources.items()}
    with start(setups) as sides:
        if "writers" in run.rows:
            yield _compare_writers(sides, "one writer, open store", "write_alone", run.rounds)
            yield _compare_writers(sides, "64 tasks, open store", "write_together", run.rounds)
            for side in sides.values():
                side.ask("audit_writers")
        if "election" in run.rows:
            release_s = _append_during_election(sides[RELEASE])
            tree_s = _append_during_election(sides[TREE])
            title = "a healthy store's append while sign-ups await an election: s"
            yield Figure(title, release_s, tree_s, _NO_WAIT_S)

"""Steps 8-10: two dispatchers and one gate, the removal of an airline, the audit."""

from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pyesdb
from pyesdb import AppendCondition, ConditionFailed, NewEvent, select
from pyesdb.cli.demo.report import Step
from pyesdb.cli.demo.shared import OPERATIONS, DemoRun, Stopwatch
from pyesdb.cli.demo.source import store_id

GATES = [f"gate:C{number}" for number in range(70, 90)]
FLIGHTS = ("UA1545", "B6725")
MERGED = "US"
"""US Airways became a part of American Airlines in 2013."""


def race_for_gates(run: DemoRun) -> Step:
    """Two dispatchers see the same free gate and take it at the same time, twenty times."""
    store = run.db.store(OPERATIONS)
    watch = Stopwatch()
    with ThreadPoolExecutor(len(FLIGHTS)) as dispatchers:
        outcomes = [_race_for_gate(store, gate, dispatchers) for gate in GATES]
    seconds = watch.seconds
    winners = Counter(name for taken in outcomes for name in taken)
    is_exclusive = all(len(taken) == 1 for taken in outcomes)
    return Step(
        f"Let two dispatchers race for a gate, {len(GATES)} times",
        f"{len(GATES)} gates, {winners.total()} winners, "
        f"{len(GATES) * len(FLIGHTS) - winners.total()} ConditionFailed; {seconds:.2f} s",
        "store.append(None, event, condition=AppendCondition(select.tags(gate), after=seen.head))",
        [", ".join(f"{flight} got {winners[flight]}" for flight in FLIGHTS)],
        {"gates": len(GATES), "winners": winners.total(), "seconds": seconds},
        "" if is_exclusive else f"gates given: {outcomes}",
    )


def _race_for_gate(store: pyesdb.Store, gate: str, dispatchers: ThreadPoolExecutor) -> list[str]:
    """Return the flights that got the gate. The append condition must admit only one."""
    start = Barrier(len(FLIGHTS))
    selector = select.tags(gate)
    if previous_holder := _find_gate_holder(store.read_all(select=selector, hidden=True)):
        store.append(None, NewEvent("GateReleased", {"flight": previous_holder}, tags=[gate]))

    def dispatch(flight: str) -> bool:
        seen = store.read_all(select=selector, hidden=True)
        holder = _find_gate_holder(seen)
        start.wait(timeout=60)
        if holder is not None:
            return False
        event = NewEvent("GateAssigned", {"flight": flight}, tags=[gate, f"flight:{flight}"])
        try:
            store.append(None, event, condition=AppendCondition(selector, after=seen.head))
        except ConditionFailed:
            return False
        return True

    outcomes = dispatchers.map(dispatch, FLIGHTS)
    return [flight for flight, won in zip(FLIGHTS, outcomes, strict=True) if won]


def _find_gate_holder(events: pyesdb.Events) -> str | None:
    """Return the flight that holds a gate, according to the gate's events."""
    flight = None
    for event in events:
        flight = event.json()["flight"] if event.type == "GateAssigned" else None
    return flight


def remove_an_airline(run: DemoRun) -> Step:
    """Remove an airline's store. Calls to it must then fail, and no other store may change."""
    carrier = MERGED if MERGED in run.airline_codes else run.airline_codes[-1]
    removed = run.removed = store_id(carrier)
    others = [name for name in run.db.list_stores() if name != removed]
    before = {name: _read_head(run.db, name) for name in others}
    handle = run.db.store(removed)
    aircraft = len(list(handle.streams()))
    watch = Stopwatch()
    run.db.remove_store(removed)
    seconds = watch.seconds
    mismatches = [
        problem
        for problem, ok in {
            "still listed": removed not in run.db.list_stores(),
            "still found": _raises(lambda: run.db.store(removed).info(), pyesdb.StoreNotFound),
            "old handle works": _raises(lambda: handle.exists("x"), pyesdb.StoreRemoved),
            "other stores changed": before == {name: _read_head(run.db, name) for name in others},
        }.items()
        if not ok
    ]
    return Step(
        f"Remove an airline: {run.airlines.get(carrier)}",
        f"{removed}, {run.counted[carrier].types.total():,} events in {aircraft:,} streams, gone "
        f"in {seconds:.2f} s; {len(others)} other stores untouched",
        f'db.remove_store("{removed}")',
        [
            (
                f'db.store("{removed}").info() raises StoreNotFound, and an older handle raises '
                "StoreRemoved"
            )
        ],
        {"store": removed, "others": len(others), "seconds": seconds},
        "; ".join(mismatches),
    )


def _read_head(db: pyesdb.Database, name: str) -> tuple[int, str]:
    newest = db.store(name).read_all(backwards=True, limit=1, hidden=True).first()
    return (newest.position, str(newest.id)) if newest else (0, "")


def _raises(call: Callable[[], object], error: type[pyesdb.PyesdbError]) -> bool:
    try:
        call()
    except error:
        return True
    return False


def read_the_audit(run: DemoRun) -> Step:
    """Print which stores were created and removed, and when, from the events of the catalog."""
    kinds = Counter(event.type for event in run.db.audit())
    trail = list(run.db.audit(store_id=run.removed))
    expected = [store_id(carrier) for carrier in run.airlines] + [OPERATIONS]
    missing = [
        name
        for name in expected
        if "StoreCreated" not in {event.type for event in run.db.audit(store_id=name)}
    ]
    removed = [event for event in trail if event.type == "StoreRemoved"]
    return Step(
        "Read the audit: the catalog of stores also consists of events",
        ", ".join(f"{number} {kind}" for kind, number in kinds.most_common()),
        f'db.audit(store_id="{run.removed}")',
        [f"{event.created:%H:%M:%S.%f}Z  {event.type}  {run.removed}" for event in trail[-3:]],
        {"events": kinds.total(), "kinds": dict(kinds)},
        "" if removed and not missing else f"no StoreCreated of {missing}, or no StoreRemoved",
    )

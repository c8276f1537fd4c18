"""One run: start the nodes and the programs, inject faults, stop, and check everything."""

import os
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from random import Random

import pyesdb
from pyesdb.model.errors import Corrupt, Unavailable
from pyesdb.model.results import CopyState
from tests.support.chaos.closed_replicas import Readers
from tests.support.chaos.combined import COMBINED
from tests.support.chaos.elections import Elections, prepare_logs
from tests.support.chaos.endings import ENDINGS
from tests.support.chaos.faults import FAULTS
from tests.support.chaos.history import (
    Broken,
    Event,
    Pause,
    check_events,
    check_order,
    clip_pauses,
    list_gaps,
)
from tests.support.chaos.load import CONSUMED, SHARED, Load, as_event
from tests.support.chaos.machines import Machines
from tests.support.chaos.members import CHANGES, SPARES, change_members
from tests.support.chaos.nodes import Nodes
from tests.support.chaos.settings import ENCRYPTION, check_encryption, configure
from tests.support.chaos.take_over import TAKE_OVER, take_over
from tests.support.chaos.tenants import IDLE_S, STORES
from tests.support.chaos.upgrade import UPGRADE, install_release, upgrade
from tests.support.chaos.waiting_faults import WAITING_FAULTS

SETTLE_S = 60.0
"""How long the nodes may take to have the same entries after the last fault."""
REPEATED = *FAULTS, *COMBINED, *WAITING_FAULTS, *CHANGES
"""The faults that come in rounds. The others come once, at the start or at the end."""


def run(
    folder: Path,
    seed: int,
    seconds: float,
    say: Callable[[str], None],
    faults: Sequence[str],
    count: int = 3,
    machines: Machines | None = None,
    tenants: int = STORES,
    raft_group: str = "both",
    *,
    checks_pauses: bool = True,
) -> None:
    """Raises Broken if a rule does not hold. `faults`: their names; `count`: that of the nodes.

    `raft_group`: "own", "shared", or "both", which gives every second store its own group.
    """
    nodes = Nodes(folder, count, machines, SPARES if CHANGES.keys() & faults else 0)
    load = Load(nodes.address, seed, tenants)
    _prepare_nodes(nodes, load, faults, raft_group)
    try:
        began = time.monotonic()
        if TAKE_OVER in faults:
            say(take_over(nodes, load, Random(seed)))
        else:
            nodes.start()
        say(f"{count} nodes run after {time.monotonic() - began:.1f} s")
        incarnations = _create_stores(nodes, load, raft_group)
        read_elections = partial(Elections, folder, incarnations)
        running = time.monotonic()
        load.start()
        try:
            readers = Readers(nodes, load)
            readers.start()
            if UPGRADE in faults:
                say(upgrade(nodes, Random(seed), partial(_wait_for_writes, load)))
            repeated = [name for name in faults if name in REPEATED]
            _inject(nodes, load, seed, seconds, say, repeated, read_elections)
            say(readers.wait_for_proof(shares=raft_group != "own"))
            healthy = _since(nodes, running)  # until here, programs have tried to write
        finally:
            load.stop()
        _check(nodes, load, say)
        say(f"shared streams seen between faults: {len(nodes.shared_streams)}")
        pauses = _list_pauses(load, healthy)
        if ENCRYPTION in faults:
            say(check_encryption(nodes, load))
        for name in filter(faults.__contains__, ENDINGS):
            _end(name, nodes, load, Random(f"{seed} {name}"), say)
        if checks_pauses:
            read_elections().check(pauses)
    finally:
        nodes.stop()


def _prepare_nodes(nodes: Nodes, load: Load, faults: Sequence[str], raft_group: str) -> None:
    folder = nodes.folder.resolve()
    prepare_logs(folder)
    configure(nodes, load, faults)
    if UPGRADE in faults:
        install_release(nodes)
    for name in (*nodes.names, *nodes.spares):
        nodes.hurry(name, f"observe={folder}")
        nodes.hurry(name, "close")
        if raft_group != "own":
            nodes.hurry(name, "share")


def _create_stores(nodes: Nodes, load: Load, raft_group: str) -> dict[str, int]:
    """Returns their incarnations."""
    stores = load.stores
    with pyesdb.open(nodes.address()) as db:
        there = db.list_stores()
        for store in stores:
            if store not in there:
                db.create_store(store)
        for store in stores[1::2] if raft_group == "both" else ():
            db.update_store(store, raft_group="own")
        for store in load.tenants.closing:
            db.update_store(store, idle_close_after=IDLE_S)
        return {store: db.store(store).info().incarnation for store in stores}


def _end(name: str, nodes: Nodes, load: Load, random: Random, say: Callable[[str], None]) -> None:
    """Run one of `ENDINGS`, which has its own checks."""
    nodes.wait_for_logs()
    began = time.monotonic()
    load.start_writers()
    try:
        _wait_for_writes(load)
        done = ENDINGS[name](nodes, load, random)
    finally:
        load.stop()
    if load.failures:
        raise Broken(load.failures[0])
    _wait_for_equal_copies(nodes)
    say(f"at the end: {done}; {time.monotonic() - began:.0f} s")


def plan(seed: int, faults: Sequence[str]) -> Iterator[tuple[str, Random]]:
    """Endless rounds of all faults. Each fault has its own random numbers.

    How many numbers a fault draws may depend on timing, which must not change the later faults.
    """
    order = Random(seed)
    while faults:
        for name in reversed(order.sample(faults, len(faults))):
            yield name, Random(order.getrandbits(64))


def _inject(
    nodes: Nodes,
    load: Load,
    seed: int,
    seconds: float,
    say: Callable[[str], None],
    faults: Sequence[str],
    read_elections: Callable[[], Elections],
) -> None:
    """One fault after the other, each when writes go on after the one before."""
    begin = time.monotonic()
    _wait_for_writes(load)
    for number, (name, random) in enumerate(plan(seed, faults)):
        if number >= len(faults) and time.monotonic() > begin + seconds:  # each runs at least once
            break
        nodes.wait_for_logs()
        at = time.monotonic()
        if name in CHANGES:
            done = change_members(name, nodes, load, random, say)
        elif name in WAITING_FAULTS:
            done = WAITING_FAULTS[name](nodes, load, random)
        else:
            done = (FAULTS | COMBINED)[name](nodes, random)
        say(f"{at - begin:5.1f} s: {done}; all nodes run after {time.monotonic() - at:.1f} s")
        _wait_for_writes(load)
        if ended := nodes.ended():  # a later fault would restart the node, and hide its crash
            raise Broken(f"nodes have ended by themselves, with these exit codes: {ended}")
        pauses = _list_pauses(load, _since(nodes, at))
        elections = read_elections()
        longest = max(pauses, key=lambda pause: pause.seconds)
        say(f"         the longest pause: {elections.describe(longest)}")
        for problem in elections.list_unexplained(pauses)[:3]:
            say(f"         too long, at a load average of {os.getloadavg()[0]:.0f}: {problem}")


def _list_pauses(load: Load, healthy: Sequence[tuple[float, float]]) -> list[Pause]:
    """The pauses of the busy stores together, and of each other store, with a healthy majority."""
    waits = [Pause((wait.store,), wait.begin, wait.end) for wait in list(load.tenants.waits)]
    return clip_pauses([*list_gaps(SHARED, load.acknowledged()), *waits], healthy)


def _since(nodes: Nodes, at: float) -> list[tuple[float, float]]:
    """The times after `at` when a majority was healthy."""
    return [(max(at, start), end) for start, end in nodes.with_majority() if end > at]


def _wait_for_writes(load: Load) -> None:
    """Wait until the shared stores have taken some more, and each of the others one."""
    count, end = len(load.acknowledged()), time.monotonic() + SETTLE_S
    tenants, before = load.tenants, len(load.tenants.waits)
    while True:
        waiting = set(tenants.stores) - {wait.store for wait in tenants.waits[before:]}
        if not waiting and len(load.acknowledged()) >= count + 20:
            return
        if load.failures:
            raise Broken(load.failures[0])
        if time.monotonic() > end:
            stores = ", ".join(sorted(waiting) or SHARED)
            raise TimeoutError(
                f"no writes to {stores} within {SETTLE_S:.0f} s though all nodes run"
            )
        time.sleep(0.1)


def _check(nodes: Nodes, load: Load, say: Callable[[str], None]) -> None:
    if load.failures:
        raise Broken(load.failures[0])
    outcomes = Counter(write.outcome for write in load.writes)
    say(f"writes: {dict(outcomes)}; linearizable reads: {len(load.seen)}")
    say(f"events handled: {len(load.handled)}; stores with a whole life: {len(load.lives)}")
    say(f"errors: {dict(load.errors)}")
    began = time.monotonic()
    _wait_for_equal_copies(nodes)
    say(f"all copies are equal after {time.monotonic() - began:.1f} s")
    _check_catalogs(nodes, say)
    stored = {store: _equal_events(nodes, store) for store in load.stores}
    _wait_for_equal_copies(nodes)  # the reads have applied the waiting entries, and changed chains
    for store, events in stored.items():
        check_events(store, load.writes, events)
        if gone := {event for where, event in load.read if where == store} - set(events):
            raise Broken(f"{store}: a reader has seen {min(gone)}, which is not there")
    _check_lives(nodes, load)
    _check_handled(nodes, load, stored[SHARED[0]])
    for store, events in stored.items():
        for stream in {event.stream for event in events}:
            check_order(
                [each for each in load.writes if (each.store, each.stream) == (store, stream)],
                [each for each in load.seen if (each.store, each.stream) == (store, stream)],
                [event for event in events if event.stream == stream],
            )


def _check_catalogs(nodes: Nodes, say: Callable[[str], None]) -> None:
    """Damage that no call has met yet is found, and gone after a restart."""
    for name in nodes.names:
        problems = nodes.verify_catalog(name)
        if problems:
            say(f"the catalog of {name} is damaged: {problems[0]}")
            nodes.end(name)
            nodes.begin([name])
            if problems := nodes.verify_catalog(name):
                raise Broken(f"the catalog of {name} stays damaged: {problems[0]}")


def _check_lives(nodes: Nodes, load: Load) -> None:
    """Stores that were removed and recovered are whole, and erased ones are gone."""
    for name in nodes.names:
        with nodes.open(name) as db:
            there = db.list_stores()
            for store, ids in load.lives.items():
                if (store in there) != (ids is not None):
                    raise Broken(f"{name}: store {store} should {'' if ids else 'not '}exist")
                found = (
                    [event.json()["id"] for event in db.store(store).read_all()] if ids else None
                )
                if found != ids:
                    raise Broken(f"{name}: store {store} has {found}, not {ids}")


def _check_handled(nodes: Nodes, load: Load, events: Sequence[Event]) -> None:
    """Every event is handled, and those of a stream in their order."""
    with pyesdb.open(nodes.address()) as db, db.store(SHARED[0]).consume(CONSUMED) as consumer:
        end = time.monotonic() + SETTLE_S
        while missing := set(events) - set(load.handled):
            event = consumer.get(timeout=1)
            if event is not None:
                consumer.ack(event)
                load.handled.append(as_event(event))
            elif time.monotonic() > end:
                raise Broken(f"{len(missing)} events were never handled, such as {min(missing)}")
    last: dict[str, int] = {}
    for event in dict.fromkeys(load.handled):
        if event.version != last.get(event.stream, -1) + 1:
            raise Broken(f"{event} was handled after version {last.get(event.stream)}")
        last[event.stream] = event.version


def _wait_for_equal_copies(nodes: Nodes) -> None:
    end = time.monotonic() + SETTLE_S
    while True:
        try:
            copies = nodes.copies()
        except Unavailable as error:
            problem = str(error)
        else:
            problem = _difference(copies)
        if not problem:
            return
        if time.monotonic() > end:
            raise Broken(f"the copies differ after {SETTLE_S:.0f} s: {problem}")
        time.sleep(0.2)


def _difference(copies: dict[str, list[CopyState]]) -> str:
    """What differs between the nodes; "": nothing. Raises Broken if that will never end.

    Each store is on three of them, the catalog on all. A waiting entry counts, but has no chain.
    """
    chains: dict[tuple[str, int, int], tuple[str, str]] = {}
    for name, found in copies.items():
        for copy in found:
            if copy.problem:
                return f"{name}: {copy}"
            place = copy.store_id, copy.incarnation, copy.entry
            other, chain = chains.setdefault(place, (name, copy.chain))
            if chain != copy.chain:
                raise Broken(f"{other} and {name} have applied different entries: {place}")
    all_copies = [copy for found in copies.values() for copy in found]
    having = Counter((copy.store_id, copy.incarnation, copy.received) for copy in all_copies)
    for place, count in having.items():
        if count != (3 if place[1] else len(copies)):
            return f"{count} nodes have {place}"
    return ""


def _equal_events(nodes: Nodes, store: str) -> list[Event]:
    """The events of a store, which all nodes have."""
    found: dict[str, list[Event]] = {}
    first = nodes.names[0]
    for name in nodes.names:
        end = time.monotonic() + SETTLE_S
        while problem := _damage(nodes, name, store):  # it was found just now, and will be repaired
            if time.monotonic() > end:
                raise Broken(f"{name}: {store} stays damaged: {problem}")
            time.sleep(0.2)
        with nodes.open(name) as db:
            found[name] = [as_event(event) for event in db.store(store).read_all()]
        if found[name] != found[first]:
            raise Broken(f"{store}: {first} and {name} have different events")
    return found[first]


def _damage(nodes: Nodes, name: str, store: str) -> str:
    """What is wrong with a node's copy of a store; "": nothing."""
    try:
        with nodes.open(name) as db:
            report = db.store(store).verify()
    except (Unavailable, Corrupt) as error:
        return str(error)
    return "" if report.ok else str(report)

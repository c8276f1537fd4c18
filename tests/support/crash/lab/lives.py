"""What must be there of stores that come and go: the catalog, the disk, and their events."""

import json
from collections import defaultdict
from collections.abc import Iterable
from contextlib import closing
from itertools import product
from pathlib import Path
from typing import Any

import pyesdb
from pyesdb.engine.sqlite import files
from tests.support.crash.lab import content
from tests.support.crash.lab.ledger import Call, Line
from tests.support.crash.lab.stored import Contents, Found, contents, expected, results_of
from tests.support.store_model import RefusedError, Store, StoreModel
from tests.support.verify.layout import compare_catalog_with_disk

State = tuple[bool | None, tuple[bool, ...]]
"""Of a store: None if it is not there, else whether it is frozen; and the same of each in the
trash, the oldest removal first."""

NOTHING: State = (None, ())


def step(state: State, op: str, *, has_existed: bool) -> State | None:
    """What a call makes of a state; None if it is refused."""
    live, trash = state
    model = StoreModel[None]()
    model.trash = [Store("x", is_frozen=is_frozen) for is_frozen in trash]
    if live is not None:
        model.live["x"] = Store("x", is_frozen=live)
    if has_existed or trash:
        model.removed_ids.add("x")
    try:
        match op:
            case "freeze" | "thaw":
                model.set_frozen("x", op == "freeze")
            case "put":
                model.append("x", [None])
            case "update":
                model.update("x", "description", "new")
            case _:
                getattr(model, op)("x")
    except RefusedError:
        return None
    live = model.live["x"].is_frozen if model.live else None
    return live, tuple(store.is_frozen for store in model.trash)


def possible(states: set[State], call: Call, calls: list[Call]) -> set[State]:
    """The states behind one of a store's calls. A purge can be repeated once the store existed."""
    found: set[State] = set()
    creations = [other for other in calls if other.op == "create" and other.began < call.began]
    is_certain = any(other.done for other in creations)
    is_possible = any(other.may_be_done for other in creations)
    for state, has_existed in product(states, {is_certain, is_possible}):
        following = step(state, call.op, has_existed=has_existed)
        if call.refused is None and following is not None:
            found.add(following)
        if call.answer is None and (call.refused is None or following is None):
            found.add(state)
        if call.ended is None and call.op == "purge":
            found.update((None, state[1][count:]) for count in range(len(state[1])))
    return found


def read_aside(path: Path) -> tuple[int, Contents]:
    """Incarnation and events of a file, as SQLite alone reads them."""
    found = Contents()
    with closing(files.open_raw(path)) as connection:
        incarnation = connection.execute("SELECT value FROM meta WHERE key='incarnation'").get
        rows = connection.execute(
            "SELECT e.position, s.name, e.version, e.data"  # the view lacks hidden events
            " FROM event e JOIN stream s ON s.id = e.stream ORDER BY e.position"
        ).fetchall()
    for position, stream, version, text in rows:
        data = json.loads(text)
        found.add(Found(position, stream, version, data["n"]), data["c"], data)
    return incarnation, found


def year_passed(lines: Iterable[Line]) -> bool:
    """Whether a clock went so far that what is in the trash has expired."""
    return any(line.get("jump", 0) > 0 for line in lines)


class Ends:
    """By an audit trail: how many purges the erasures must come from, at least."""

    def __init__(self) -> None:
        self.purges = 0
        """Of stores that were there."""
        self.continued = 0
        """The purges that may belong to an earlier call, which also removes a recovered store."""
        self._recovered: set[int] = set()
        self._last_erasure = 0
        self._purged: set[int] = set()
        self._last = 0
        """Where the last of them was removed: it empties the trash as well."""
        self._removed: dict[int, int] = {}
        self._times: list[tuple[int, int]] = []
        """Of each erasure in the trash: since when that lay there, and until when."""

    def take(self, event: pyesdb.RecordedEvent, incarnation: int) -> None:
        if event.type == "StoreErased":
            self._last_erasure = event.position
        if event.type == "StoreRecovered":
            self._recovered.add(incarnation)
        elif event.type == "StoreRemoved":
            self._removed.setdefault(incarnation, event.position)
            if event.json()["purge"]:
                self.purges += 1
                self.continued += (
                    incarnation in self._recovered and self._last_erasure > incarnation
                )
                self._purged.add(incarnation)
                self._last = event.position
        elif event.type == "StoreErased" and incarnation not in self._purged:
            since = self._removed.get(incarnation, event.position)
            if since > self._last:
                self._times.append((since, event.position))

    def emptied(self) -> int:
        """The fewest purges of the trash that meet all that was erased there."""
        count, last = 0, -1
        for since, until in sorted(self._times, key=lambda time: time[1]):
            if since > last:
                count, last = count + 1, until
        return count


class LivesCheck:
    """Catalog, disk and events of the stores that come and go."""

    def __init__(
        self, db: pyesdb.Database, directory: Path, calls: dict[str, Call], lines: list[Line]
    ) -> None:
        self._db = db
        self._directory = directory
        self._calls = [call for call in calls.values() if call.store not in content.STORES]
        self._lines = lines
        self._listed = db.list_stores(system=True)
        self._erased: set[int] = set()
        self.problems: list[str] = []
        self.settled: dict[str, tuple[int, list[list[Any]]] | None] = {}
        self.states: dict[str, list[State]] = {}
        """What is known now of the stores that one process alone changes."""

    def run(self) -> None:
        self._disk()
        by_store: defaultdict[str, list[Call]] = defaultdict(list)
        for call in self._calls:
            by_store[call.store].append(call)
        for store, found in by_store.items():
            self._history(store, found)
            if store not in content.CONTESTED:
                self._own(store, found)
        self._events()

    def _disk(self) -> None:
        """Catalog equals disk."""
        self.problems += compare_catalog_with_disk(self._db, self._directory)
        for info in self._listed.values():
            if info.status not in ("running", "frozen"):
                self.problems.append(f"{info.store_id} is {info.status}: {info.reason}")

    def _history(self, store: str, calls: list[Call]) -> None:
        """The audit trail is a life, it ends where the catalog is, and has every answered call."""
        live: int | None = None
        trash: set[int] = set()
        counts: defaultdict[str, int] = defaultdict(int)
        ends = Ends()
        for event in self._db.audit(store_id=store):
            counts[event.type] += 1
            incarnation = event.json().get("incarnation", live)
            ends.take(event, incarnation)
            legal = incarnation == live
            match event.type:
                case "StoreCreated":
                    legal, live = live is None, event.position
                case "StoreCreateFailed":
                    live = None
                case "StoreRemoved":
                    trash.add(incarnation)
                    live = None
                case "StoreRecovered":
                    legal = live is None and incarnation in trash
                    trash.discard(incarnation)
                    live = incarnation
                case "StoreErased":
                    # Each purge is recorded, also if its store has already left the trash.
                    is_late_purge = event.json().get("purged") and incarnation in self._erased
                    legal = incarnation in trash or is_late_purge
                    trash.discard(incarnation)
                    self._erased.add(incarnation)
                case _:
                    pass
            if not legal:
                self.problems.append(f"{store}: {event.type} at {event.position} with {live}")
        now = self._listed.get(store)
        if live != (now and now.incarnation):
            self.problems.append(f"{store}: {live} by its history, {now} in the list")
        listed = {found.incarnation for found in self._db.trash() if found.store_id == store}
        if trash != listed:
            self.problems.append(f"{store}: trash {trash} by its history, {listed} in the list")
        self._counted(store, calls, counts, ends)

    def _counted(self, store: str, calls: list[Call], counts: dict[str, int], ends: Ends) -> None:
        for op, count in (
            ("create", counts["StoreCreated"]),
            ("recover", counts["StoreRecovered"]),
            ("remove", counts["StoreRemoved"] - ends.purges),
        ):
            most = sum(call.op == op and call.may_be_done for call in calls)
            least = sum(call.op == op and call.done for call in calls)
            if not least <= count <= most:
                self.problems.append(f"{store}: {op} {count} times, not {least} to {most}")
        most = sum(call.op == "purge" and call.may_be_done for call in calls)
        least = ends.purges - ends.continued + (0 if year_passed(self._lines) else ends.emptied())
        if least > most:
            self.problems.append(f"{store}: erased by {least} purges, and {most} were asked for")

    def _own(self, store: str, calls: list[Call]) -> None:
        """Each call had the answer that its state demands, and the last state is there."""
        states, since = {NOTHING}, 0
        for line in self._lines:
            if line["kind"] == "states" and line["s"] == store:
                states = {(live, tuple(trash)) for live, trash in line["states"]}
                since = line["t"]
        for call in sorted(calls, key=lambda call: call.began):
            if call.began > since:
                before, states = states, possible(states, call, calls)
                if not states:
                    self.problems.append(f"{store}: {call} cannot be in {before}")
                    return
        info = self._listed.get(store)
        live = None if info is None else info.status == "frozen"
        trashed = sum(found.store_id == store for found in self._db.trash())
        now = [state for state in states if (state[0], len(state[1])) == (live, trashed)]
        if not now:
            self.problems.append(f"{store}: frozen {live}, {trashed} in the trash, not {states}")
        self.states[store] = now

    def _events(self) -> None:
        found: dict[int, Contents] = {}
        for name, info in self._listed.items():
            if name not in (*content.STORES, "$system"):
                store = self._db.store(name)
                found[info.incarnation] = contents(store)
                self.problems += [f"{name}: {p.where}: {p.what}" for p in store.verify().problems]
        for path in (self._directory / "trash").iterdir():
            incarnation, inside = read_aside(path / "store.db")
            if incarnation in found:
                self.problems.append(f"{incarnation} is there twice: {path}")
            found[incarnation] = inside
        for incarnation, inside in found.items():
            self._whole(incarnation, inside)
        self._appended([call for call in self._calls if call.op == "put"], found)

    def _whole(self, incarnation: int, inside: Contents) -> None:
        self.problems += inside.problems
        count = len(inside.positions)
        if inside.positions != list(range(1, count + 1)) or (
            count and inside.versions != {"s": list(range(count))}
        ):
            self.problems.append(f"{incarnation}: {inside.positions} {dict(inside.versions)}")
        mine = {call.id for call in self._calls}
        if strange := set(inside.by_call) - mine:
            self.problems.append(f"{incarnation}: events of {strange}")

    def _appended(self, calls: Iterable[Call], found: dict[int, Contents]) -> None:
        for call in calls:
            places = {i: inside.by_call[call.id] for i, inside in found.items()}
            places = {i: events for i, events in places.items() if events}
            if call.done:
                incarnation = call.answer["i"] if call.answer else call.settled_in
                wanted = expected(call, call.answer["r"] if call.answer else call.settled_as)
                erased = incarnation in self._erased and not places
                if not wanted or (places != {incarnation: wanted} and not erased):
                    self.problems.append(f"{call}: lost or elsewhere: {places}")
            elif not call.may_be_done:
                if places:
                    self.problems.append(f"{call}: not stored, and in {places}")
            elif not places:
                self.settled[call.id] = None
            else:
                [(incarnation, events), *more] = places.items()
                results = results_of(call, events)
                if more or results is None:
                    self.problems.append(f"{call}: torn or twice: {places}")
                else:
                    self.settled[call.id] = incarnation, results

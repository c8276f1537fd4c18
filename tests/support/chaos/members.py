"""Changes of members, with a disturbance at each step. Each ends with as many nodes as it began.

Meanwhile a program erases texts (`erasing`), and "all is well" is put to the test (`wellness`).
All choices depend only on the seed, so the same nodes are members after each change.
"""

import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import partial
from itertools import cycle
from random import Random
from signal import SIGKILL
from uuid import uuid4

import pyesdb
from pyesdb import ConflictError, RequestError
from pyesdb.model.members import MemberList
from pyesdb.operations.cluster import add_nodes, describe, drain, members, remove_nodes
from tests.support.chaos.disturbances import disturbing, draw
from tests.support.chaos.erasing import Eraser
from tests.support.chaos.history import Broken
from tests.support.chaos.load import OUTAGES, Load
from tests.support.chaos.nodes import START_S, TOO_OLD, Nodes
from tests.support.chaos.wellness import check_replicas, is_well, stores_without_write
from tests.support.waiting import equals

SPARES = 2
"""How many machines a run needs besides those of its members."""
STEP_S = 3 * START_S
"""How long a step may take after its disturbance."""
RECOVERY_S = 20.0
"""How long every second step waits for the victims of earlier steps. The others do not wait."""
_REMOVED = "was removed from the cluster"
_MOVING = "its log is moving"
Request = Callable[[pyesdb.Database], object]


class Change:
    """An operator who changes the members, and the service manager that restarts nodes."""

    def __init__(
        self, nodes: Nodes, load: Load, random: Random, say: Callable[[str], None]
    ) -> None:
        self.nodes, self.random = nodes, random
        self._load, self._say = load, say
        self._down: set[str] = set()
        """The nodes that are not supposed to run."""
        self._departing: set[str] = set()
        """The nodes whose removal was requested."""
        self._disturbed: set[str] = set()
        self._recovering: set[str] = set()
        """The victims of earlier steps that have not been seen to recover."""
        self._starting: set[str] = set()
        """The nodes that were launched, and are not ready yet."""
        self._restarted: set[str] = set()
        self._wiped: set[str] = set()
        """The nodes whose former servers may still count toward the servers' majority."""
        self.claims = 0
        """How often "all is well" was tested."""
        folders = {name: nodes.data(name) for name in (*nodes.names, *nodes.spares)}
        self.eraser = Eraser(nodes.address(1), folders, self._is_removed)

    # -- what an operator does

    def install(self, count: int) -> tuple[list[str], str]:
        """Choose spare machines. Returns their names, and their entries of `--nodes`."""
        names = sorted(self.random.sample(self.nodes.spares, count))
        self._down.update(names)
        return names, self.nodes.install(names)

    def record(self, count: int) -> list[str]:
        """Record new nodes as joining."""
        names, entries = self.install(count)
        self.step(f"add {_join(names)}", lambda db: add_nodes(db, entries))
        return names

    def add(self, count: int) -> list[str]:
        """Record and start new nodes, and wait until they are members."""
        names = self.record(count)
        self.start(names)
        self.step(f"start {_join(names)}")
        self.wait(f"{_join(names)} to be active", lambda: self.listed().names("active") >= {*names})
        self.step(f"move stores to {_join(names)}")
        return names

    def start(self, names: Collection[str]) -> None:
        """Start nodes, without waiting until they are ready."""
        self._restarted.update(filter(self.nodes.is_launched, names))
        for name in names:
            self.nodes.launch(name)
        self._down.difference_update(names)
        self._starting.update(names)

    def kill(self, name: str) -> None:
        """Kill a node with its nats-server, until it is started again."""
        self._down.add(name)
        self.nodes.signal(name, SIGKILL, node=True, log=True)

    def wipe(self, name: str) -> None:
        """Empty the directory of a node that was killed."""
        self.nodes.wipe(name)
        self._wiped.add(name)

    def begin_removal(self, names: Sequence[str]) -> None:
        """Request the removal of nodes."""
        self._departing.update(names)
        self.step(f"remove {_join(names)}", lambda db: remove_nodes(db, *names))

    def undo_removal(self, name: str) -> None:
        """Request a removal, and take it back at once. The node may have left already."""

        def request(db: pyesdb.Database) -> None:
            remove_nodes(db, name)
            with suppress(RequestError):
                drain(db, name, drained=False)

        self._departing.add(name)
        self.step(f"remove {name}, and undo that", request)
        self.wait("the undo", lambda: not self.listed().names("leaving"))

    def remove(self, names: Sequence[str]) -> None:
        """Remove nodes, running or not, and check that their directories cannot return."""
        self.begin_removal(names)
        self.wait(f"{_join(names)} to leave", lambda: self.listed().names().isdisjoint(names))
        self.step(f"remove the servers of {_join(names)}")
        for name in names:
            if name not in self._down:
                self.wait(f"{name} to stop", lambda name=name: self.nodes.has_ended(name))
            if self.nodes.is_launched(name):
                self.start([name])
                self.wait(f"{name} to refuse its start", lambda n=name: self.nodes.has_ended(n))
        self.uninstall(names)

    def stop_stranger(self, name: str) -> None:
        """Kill a node that is not listed, and remove its server, as the status advises."""
        self.kill(name)
        self.begin_removal([name])

    def uninstall(self, names: Collection[str]) -> None:
        """Delete the directories of nodes that were removed."""
        for name in names:
            self.nodes.uninstall(name)
        self._down.difference_update(names)
        self._starting.difference_update(names)

    def listed(self) -> MemberList:
        """The newest list that any running node has."""
        lists: list[MemberList] = []
        for name in self._running():
            with suppress(*OUTAGES), self.nodes.open(name) as db:
                lists.append(members(db))
        if not lists:
            raise pyesdb.Unavailable("no node answers")
        return max(lists, key=lambda listed: listed.number)

    # -- steps

    def step(self, title: str, request: Request | None = None) -> None:
        """Disturb the cluster while it handles a request, or takes a step by itself."""
        nodes, names = self.nodes, sorted(set(self.nodes.names) - self._down)
        disturbance = draw(self.random, names, has_network=nodes.machines is not None)
        others = [name for name in names if name not in disturbance.victims]
        witness, stopped = self.random.choice(others), self.random.choice(others)
        patience_s = self.random.choice([0, RECOVERY_S])
        has_two_faults = not self._wait_for_recovery(patience_s, disturbance.victims)
        second = ", as a second fault" * has_two_faults
        self._say(f"         {time.strftime('%X')} {title}: {disturbance}{second}")
        with ThreadPoolExecutor(1) as pool:
            done: Future[None] = pool.submit(self._repeat, request)
            time.sleep(disturbance.delay)
            with (
                nodes.excusing_pauses(disturbance.victims) if has_two_faults else nullcontext(),
                disturbing(nodes, disturbance, lambda name: self.start([name])),
            ):
                self._disturbed = set(disturbance.victims)
                end = time.monotonic() + disturbance.seconds
                self.wait("the end of a disturbance", lambda: time.monotonic() > end)
                if done.done():
                    self._test_status(witness, stopped)
            self._disturbed = set()
            self._recovering.update(disturbance.victims)
            self.wait(title, done.done)
            done.result()

    def _wait_for_recovery(self, seconds: float, victims: Collection[str]) -> bool:
        """Return whether each log can lose the next victims. Otherwise writes may have to wait.

        A node that is dead, restarting or catching up may share a log with them. A log that was
        created in its absence has no replica on it yet.
        """
        if any(map(self.nodes.is_launched, self._down)):
            return False
        end, has_recovered = time.monotonic() + seconds, partial(self._has_recovered, victims)
        self.wait("a recovery", lambda: time.monotonic() > end or has_recovered())
        with suppress(*OUTAGES):
            return has_recovered()
        return False

    def _has_recovered(self, next_victims: Collection[str]) -> bool:
        if self._starting & self._restarted:
            return False
        if not all(map(self.nodes.has_replaced_its_server, self._wiped)):
            return False
        if names := self._recovering.intersection(self._running()).difference(next_victims):
            if not all(map(self.nodes.is_ready, names)):
                return False
            with pyesdb.open(self.nodes.address()) as db:
                problems = [store.problem for store in describe(db).stores]
            if any(problem and _MOVING not in problem for problem in problems):
                return False
        self._recovering -= names
        return True

    def _repeat(self, request: Request | None) -> None:
        """Repeat a request while it is refused for a reason that passes, as an operator would."""
        end = time.monotonic() + STEP_S
        report_at = time.monotonic() + START_S
        while request is not None:
            try:
                with pyesdb.open(self.nodes.address()) as db:
                    request(db)
                return
            except (*OUTAGES, ConflictError) as error:
                if time.monotonic() > end:
                    raise Broken(f"a request is refused for {STEP_S:.0f} s: {error}") from error
                if time.monotonic() > report_at:
                    self._say(f"         {time.strftime('%X')} still refused: {error}")
                    report_at += START_S
                time.sleep(1)

    def wait(self, what: str, is_done: Callable[[], bool], seconds: float = STEP_S) -> None:
        """Wait for a state. Raises Broken as soon as a node or a program has failed."""
        end = time.monotonic() + seconds
        while True:
            self._supervise()
            with suppress(*OUTAGES):
                if is_done():
                    self._supervise()
                    return
            if time.monotonic() > end:
                raise Broken(f"waited {seconds:.0f} s for {what}. {self._describe_problems()}")
            time.sleep(0.3)

    def _describe_problems(self) -> str:
        try:
            with pyesdb.open(self.nodes.address()) as db:
                state = describe(db)
        except OUTAGES as error:
            return f"There is no status: {error}"
        stores = [s for s in state.stores if s.problem or any(c.problem for c in s.copies)]
        problems = [state.problem, *[node for node in state.nodes if node.problem], *stores[:3]]
        return "The status has:\n" + "\n".join(map(str, filter(None, problems)))

    def _supervise(self) -> None:
        if failure := self.eraser.failure or next(iter(self._load.failures), ""):
            raise Broken(failure)
        for name in list(filter(self.nodes.has_started, self._starting - self._disturbed)):
            self._starting.remove(name)
            self.nodes.gets_ready(name)
        for name in self.nodes.ended().keys() - self._down - self._disturbed:
            line = self.nodes.read_last_log_line(name)
            if TOO_OLD in line:  # it copies the catalog when it starts again
                self.start([name])
            elif name in self._departing and _REMOVED in line:
                self.nodes.note_removal(name)
            else:
                raise Broken(f"node {name} has ended: {line}")

    def _running(self) -> list[str]:
        return sorted(set(self.nodes.names) - self._down - self.nodes.ended().keys())

    def _is_removed(self, name: str) -> bool:
        if name not in self._departing:
            return False
        while True:
            with suppress(*OUTAGES):
                return name not in self.listed().names()

    # -- "all is well"

    def wait_until_well(self) -> None:
        """Ask all nodes in turn. As soon as one says that all is well, put that to the test."""
        names = sorted(set(self.nodes.names) - self._down)
        witnesses, stopped = cycle(self.random.sample(names, len(names))), self.random.choice(names)
        self.wait('"all is well"', lambda: self._test_status(next(witnesses), stopped))

    def _test_status(self, witness: str, stopped: str) -> bool:
        """If `witness` says that all is well, kill `stopped`, and check replicas and appends."""
        writes = list(self._load.writes)
        try:
            with self.nodes.open(witness) as db:
                state = describe(db)
        except OUTAGES:
            return False
        if not is_well(state):
            return False
        self.kill(stopped)
        self._say(f"         {time.strftime('%X')} {witness} says that all is well: kill {stopped}")
        check_replicas({s.store_id: s.hosts for s in state.stores}, writes, self.nodes.data)
        self._wait_for_appends(f"without {stopped}, after all was well")
        self.start([stopped])
        self._recovering.add(stopped)
        self.claims += 1
        return True

    def _wait_for_appends(self, when: str) -> None:
        since, stores = time.monotonic(), self._load.stores

        def have_all_appended() -> bool:
            return not stores_without_write(stores, list(self._load.writes), since)

        def can_create_store() -> bool:
            with pyesdb.open(self.nodes.address()) as db:
                store = db.create_store(f"new-{uuid4().hex[:8]}", raft_group="own")
                store.append("s", pyesdb.NewEvent("Written"))
            return True

        self.wait(f"appends {when}", have_all_appended, START_S)
        self.wait(f"a new store {when}", can_create_store, START_S)

    def finish(self) -> None:
        """Wait until the members are the nodes in use, and an erasure has been confirmed."""
        self.wait_until_well()
        names = frozenset(self.nodes.names)
        self.wait("the final list", lambda: equals(self.listed().names("active"), names))
        before = self.eraser.answers[True]
        self.wait("an erasure", lambda: self.eraser.answers[True] > before)
        self.wait_until_ready()

    def wait_until_ready(self) -> None:
        """Wait until all nodes that were started serve clients."""
        self.wait("all nodes to be ready", lambda: not self._starting - self._down)


def grow_and_shrink(change: Change) -> str:
    """Two nodes are added together, and any two running nodes are removed together."""
    added = change.add(2)
    change.wait_until_well()
    removed = sorted(change.random.sample(change.nodes.names, 2))
    change.remove(removed)
    return f"added {_join(added)}, and removed {_join(removed)}"


def replace_running_node(change: Change) -> str:
    """The removal follows the addition at once. Its first request is taken back."""
    old = change.random.choice(change.nodes.names)
    (new,) = change.add(1)
    change.undo_removal(old)
    change.remove([old])
    return f"replaced the running node {old} with {new}"


def replace_dead_node(change: Change) -> str:
    """A machine has failed, and a machine with another name takes its place."""
    old = change.random.choice(change.nodes.names)
    change.kill(old)
    (new,) = change.add(1)
    change.remove([old])
    return f"replaced the dead node {old} with {new}"


def replace_disk(change: Change) -> str:
    """A node returns under its name, with an empty directory."""
    name = change.random.choice(change.nodes.names)
    change.kill(name)
    change.wipe(name)
    change.start([name])
    change.step(f"start {name} with an empty directory")
    return f"replaced the disk of {name}"


def cancel_addition(change: Change) -> str:
    """Of two new nodes, one never starts, and the other one is starting when both are removed."""
    names = change.record(2)
    change.start(names[:1])
    time.sleep(change.random.uniform(0, 4))
    change.begin_removal(names)
    change.wait("the cancellation", lambda: change.listed().names().isdisjoint(names))
    change.stop_stranger(names[0])
    change.uninstall(names)
    return f"cancelled the addition of {_join(names)}"


def start_unknown_node(change: Change) -> str:
    """A node starts although it was not added. It is stopped and removed."""
    (name,), _ = change.install(1)
    change.start([name])
    change.step(f"start {name}, which is unknown")
    change.wait_until_ready()
    change.wait_until_well()
    change.stop_stranger(name)
    change.uninstall([name])
    return f"started and removed the unknown node {name}"


CHANGES: dict[str, Callable[[Change], str]] = {
    change.__name__: change
    for change in (
        *(grow_and_shrink, replace_running_node, replace_dead_node),
        *(replace_disk, cancel_addition, start_unknown_node),
    )
}


def change_members(
    name: str, nodes: Nodes, load: Load, random: Random, say: Callable[[str], None]
) -> str:
    """Run one of `CHANGES`, and return what happened."""
    change = Change(nodes, load, random, say)
    with change.eraser.running():
        done = CHANGES[name](change)
        change.finish()
    answers = change.eraser.answers
    return (
        f'{done}; tested {change.claims} "all is well", and {answers[True]} `erased` of '
        f"{answers.total()} answers"
    )


def _join(names: Collection[str]) -> str:
    return " and ".join(sorted(names))

"""The state of each replica on this node, which outlives the replica's runtimes and files.

A replica's *phase* says whether it may answer. Its *task* says what the node is doing to its file.

Invariants:
- Only `ReplicaStates.change` changes a phase or a task, and only as `TRANSITIONS` allows.
- A replica has one task at a time, so a node never downloads two files for one store.
"""

import threading
import time
from collections.abc import Generator
from contextlib import contextmanager
from typing import Literal, NamedTuple, cast

from pyesdb.engine.node.cluster.replication import LogEnd
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model.errors import PyesdbError, StoreStarting, Unavailable

Phase = Literal["unconfirmed", "replaying", "current"]
Task = Literal["idle", "downloading", "installing", "leaving"]
Event = Literal["created", "replay", "caught up", "download", "install", "leave", "task ended"]

TRANSITIONS: dict[tuple[Phase | Task, Event], Phase | Task] = {
    # unconfirmed: the file is older than this process, or comes from another node. It may lack
    # acknowledged events, so it answers queries only if no majority can supply them.
    ("unconfirmed", "created"): "current",  # the store is new, and has no entry yet
    ("unconfirmed", "replay"): "replaying",
    ("unconfirmed", "caught up"): "current",
    # replaying: the file began empty although the log has entries. It answers no call.
    ("replaying", "caught up"): "current",
    # current: the replica has reached its log's end once, and lags only like any other
    ("current", "replay"): "replaying",
    ("current", "install"): "unconfirmed",
    # idle: any task may begin
    ("idle", "download"): "downloading",
    ("idle", "leave"): "leaving",
    # downloading: another node sends its replica, and the old file stays in place
    ("downloading", "install"): "installing",
    ("downloading", "task ended"): "idle",
    # installing: the files are being exchanged, so a missing file is not an error
    ("installing", "task ended"): "idle",
    # leaving: the file may be deleted at any moment, so other nodes must not rely on it
    ("leaving", "task ended"): "idle",
}
"""The next phase or task after an event. Any other event leaves them as they are."""


class Replica(NamedTuple):
    """The state of a replica. It is replaced as a whole, so readers need no lock."""

    phase: Phase = "unconfirmed"
    task: Task = "idle"
    goal: LogEnd | None = None
    """The end of the log that the replica must reach to become current."""


_AT_START = Replica()


class ReplicaStates:
    """The states of a node's replicas, by incarnation. Thread-safe."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._replicas: dict[int, Replica] = {}
        self._pinned: list[int] = []
        """The incarnation of each `pin` that has not ended."""
        self._failures: dict[str, str] = {}
        self._unexamined: set[StoreRuntime] = set()

    def of(self, incarnation: int) -> Replica:
        """Return the state of a replica. Never blocks."""
        return self._replicas.get(incarnation, _AT_START)

    def change(self, incarnation: int, event: Event) -> None:
        """Make the transitions for an event."""
        with self._changed:
            old = self.of(incarnation)
            phase = cast("Phase", TRANSITIONS.get((old.phase, event), old.phase))
            task = cast("Task", TRANSITIONS.get((old.task, event), old.task))
            has_same_goal = phase == old.phase and event != "install"
            self._replicas[incarnation] = Replica(phase, task, old.goal if has_same_goal else None)
            self._changed.notify_all()

    def set_goal(self, incarnation: int, end: LogEnd) -> LogEnd:
        """Return the lowest end of the log that was passed in this phase.

        A busy replica might never reach the newest end. A repaired log may end earlier than before.
        """
        with self._changed:
            old = self.of(incarnation)
            goal = min(old.goal or end, end)
            self._replicas[incarnation] = old._replace(goal=goal)
            return goal

    @contextmanager
    def run_task(
        self, store_id: str, incarnation: int, event: Literal["download", "leave"], deadline: float
    ) -> Generator[None]:
        """Run a block as a task. Raises StoreStarting if another task outlasts the deadline."""
        with self._changed:
            wait_s = deadline - time.monotonic()
            if not self._changed.wait_for(lambda: self.of(incarnation).task == "idle", wait_s):
                raise being_copied_error(store_id)
            self.change(incarnation, event)
        try:
            yield
        finally:
            self.change(incarnation, "task ended")

    @contextmanager
    def pin(self, incarnation: int, wait_s: float) -> Generator[None]:
        """Keep a replica from leaving during a block. First wait for a leave that has begun."""
        with self._changed:
            self._changed.wait_for(lambda: self.of(incarnation).task != "leaving", wait_s)
            self._pinned.append(incarnation)
        try:
            yield
        finally:
            with self._changed:
                self._pinned.remove(incarnation)

    def is_pinned(self, incarnation: int) -> bool:
        """Whether a replica must stay. Call this during the task that would delete it."""
        return incarnation in self._pinned

    def forget(self, incarnation: int) -> None:
        """Forget a replica that follows no log anymore, unless it has a task or is unfinished."""
        with self._changed:
            replica = self.of(incarnation)
            if replica.task == "idle" and replica.phase != "replaying":
                self._replicas.pop(incarnation, None)

    # -- for the status

    @contextmanager
    def record_failure(self, store_id: str) -> Generator[None]:
        """Record why the block fails to copy a replica, or that it has succeeded."""
        try:
            yield
        except (PyesdbError, OSError) as error:
            cause = error.__cause__ if isinstance(error.__cause__, Unavailable) else error
            self._failures[store_id] = f"its last download failed: {cause}"
            raise
        self._failures.pop(store_id, None)

    def has_failed(self, store_id: str) -> bool:
        """Whether the last download of a store has failed."""
        return store_id in self._failures

    def list_failures(self) -> dict[str, str]:
        """Return why the last download of each store has failed, by store id."""
        return self._failures.copy()

    # -- for the reconciler

    def mark_unexamined(self, runtime: StoreRuntime) -> None:
        """Keep a replica with a new entry or an error alive until it is examined. Never blocks."""
        self._unexamined.add(runtime)

    def mark_examined(self, runtime: StoreRuntime) -> None:
        """Record that the reconciler has taken over a replica."""
        self._unexamined.discard(runtime)

    def list_unexamined(self) -> set[StoreRuntime]:
        """Return the replicas that wait for the reconciler."""
        return self._unexamined.copy()


def being_copied_error(store_id: str) -> StoreStarting:
    """Return the error for a call that needs a replica during its download."""
    return StoreStarting(f"Store {store_id!r} is being copied from another node: try again.")

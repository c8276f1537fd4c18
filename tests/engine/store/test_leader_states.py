"""The leader of a write queue makes every transition that `Leader` lists, and no other."""

import inspect
import re
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.locks import LockFile
from pyesdb.engine.store.writing import group_commit
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.engine.store.writing.group_commit import Leader, Role, WriteQueue
from pyesdb.engine.store.writing.pending import DONE, PostedCall, wake_all
from pyesdb.engine.store.writing.pool import StoreTurn
from pyesdb.model.calls.outcomes import Done
from pyesdb.model.errors import DatabaseClosed, Internal
from tests.support.stress.interrupts import interrupt
from tests.support.waiting import until

SOURCE = inspect.getsource(group_commit)


def name_of(leader: Leader) -> str:
    return leader.name if isinstance(leader, Role) else type(leader).__name__.removesuffix("Type")


class Lab:
    """A write queue that records its leaders. The test itself does the work of the pool."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        files.create(folder / "store.db", {"database": "lab", "store": "lab", "incarnation": 1})
        self.patch, self.threads = patch, ThreadPoolExecutor(1)
        self.lock = LockFile(folder / "lock")
        self.turns: list[StoreTurn] = []
        self.has_threads = True
        self.while_leading: list[Callable[[], object]] = []
        self.posted: list[PostedCall] = []
        self.blocked: list[Future[Any]] = []
        self.path = ["None"]
        self.transitions: set[tuple[str, str]] = set()
        self.lines: set[int] = set()
        pool: Any = self
        applier = Applier(folder / "store.db", "os")
        self.queue = WriteQueue(applier, self.lock, pool, Internal, lambda _: self.act())
        recorded = property(lambda queue: vars(queue)["_leader"], self._record)
        patch.setattr(WriteQueue, "_leader", recorded, raising=False)

    def _record(self, queue: WriteQueue, leader: Leader) -> None:
        if queue is self.queue:
            frame = sys._getframe(1)
            self.lines.add(frame.f_lineno)
            if frame.f_code.co_name == "_replace_leader":
                self.lines.add(sys._getframe(2).f_lineno)
            self.transitions.add((self.path[-1], name_of(leader)))
            self.path.append(name_of(leader))
        vars(queue)["_leader"] = leader

    def submit(self, turn: StoreTurn) -> bool:
        """As the pool."""
        if self.has_threads:
            self.turns.append(turn)
        return self.has_threads

    def act(self) -> None:
        if self.while_leading:
            self.while_leading.pop()()

    def call(self) -> None:
        assert self.queue.submit(self.queue.barrier(), 60) == Done()

    def call_on_thread(self) -> None:
        self.blocked.append(self.threads.submit(self.call))
        until(lambda: self.queue._queued)

    def post(self) -> None:
        self.posted.append(PostedCall(self.queue.barrier(), lambda _: None))
        self.queue.post(self.posted[-1])

    def pause(self) -> None:
        assert self.queue.run_if_idle(self.act)

    def sweep(self) -> None:
        """Commit one batch as a worker."""
        self.post()
        prepared = self.turns.pop().prepare(wake_all)
        assert prepared is not None
        prepared.commit()
        prepared.finish()

    def hold_the_lock_once(self) -> None:
        real, busy = self.lock.try_acquire, [False]
        self.patch.setattr(self.lock, "try_acquire", lambda by: busy.pop() if busy else real(by))

    def expect(self, path: str) -> None:
        """Finish all calls, and compare the leaders between the two idle states with `path`."""
        while self.turns:
            self.turns.pop().lead()
        until(lambda: self.queue.is_idle)
        assert [future.result(60) for future in self.blocked] == [None] * len(self.blocked)
        assert all(call.state is DONE and call.outcome == Done() for call in self.posted)
        assert self.path == ["None", *path.split(), "None"]
        self.path = ["None"]


@pytest.fixture
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Lab]:
    lab = Lab(tmp_path, monkeypatch)
    yield lab
    lab.queue.close(DatabaseClosed())
    lab.threads.shutdown()
    lab.lock.close()


def pass_leadership_on(lab: Lab) -> None:
    leaders = {lab.call: "SyncCall", lab.pause: "Pause", lab.sweep: "Handover WORKER"}
    successors = {lambda: None: "", lab.call_on_thread: "SyncCall", lab.post: "Handover WORKER"}
    for lead, leader in leaders.items():
        for enqueue, successor in successors.items():
            lab.while_leading.append(enqueue)
            lead()
            lab.expect(f"{leader} {successor}")


def interrupt_leaders(lab: Lab) -> None:
    for lead, leader in (lab.call, "SyncCall"), (lab.pause, "Pause"):
        lab.while_leading.append(interrupt)
        with pytest.raises(KeyboardInterrupt):
            lead()
        lab.expect(f"{leader} WORKER")


def wait_for_the_lock_file(lab: Lab) -> None:
    for lead, leader in (lab.call, "SyncCall"), (lab.post, "Handover WORKER"):
        lab.hold_the_lock_once()
        lead()
        lab.expect(f"{leader} Handover LOCK_WAITER WORKER")


def lead_without_threads(lab: Lab) -> None:
    lab.has_threads = False
    lab.patch.setattr(group_commit, "start_thread", lambda *_: False)
    for lead, path in (lab.call, "SyncCall Handover SyncCall"), (lab.post, "Handover WORKER " * 2):
        lab.hold_the_lock_once()
        lead()
        lab.expect(path)


def test_the_leader_makes_exactly_the_listed_transitions(lab: Lab) -> None:
    pass_leadership_on(lab)
    interrupt_leaders(lab)
    wait_for_the_lock_file(lab)
    lead_without_threads(lab)

    rows = re.findall(r"^\| (\w[\w, ]*?) +\| (\w+) +\|", SOURCE, re.MULTILINE)[1:]
    assert lab.transitions == {(old, new) for olds, new in rows for old in olds.split(", ")}
    changes = re.finditer(r"\._leader = |\._replace_leader\(", SOURCE)
    assert lab.lines == {SOURCE.count("\n", 0, change.start()) + 1 for change in changes}

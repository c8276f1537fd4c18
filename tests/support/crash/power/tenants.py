"""Two processes write to the same stores, which keep opening, growing, shrinking and closing.

For a power cut they take turns, and pass the recorded disk along. For kills they run concurrently:
one is killed, the other writes to all stores again, and then it is killed, too.
"""

import itertools
import mmap
import os
import signal
import traceback
from collections.abc import Callable
from contextlib import suppress
from multiprocessing import Pipe
from pathlib import Path
from random import Random
from typing import Any, NoReturn

import pyesdb
from pyesdb.engine.node.upkeep.open_stores import BUSY
from pyesdb.runtime.concurrency.periodic import PeriodicTasks
from tests.support.crash.power import vfs
from tests.support.crash.power.calls import Call, Journal, command_id, store_append
from tests.support.crash.power.disk import Disk
from tests.support.crash.power.phases import PHASES, Phases
from tests.support.scale.tools import node_of

STORES = ["default", "tenant-1", "tenant-2", "tenant-3"]
CONFIG: Any = {"max_open_stores": 3, "memory_budget_bytes": "20MB"}
"""One store must be closed, and one may have large caches."""
RECOVERY = "recovery"
"""Instead of a phase: one of the first steps after the previous fault."""
_LIFETIME_S = 240
"""Ends the writers of a test that was aborted."""


class Status:
    """What one writer shares with the other processes."""

    def __init__(self) -> None:
        self._numbers = memoryview(mmap.mmap(-1, 4096)).cast("q")
        self._names = ["pid", "has done all phases", "is dead", *STORES]
        """The number of a store is the last position that was acknowledged."""

    def __getitem__(self, name: str) -> int:
        return self._numbers[self._names.index(name)]

    def __setitem__(self, name: str, number: int) -> None:
        self._numbers[self._names.index(name)] = number

    def open_stores(self) -> set[str]:
        """The stores whose logs the process has open, according to the kernel."""
        paths: list[Path] = []
        for descriptor in Path(f"/proc/{self['pid']}/fd").glob("*"):
            with suppress(OSError):
                paths.append(descriptor.readlink())
        return {path.parent.name for path in paths if path.name.endswith(vfs.LOG)} & {*STORES}


class Turns:
    """Lets one process at a time use the recorded disk."""

    def __init__(self, pipe: Any) -> None:
        self._pipe = pipe
        self._files: list[vfs.PowerFile] = []
        vfs.PowerVFS.xOpen = self._open

    def _open(self, name: Any, flags: list[int]) -> vfs.PowerFile:
        self._files.append(file := vfs.PowerFile(name, flags))
        return file

    def wait(self) -> None:
        """Receive the disk, and let the open files record their writes in it."""
        disk = vfs.State.disk = self._pipe.recv()
        self._files = [file for file in self._files if file.file is not None]
        for file in self._files:
            file.file = disk.find(file.path)
            file.folder = file.folder and disk.place(file.path)[0]

    def switch(self) -> None:
        with vfs.lock:
            self._pipe.send(vfs.State.disk)
            self.wait()


class Writer:
    """One of the two processes. The fault hits writer 0."""

    def __init__(self, index: int, statuses: list[Status], journal: Journal, job: Call) -> None:
        self._index, self._journal, self._job = index, journal, job
        self._own, self._peer = statuses[index], statuses[1 - index]
        self._own["pid"] = os.getpid()
        self._chance = Random(f"{job['seed']} {index}")
        self._phases = Phases()
        self._turns: Turns | None = None
        self._cut_power, vfs.end = vfs.end, self._fail
        vfs.State.cut.number = -1
        journal._number = index * 10**9
        PeriodicTasks._start = lambda _: None  # the workload calls `resize` itself

    def run(self, directory: str, pipe: Any) -> None:
        if self._job["fault"] == "cut":
            self._turns = Turns(pipe)
            if self._index:
                self._turns.wait()
        if self._job["kind"] == RECOVERY and not self._index:
            self._arm()
        database = pyesdb.open(directory, config=CONFIG)
        stores = [database.store(name) for name in STORES]
        for cycle in itertools.count():
            is_survivor = self._peer["is dead"]
            for store in self._chance.sample(stores, len(stores)):
                self._write(store)
            if is_survivor and self._own["has done all phases"]:
                self._arm()
            busy = Random(f"{self._job['seed']} cycle {cycle}").choice(stores)
            self._grow_and_shrink(busy, node_of(database).open_stores.resize)
            self._own["has done all phases"] = all(self._phases.completed[p] for p in PHASES)
            assert self._own["has done all phases"] or cycle < 20, self._phases.completed

    def _grow_and_shrink(self, store: pyesdb.Store, resize: Callable[[], None]) -> None:
        resize()
        checkpoints = self._phases.completed["small checkpoint"]
        for _ in range(40):
            if self._phases.completed["small checkpoint"] == checkpoints:
                self._write(store)
        self._write(store)  # restarts the log
        for _ in range(4 * int(BUSY)):
            store.version("s0")
        resize()
        for _ in range(3):
            self._write(store)
        for _ in range(12):
            resize()

    def _write(self, store: pyesdb.Store) -> None:
        """Read the newest event that either process was promised, then append."""
        chance, statuses = self._chance, (self._own, self._peer)
        if self._turns and chance.random() < 0.3:
            self._turns.switch()
        if not self._index and all(status["has done all phases"] for status in statuses):
            self._arm()
        position = max(status[store.id] for status in statuses)
        if position and chance.random() < 0.5:
            assert store.read_all(after=position - 1, limit=1).to_list(), "a stale read"
        call = {
            "do": "append",
            "store": store.id,
            "command": command_id(chance),
            "parts": [[f"s{chance.randrange(3)}", chance.randint(1, 3)]],
            "size": chance.choice((50, 2000, 20_000)),
        }
        [[_, _, first, count]] = self._journal.ask(call, lambda: store_append(store, call))
        self._own[store.id] = first + count - 1

    def _arm(self) -> None:
        """Let the fault hit the job's step of the job's phase, counted from now."""
        cut = vfs.State.cut
        if cut.number < 0:
            cut.kind = "any" if cut.kind == RECOVERY else cut.kind
            cut.number = cut.counts[cut.kind] + self._job["number"]

    def _fail(self, kind: str, begun: Callable[[], None] = vfs.nothing) -> None:
        shared = sorted(self._own.open_stores() & self._peer.open_stores())
        note = {"fault in": kind, "completed": self._phases.completed, "shared": shared}
        self._journal.ask(note, vfs.nothing)
        if self._turns:
            self._cut_power(self._job["kind"], begun)
        os.kill(os.getpid(), signal.SIGKILL)


def session(directory: str, journal: Journal, _number: int, job: Call) -> NoReturn:
    """Run both writers until their fault, and leave the disk in the job's record."""
    statuses, pipes = [Status(), Status()], Pipe()
    running: list[int] = []
    for index, pipe in enumerate(pipes):
        if not (pid := os.fork()):
            try:
                signal.alarm(_LIFETIME_S)
                Writer(index, statuses, journal, job).run(directory, pipe)
            except BaseException:  # noqa: BLE001  (the fork must not return to its caller)
                traceback.print_exc()
            os._exit(1)
        running.append(pid)
    try:
        for expected in [0] if job["fault"] == "cut" else [signal.SIGKILL] * 2:
            pid, status = os.wait()
            running.remove(pid)
            assert status == expected, f"a writer ended with status {status}"
            statuses[0]["is dead"] = True
    finally:
        for pid in running:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
    if job["fault"] == "kill":
        vfs.State.disk = Disk(Path(job["base"]))  # the real files, as the writers left them
        vfs.end(job["kind"])
    os._exit(0)

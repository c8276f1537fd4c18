"""How a node answers roll calls from files whose reads the test blocks."""

import asyncio
import threading
from collections import Counter
from collections.abc import Iterator
from queue import SimpleQueue
from types import SimpleNamespace

import pytest

from pyesdb import Corrupt
from pyesdb.cluster.logs import roll_call
from pyesdb.cluster.logs.roll_call import STALLED_S, THREADS, DiskProgress
from pyesdb.engine.log.periods import LogProgress


class Files:
    """A file's entry is the number of its reads. Reads of the store "blocked" wait for `gate`."""

    def __init__(self, runner: asyncio.Runner) -> None:
        self.now, self.gate, self.reads = 0.0, threading.Event(), Counter[int]()
        self.blocked = SimpleQueue[int]()
        self.disk, self._runner = DiskProgress(), runner
        self.disk.read = self._read

    def _read(self, store_id: str, incarnation: int) -> LogProgress:
        self.reads[incarnation] += 1
        entry = self.reads[incarnation]
        if store_id == "damaged":
            raise Corrupt("The file is damaged.")
        if store_id == "blocked":
            self.blocked.put(incarnation)
            self.gate.wait()
        return LogProgress(entry)

    def ask(self, roll: str, stores: dict[int, str]) -> dict[int, LogProgress | None]:
        return self._runner.run(self.disk.collect(roll, stores))

    def result(self, roll: str, incarnation: int, store_id: str) -> LogProgress | None:
        """Ask until the read has ended. None if the replica is unreadable."""
        while (answer := self.ask(roll, {incarnation: store_id})) == {incarnation: None}:
            pass
        return answer.get(incarnation)


@pytest.fixture
def files(monkeypatch: pytest.MonkeyPatch) -> Iterator[Files]:
    with asyncio.Runner() as runner:
        files = Files(runner)
        monkeypatch.setattr(roll_call, "time", SimpleNamespace(monotonic=lambda: files.now))
        monkeypatch.setattr(roll_call, "_READ_WAIT_S", 0.001)
        yield files
        files.gate.set()
        files.disk.close()


def test_only_the_roll_call_that_began_a_read_gets_its_result(files: Files) -> None:
    assert files.ask("first", {7: "blocked"}) == {7: None}
    files.blocked.get()
    files.gate.set()
    assert files.result("second", 7, "blocked") == LogProgress(2)
    assert files.result("first", 7, "blocked") == LogProgress(1)
    assert files.result("first", 7, "blocked") == LogProgress(3)


def test_a_roll_call_does_not_wait_for_a_damaged_file_or_a_starting_node(files: Files) -> None:
    assert files.result("roll", 7, "damaged") is None
    files.disk.read = None
    assert files.ask("roll", {8: "shop"}) == {}


def test_a_roll_call_skips_a_hanging_file_until_its_read_ends(files: Files) -> None:
    assert files.ask("first", {7: "blocked"}) == {7: None}
    files.blocked.get()
    files.now = STALLED_S - 1
    assert files.ask("first", {7: "blocked"}) == {7: None}
    files.now = STALLED_S
    assert files.ask("first", {7: "blocked"}) == files.ask("second", {7: "blocked"}) == {}
    assert files.result("second", 8, "shop") == LogProgress(1)
    files.gate.set()
    while (progress := files.result("third", 7, "blocked")) is None:
        pass
    assert progress == LogProgress(2)


def test_a_roll_call_skips_all_stores_of_a_hanging_disk(files: Files) -> None:
    files.ask("roll", dict.fromkeys(range(THREADS), "blocked"))
    for _ in range(THREADS):
        files.blocked.get()
    assert files.ask("roll", {100: "shop"}) == {100: None}
    files.now = STALLED_S
    assert files.ask("roll", {100: "shop", 101: "bank"}) == {}

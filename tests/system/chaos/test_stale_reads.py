"""The history checker on three real nodes: default reads are never stale, and local reads are."""

import threading
import time
from collections import Counter
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from signal import SIGCONT, SIGSTOP
from typing import Any

import pytest

import pyesdb
from tests.support.chaos.history import Broken, Seen, Write, check_events, check_order
from tests.support.chaos.load import OUTAGES, PAUSE_S, as_event
from tests.support.chaos.machines import Machines
from tests.support.chaos.nodes import Nodes
from tests.support.cluster.fixtures import program
from tests.support.cluster.network import skip_without_namespaces
from tests.support.waiting import until

__all__ = ["program"]

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

STORE, STREAM = "bank", "account"
OPTIONS: dict[str, dict[str, Any]] = {"default": {}, "local": {"consistency": "local"}}
Fault = Callable[[Nodes, str], AbstractContextManager[None]]


class History:
    """Each node has a default reader and a local reader. Each reader has its own client."""

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes
        self.writes: list[Write] = []
        self.seen: dict[str, list[Seen]] = {kind: [] for kind in OPTIONS}
        self.attempts: Counter[tuple[str, str]] = Counter()
        self.answers: Counter[tuple[str, str]] = Counter()
        self.stopped = threading.Event()

    def keep_reading(self, name: str, kind: str) -> None:
        with self.nodes.open(name) as db:
            store = db.store(STORE)
            while not self.stopped.wait(5 * PAUSE_S):
                begin = time.monotonic()
                with suppress(*OUTAGES):
                    version = store.read(STREAM, limit=1, timeout=2, **OPTIONS[kind]).version
                    assert isinstance(version, int)
                    self.seen[kind].append(Seen(STORE, STREAM, version, begin, time.monotonic()))
                    self.answers[name, kind] += 1
                self.attempts[name, kind] += 1

    def append(self, name: str, count: int) -> None:
        """Append through one node until it has acknowledged so many events."""
        with self.nodes.open(name) as db:
            while count:
                write = Write(STORE, STREAM, str(len(self.writes)), time.monotonic(), 0, "unknown")
                with suppress(*OUTAGES):
                    event = pyesdb.NewEvent("Written", {"id": write.id})
                    done = db.store(STORE).append(STREAM, event)
                    write = write._replace(version=done.version, position=done.position)
                    write = write._replace(outcome="stored")
                    count -= 1
                self.writes.append(write._replace(end=time.monotonic()))

    def wait_for_reads(self, counts: Counter[tuple[str, str]]) -> None:
        """Wait until each reader has counted a read that began after this call."""
        wanted = {(name, kind): counts[name, kind] + 2 for name in "abc" for kind in OPTIONS}
        until(lambda: all(counts[reader] >= count for reader, count in wanted.items()))


@contextmanager
def pause(nodes: Nodes, name: str, *, node: bool, log: bool) -> Generator[None]:
    nodes.signal(name, SIGSTOP, node=node, log=log)
    try:
        yield
    finally:
        nodes.signal(name, SIGCONT, node=node, log=log)


def partition(nodes: Nodes, name: str) -> AbstractContextManager[None]:
    """Clients still reach the node."""
    return nodes.separating([name], [other for other in nodes.names if other != name])


PAUSES: list[Fault] = [
    partial(pause, node=False, log=True),  # the node serves clients, but is cut off from the logs
    partial(pause, node=True, log=False),
    partial(pause, node=True, log=True),
]


def check_reads(nodes: Nodes, faults: list[Fault]) -> None:
    """Let each fault hit the leader of the store's log, which then wrongly believes to lead."""
    history = History(nodes)
    with ExitStack() as stack:
        stack.callback(nodes.stop)
        nodes.start()
        db = stack.enter_context(pyesdb.open(nodes.address(), timeout=60))
        db.create_store(STORE)
        history.append("a", 1)
        with ThreadPoolExecutor(6) as pool:
            readers = [pool.submit(history.keep_reading, n, k) for n in "abc" for k in OPTIONS]
            try:
                history.wait_for_reads(history.answers)
                for fault in faults:
                    nodes.wait_for_logs()
                    victim = nodes.leader(STORE)
                    with fault(nodes, victim):
                        history.append("b" if victim == "a" else "a", 10)
                        history.wait_for_reads(history.attempts)
                    history.wait_for_reads(history.answers)
            finally:
                history.stopped.set()
                for reader in readers:
                    reader.result()
        events = [as_event(event) for event in db.store(STORE).read(STREAM)]

    check_events(STORE, history.writes, events)
    check_order(history.writes, history.seen["default"], events)
    with pytest.raises(Broken, match=r"^Seen.* began after the end of"):
        check_order(history.writes, history.seen["local"], events)


@pytest.mark.usefixtures("program")
def test_only_local_reads_are_stale_during_pauses(tmp_path: Path) -> None:
    check_reads(Nodes(tmp_path), PAUSES)


@pytest.mark.usefixtures("program")
def test_only_local_reads_are_stale_during_partitions(tmp_path: Path) -> None:
    skip_without_namespaces()
    with Machines("abc") as machines:
        check_reads(Nodes(tmp_path, 3, machines), [partition, partition])

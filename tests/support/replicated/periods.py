"""Three nodes in one thread, with a catalog and one store whose log has periods.

The product's code writes, follows, ends and deletes the periods. Streams, timers, disks and the
requests between nodes are simulated, so the same seed gives the same run.
"""

import shutil
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from pyesdb.cluster.members import Member
from pyesdb.cluster.placement import Placement
from pyesdb.cluster.upkeep.sleeping import PeriodCloser
from pyesdb.config import settings
from pyesdb.engine.log.contract import LogStatus, State
from pyesdb.engine.log.periods import FIRST, Period, PeriodLog
from pyesdb.engine.node.cluster.periods import Periods
from pyesdb.engine.node.cluster.replication import NewStream, OnCreated
from pyesdb.engine.sqlite import files
from pyesdb.engine.store.reading import progress
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.engine.store.writing.applier import Applier, Control
from pyesdb.model import commands as c
from pyesdb.model.calls.administration import ListCopies
from pyesdb.model.errors import DatabaseClosed, Internal, Unavailable
from pyesdb.model.limits import POSITION_MAX
from pyesdb.model.results import CopyState
from pyesdb.runtime.telemetry.clock import now_us
from tests.support.cluster.peers import with_others
from tests.support.replicated.members import Call, run_here
from tests.support.replicated.simulated import FaultRates, SharedLog

NAMES = "abc"
STORE = 7
"""The store's incarnation."""


def nothing(*_: Any, **__: Any) -> None:
    pass


def new_runtime(path: Path, incarnation: int, entries: Any, log: Any) -> StoreRuntime:
    files.create(path, {"database": "lab", "store": "shop", "incarnation": incarnation})
    applier = Applier(path, "os")
    applier.deliver_together(entries)
    applier.close()
    stubs: Any = SimpleNamespace(check=nothing, run=run_here)
    return StoreRuntime(
        store_id="shop",
        incarnation=incarnation,
        path=path,
        config=settings.resolve(path, "shop", {}, {}, {}),
        control=None,
        lock=None,
        copy_check=stubs,
        shared=False,
        read_only=False,
        may_write=True,
        pool=stubs,
        on_moved=lambda _: Internal("moved"),
        on_open=nothing,
        on_wait=nothing,
        log=log,
    )


def end_runtime(runtime: StoreRuntime) -> None:
    queue: Any = runtime.queue
    queue.follower.log.close()
    queue._closed = DatabaseClosed()
    runtime.applier.close()
    runtime.readers.close(DatabaseClosed())


class SimulatedNode:
    """A node, as `node.context.Context` and as the `Replication` of its `Periods`."""

    def __init__(self, cluster: SimulatedCluster, name: str) -> None:
        self.cluster, self.name = cluster, name
        self.streams = self
        self.placement = Placement(NAMES, name, 3)
        self.catalog = SimpleNamespace(
            streamless={STORE} if cluster.is_streamless else set(),
            id_of=lambda _: "shop",
            is_ready=lambda _: True,
            count=lambda: (1, 0),
            erased_among=lambda _: [],
            changed_after=lambda _: ([SimpleNamespace(incarnation=STORE)], 0),
        )
        self.synced = 0
        """The last entry of the store that a power cut leaves."""
        self.begin(0, 0)

    def begin(self, catalog_entry: int, store_entry: int) -> None:
        """Start with files that end at these entries."""
        folder = self.cluster.folder / self.name
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        self.calls: list[Call] = []
        log, entries = self.cluster.catalog.member(), self.cluster.catalog.entries
        self.system = new_runtime(folder / "catalog.db", 0, entries[:catalog_entry], log)
        this: Any = self
        self.periods = Periods(self.system, this.catalog, this, self._configure)
        self.periods.awake_max = 0
        self.system._on_commit = [lambda *_: self.periods.records.refresh()]
        source: Any = self.periods.source()
        source.call_later = lambda _, function: self.cluster.timers.append(function)
        entries = self.cluster.entries[:store_entry]
        self.store = new_runtime(folder / "store.db", STORE, entries, PeriodLog(source))
        self.periods.attach(source, self.store)
        this.store.queue._on_applied = self.cluster.note
        self.periods.records.refresh()
        others = [Member(name, "", 0, 0) for name in NAMES if name != self.name]
        self.sleeping = PeriodCloser(this, this, with_others(self.cluster, others))
        self.sleeping._stuck = Mock()  # simulated replicas have no keys, and save no periods
        self.system.follow()
        self.store.follow()

    def _configure(self, runtime: StoreRuntime) -> None:
        known = [
            one for one in self.cluster.revisions if one.entry < self.system.applier.newest_entry
        ]
        if known:
            runtime.configure(runtime.config, Control(known[-1].revision, {}, frozen=False))

    def end(self) -> None:
        """End the process. Its calls get no answer."""
        for runtime in self.store, self.system:
            end_runtime(runtime)

    def restart(self, catalog_entry: int, store_entry: int) -> None:
        self.end()
        self.begin(catalog_entry, store_entry)

    @property
    def entry(self) -> int:
        return self.store.applier.newest_entry

    def post(self, command: c.Command) -> Call:
        call = Call(command)
        self.calls.append(call)
        self.store.post(call.posted)
        return call

    def copies(self, wanted: ListCopies) -> list[CopyState]:
        if wanted.durable:
            self.synced = self.entry
        marks = self.store.peek(progress.read_marks)
        return [CopyState("shop", STORE, self.entry, marks[self.entry].hex(), marks=marks)]

    # -- as a context

    def running(self, store_id: str) -> StoreRuntime:
        return self.store

    # -- as the replication

    def log(self, store_id: str, incarnation: int, period: Period, _codec: object = None) -> Any:
        cluster = self.cluster
        if period.stream in cluster.deleted:
            methods = dict.fromkeys(("start", "propose", "settle", "remind", "close"), nothing)
            return SimpleNamespace(status=LogStatus(State.GONE), **methods)
        if period.stream not in cluster.streams:
            cluster.add_stream(period)
        assert cluster.streams[period.stream].after == period.after, "two periods share a stream"
        return cluster.streams[period.stream].member()

    def new_stream(
        self, replicas: int, previous: NewStream | None, on_created: OnCreated, **_: bool
    ) -> None:
        cluster, periods = self.cluster, self.periods
        answer: Any = previous or NewStream(f"s{cluster.random.getrandbits(64)}", POSITION_MAX)
        if cluster.random.random() < cluster.rates.lost:
            answer = Unavailable("no stream can be made")
        cluster.timers.append(lambda: on_created(answer) if periods is self.periods else None)

    def discard_stream(self, key: str) -> None:
        assert key not in self.cluster.streams, "a stream in use is discarded"

    def log_replicas(self, incarnation: int) -> int:
        return 3

    def raft_group(self, incarnation: int) -> str:
        return "own"

    def delete_periods(self, periods: Mapping[int, Iterable[Period]]) -> list[int]:
        if self.cluster.random.random() < self.cluster.rates.lost:
            return []
        for period in periods.get(STORE, ()):
            self.cluster.delete(period)
        return list(periods)


class SimulatedCluster:
    """The nodes, and everything between them."""

    def __init__(self, folder: Path, seed: int, rates: FaultRates, *, is_streamless: bool) -> None:
        self.folder, self.rates, self.is_streamless = folder, rates, is_streamless
        self.random = Random(seed)
        self.catalog = SharedLog(seed, now_us, rates)
        self.streams: dict[str, SharedLog] = {}
        self.deleted: set[str] = set()
        self.timers: list[Callable[[], None]] = []
        self.entries: list[c.Entry] = []
        """The store's history: each entry as the first node has applied it."""
        self.revisions: list[Any] = []
        """Each change of the settings, with the catalog's and the store's last entry before it."""
        self.away = ""
        """The node that other nodes cannot ask."""
        if not is_streamless:
            self.add_stream(FIRST)
        self.nodes = [SimulatedNode(self, name) for name in NAMES]

    def add_stream(self, period: Period) -> None:
        seed = self.random.getrandbits(32)
        self.streams[period.stream] = SharedLog(seed, now_us, self.rates, period.after)

    def note(self, entry: c.Entry) -> None:
        """Check an entry that a node has applied."""
        if entry.seq > len(self.entries):
            self.entries.append(entry)
        assert self.entries[entry.seq - 1] == entry, f"two nodes differ at entry {entry.seq}"

    def delete(self, period: Period) -> None:
        """Delete a stream, which a majority of the disks must not need."""
        if (stream := self.streams.pop(period.stream, None)) is None:
            return
        self.deleted.add(period.stream)
        last = next(one.seq for one in stream.entries if isinstance(one.commands[-1], c.Close))
        assert sum(node.synced >= last for node in self.nodes) >= 2, "an entry is on too few disks"

    def ask(self, member: Member, wanted: ListCopies, timeout_s: float) -> list[CopyState]:
        """As `cluster.peers.Peers`."""
        if member.name == self.away:
            raise Unavailable("the node is away")
        return self.nodes[NAMES.index(member.name)].copies(wanted)

    def change_settings(self) -> None:
        """Change the store's settings if it sleeps, which adds no entry to its log."""
        for node in self.nodes:
            last = node.periods.records.of(STORE).last
            if node.system.applier.newest_entry == self.catalog.last and last is not None:
                revision = len(self.revisions) + 1
                found = SimpleNamespace(entry=self.catalog.last, revision=revision, after=last)
                self.revisions.append(found)
                return

    def step(self) -> bool:
        """Advance one log or timer; returns whether anything is left to do."""
        logs = [log for log in (self.catalog, *self.streams.values()) if log._has_work()]
        if self.timers and (not logs or self.random.random() < 0.2):
            self.timers.pop(self.random.randrange(len(self.timers)))()
        elif logs:
            self.random.choice(logs).step()
        else:
            return False
        return True

    def settle(self) -> None:
        """Advance until nothing is left to do. A node that is too far behind copies the store."""
        for _ in range(100_000):
            if not self.step() and not self.copy_if_behind():
                return
        raise AssertionError("the nodes do not come to rest")

    def copy_if_behind(self) -> bool:
        behind = [node for node in self.nodes if node.store.health.needs_copy]
        for node in behind:
            node.synced = max(other.entry for other in self.nodes)
            node.restart(node.system.applier.newest_entry, node.synced)
        return bool(behind)

    def upkeep(self, node: SimulatedNode) -> None:
        node.sleeping._retry_at.clear()
        node.sleeping.run()

    def fall_asleep(self) -> None:
        """Let the store sleep, and all its streams be deleted."""
        for _ in range(100):
            self.settle()
            if not any(node.periods.records.of(STORE).periods for node in self.nodes):
                return
            self.upkeep(self.random.choice(self.nodes))
        raise AssertionError("the store does not fall asleep")

    def close(self) -> None:
        for node in self.nodes:
            node.end()

"""Three catalogs whose log is a series of simulated streams, in one thread, driven by a seed.

The files, the write path and the rules of `log.catalog_periods` are the real ones. Nodes stop, lose
what they have not synced, and are replaced, while all of them end periods and delete streams.
"""

import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

from pyesdb.cluster.logs.comparison import is_durable
from pyesdb.engine.log.catalog_periods import CatalogLog, has_missed_close, to_period
from pyesdb.engine.log.periods import Period
from pyesdb.engine.sqlite import files
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.engine.store.writing.proposer import Proposer
from pyesdb.model import commands as c
from pyesdb.model.errors import Internal
from pyesdb.model.results import CopyState
from pyesdb.model.versions import ANY
from pyesdb.runtime.telemetry.clock import now_us
from tests.support.replicated.members import Call, run_here
from tests.support.replicated.simulated import FaultRates, SharedLog

_RATES = FaultRates(replay=0)


class Node:
    """One node's catalog. `disk` is the file as it was last synced."""

    def __init__(self, world: World, name: str) -> None:
        self.name = name
        self.path, self.disk = world.folder / f"{name}.db", world.folder / f"{name}.synced"
        self.runs = False
        self.synced = 0
        """The last entry in `disk`."""
        self.calls: list[Call] = []
        self._world = world

    def start(self) -> None:
        """Start as `node.replicas.catalog.renew_catalog` does."""
        others = [node for node in self._world.running() if node is not self]
        if not self.path.exists():
            files.create(self.path, {"database": "lab", "store": "$system", "incarnation": 0})
        self.applier = Applier(self.path, "os")
        self.applier.begin()
        self.applier.rollback()
        if has_missed_close(
            self.applier.newest_entry, [node.applier.known.last_close.entry for node in others]
        ):
            source = max(others, key=lambda node: node.applier.newest_entry)
            source.sync()
            self.applier.close()
            shutil.copy(source.disk, self.path)
        world, applier = self._world, self.applier
        self.log = CatalogLog(lambda: applier.known.last_close, world.follow, world.call_later)
        self.proposer = Proposer(applier, self.log, run_here, Internal, world.applied, now_us)
        self.runs = True
        self.proposer.follow()
        self.sync()

    def sync(self) -> CopyState:
        self.applier.close()
        shutil.copy(self.path, self.disk)
        self.synced = self.applier.newest_entry
        return CopyState("$system", 0, self.applier.newest_entry, "")

    def stop(self, *, power_cut: bool = False) -> None:
        self.runs = False
        self.log.close()
        self.applier.close()
        self._world.answered += [call for call in self.calls if call.answers]
        self.calls = []
        if power_cut:
            shutil.copy(self.disk, self.path)

    def append(self) -> Call:
        self._world.appends += 1
        id_ = self._world.appends.to_bytes(16)
        event = ("T", id_, None, "text/plain", b"", b"", ())
        self.calls.append(Call(c.append_events(id_, [c.stream_append("s", ANY, [event])])))
        self.proposer.post(self.calls[-1].posted)
        return self.calls[-1]

    def event_ids(self) -> list[bytes]:
        reader = files.open_reader(self.path)
        try:
            return [row[0] for row in reader.execute("SELECT id FROM event ORDER BY position")]
        finally:
            reader.close()

    @property
    def is_stuck(self) -> bool:
        """Whether its stream is deleted. `cluster.upkeep.catalog_watch` then ends the node."""
        return to_period(self.log.end).stream not in self._world.streams


class World:
    """The nodes and the streams. It is a `log.catalog_periods.CatalogStreams`."""

    def __init__(self, folder: Path, seed: int) -> None:
        self.folder = folder
        self.random = Random(seed)
        self.streams: dict[str, SharedLog | None] = {"": None}
        """Each stream is made when its period is known."""
        self.history: dict[int, list[bytes]] = {}
        """The ids of the commands of each entry, as the first node applied it."""
        self.answered: list[Call] = []
        self.appends = 0
        self.violations: list[str] = []
        """Recorded instead of raised, because the write path would catch the exception."""
        self._later: list[Callable[[], None]] = []
        self._is_making = False
        self.nodes = [Node(self, name) for name in "abc"]
        for node in self.nodes:
            node.start()

    def running(self) -> list[Node]:
        return [node for node in getattr(self, "nodes", ()) if node.runs]

    # -- what the nodes use

    def names(self) -> list[str]:
        return list(self.streams)

    def make(self, stream: str) -> None:
        """Other nodes continue while the stream is made."""
        self.streams[stream] = None
        if not self._is_making:
            self._is_making = True
            self.run(self.random.choice([0, 3, 40]))
            self._is_making = False

    def delete(self, stream: str) -> None:
        found = self.streams.pop(stream, None)
        for entry in found.entries if found else ():
            if sum(node.synced >= entry.seq for node in self.nodes) < 2:
                self.violations.append(f"entry {entry.seq} is on too few disks")
            if isinstance(entry.commands[-1], c.Close):
                break

    def follow(self, period: Period) -> Any:
        found = self.streams.get(period.stream)
        found = found or SharedLog(self.random.getrandbits(32), now_us, _RATES, period.after)
        if period.stream in self.streams:  # otherwise it never delivers an entry
            self.streams[period.stream] = found
        return _Member(found)

    def call_later(self, _: float, function: Callable[[], None]) -> None:
        self._later.append(function)

    def applied(self, entry: c.Entry) -> None:
        ids = [command.id for command in entry.commands]
        last, is_new = entry.commands[-1], entry.seq not in self.history
        if is_new and isinstance(last, c.Close) and last.successor not in self.streams:
            self.violations.append(f"entry {entry.seq} names a stream that does not exist")
        if self.history.setdefault(entry.seq, ids) != ids:
            self.violations.append(f"two nodes differ at entry {entry.seq}")

    def is_synced(self, entry: int, *, needs_all: bool) -> bool:
        copies = {node.name: node.sync() for node in self.running()}
        return is_durable(entry, "abc", copies, needs_all=needs_all)

    # -- time

    def run(self, steps: int) -> None:
        actions = {
            self._deliver: 60,
            self._append: 8,
            self._end_period: 4,
            self._delete_streams: 5,
            self._stop_or_start: 3,
        }
        for action in self.random.choices(list(actions), list(actions.values()), k=steps):
            action(self.random.choice(self.nodes))

    def _deliver(self, _: Node | None = None) -> bool:
        later, self._later = self._later, []
        for function in later:
            function()
        streams = [stream for stream in self.streams.values() if stream is not None]
        return any([stream.step() for stream in streams]) or bool(later or self._later)  # noqa: C419

    def _append(self, node: Node) -> None:
        if node.runs:
            node.append()

    def _end_period(self, node: Node) -> None:
        if node.runs:
            node.log.begin_next_period(self)

    def _delete_streams(self, node: Node) -> None:
        needs_all = self.random.random() < 0.3
        if node.runs:
            node.log.delete_old_streams(self, lambda at: self.is_synced(at, needs_all=needs_all))

    def _stop_or_start(self, node: Node) -> None:
        if not node.runs:
            node.start()
            return
        is_healthy = all(one.runs and not one.is_stuck for one in self.nodes)
        if is_healthy or node.is_stuck or self.random.random() < 0.2:
            node.stop(power_cut=self.random.random() < 0.5)
        if is_healthy and self.random.random() < 0.3:  # its machine is replaced
            for other in self.running():
                other.sync()
            node.path.unlink()
            node.synced = 0

    def heal(self) -> None:
        """Start all nodes, restart those whose stream is deleted, and deliver everything."""
        for _ in range(3):
            for node in self.nodes:
                if node.runs and node.is_stuck:
                    node.stop()
                if not node.runs:
                    node.start()
            while self._deliver():
                pass


class _Member:
    """A member of a simulated stream, which may have been deleted."""

    def __init__(self, shared: SharedLog) -> None:
        self._shared = shared
        self._member = shared.member()

    def start(self, applied: int, clock: int, deliver: Any) -> None:
        if applied <= self._shared.last:  # otherwise the stream is deleted
            self._member.start(applied, clock, deliver)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._member, name)

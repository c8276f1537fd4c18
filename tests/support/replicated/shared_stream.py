"""Nodes with many stores on one shared stream, with the simulated JetStream of `short_logs`."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from random import Random
from types import SimpleNamespace
from typing import Any

from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.nats.connection import StreamMessage
from pyesdb.cluster.placement import Placement
from pyesdb.engine.log.contract import Batch, State
from pyesdb.engine.log.periods import LogProgress, LogRecord, Period
from pyesdb.engine.log.sharing import build_shared_key
from pyesdb.model.commands import Barrier, Entry, with_digest
from pyesdb.model.errors import Corrupt, LeaderUnavailable, Unavailable
from pyesdb.model.limits import POSITION_MAX
from tests.support.replicated import short_logs
from tests.support.replicated.short_logs import Disk, Stream, now_us, timestamp
from tests.support.waiting import equals

KEY = build_shared_key("1x1", 3)
NAME = f"pyesdb-{KEY}"
PERIOD = Period(KEY, 0)


class Connection(short_logs.Connection):
    """Also lists streams, counts requests, and may read from a server with other messages."""

    _cluster: Any

    async def _travel(self) -> None:
        if self._cluster.loses_requests or not self.is_up:
            await super()._travel()
        else:
            await asyncio.sleep(0.005)

    async def ask(self, what: str, body: Any = None, timeout_s: float = 0) -> dict[str, Any]:
        if what != "STREAM.LIST":
            return await super().ask(what, body, timeout_s)
        stream = self._cluster.stream
        streams = [stream.info() | {"config": {"name": NAME}}] if stream else []
        return {"streams": streams, "limit": 1, "total": 1}

    async def read(self, _: str, first: int, **limits: float) -> list[StreamMessage]:
        messages = await super().read(_, first) if self._cluster.stream else []
        kept = self._cluster.on_follower
        return [kept.get(each.number, each) for each in messages[: int(limits.get("count", 256))]]

    async def read_one(self, _: str, number: int) -> StreamMessage:
        self._cluster.leader_reads += 1
        return await super().read_one(_, number)

    async def request(self, subject: str, body: bytes, timeout_s: float) -> bytes:
        self._cluster.questions += ".periods." in subject
        if subject in self._cluster.unanswered:
            await asyncio.sleep(timeout_s)
            raise Unavailable("no answer")
        if ".periods." in subject:
            await asyncio.sleep(self._cluster.delays.get(subject, 0.0))
        if ".log." in subject and self._cluster.stream is None:
            raise LeaderUnavailable("no responders")
        if ".log." in subject and self._cluster.refusal:
            return self._cluster.refusal
        return await super().request(subject, body, timeout_s)


class Replica:
    """A store on one node. Its file is a list of entries."""

    def __init__(self, node: Node, store: int) -> None:
        self.node, self.store = node, store
        self.file: list[Entry] = []
        self.calls: dict[bytes, Batch] = {}

    def progress(self) -> LogProgress:
        return LogProgress(len(self.file), max([entry.time for entry in self.file], default=0))

    @property
    def state(self) -> State:
        return self.log.status.state

    def start(self) -> None:
        self.calls = {}
        self.log = self.node.logs.log(f"store-{self.store}", self.store, PERIOD)
        self.log.start(*self.progress()[:2], self._apply)

    def append(self) -> None:
        command = with_digest(Barrier, self.node.cluster.random.randbytes(16))
        self.calls[command.id] = Batch([command], POSITION_MAX)
        self.log.propose(self.calls[command.id])

    def _apply(self, entries: Sequence[Entry]) -> None:
        self.file += entries
        for entry in entries:
            if batch := self.calls.pop(entry.commands[0].id, None):
                self.log.settle(batch)


class Node:
    """A node with the replicas that the placement gives it."""

    def __init__(self, cluster: Cluster, placement: Placement) -> None:
        self.cluster, self.placement = cluster, placement
        self.replicas = {n: Replica(self, n) for n in cluster.stores if placement.keeps(n)}
        self.disk = Disk()
        self.unreadable: set[int] = set()
        self.start()

    @property
    def subjects(self) -> set[str]:
        return set(self.connection.subscriptions)

    def start(self, *, with_stores: bool = True) -> None:
        cluster: Any = self.cluster
        self.connection: Any = Connection(cluster)
        self.logs: Any = Replication(self.connection, self.placement, cluster)
        self.logs.shared._node = self.logs.shared._node._replace(apply=self._apply)
        self.logs._disk._pool = self.disk
        self.logs.wait_for_nodes(lambda name: name in [n.placement.own for n in cluster.running()])
        self.connection.call(self.logs.shared.listen(), 0)
        self.connection.call(self.logs._roll_call.listen(self.logs._on_returned), 0)
        self.logs.follow_records(cluster.records)
        self.logs.report_progress(self._read_file)
        for replica in self.replicas.values() if with_stores else ():
            replica.start()

    def _apply(self, jobs: Iterable[Callable[[], None]]) -> None:
        for job in jobs:
            self.connection.call_soon(job)

    def _read_file(self, _: str, store: int) -> LogProgress:
        if store in self.unreadable:
            raise Corrupt("The file is damaged.")
        return self.replicas[store].progress() if store in self.replicas else LogProgress()

    def kill(self) -> None:
        self.connection.is_up = False
        for replica in self.replicas.values():
            replica.log.close()
        self.logs.close()


class Cluster:
    """The nodes, their stream, and a catalog in which each store has one open period."""

    def __init__(self, seed: int, names: str = "abc", stores: int = 3) -> None:
        self.random = Random(seed)
        self.stream: Any = Stream()
        self.stores = range(1, stores + 1)
        self.loses_requests = True
        self.refusal = b""
        self.unanswered: set[str] = set()
        """The subjects whose requests time out, instead of failing at once."""
        self.delays: dict[str, float] = {}
        """How long the questions of roll calls travel, by subject."""
        self.on_follower: dict[int, StreamMessage] = {}
        self.questions = self.leader_reads = self.skew_us = 0
        self.named = {KEY}
        self.records = SimpleNamespace(
            listeners=[],
            shared_streams=lambda: self.named,
            of=lambda store: LogRecord(1, (PERIOD,), None) if store else LogRecord(),
            owner=lambda _: None,
        )
        self.nodes = [Node(self, Placement(names, name, 3)) for name in names]
        self._tasks: list[asyncio.Task[None]] = []

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.connection.is_up]

    def replicas(self, store: int) -> list[Replica]:
        """The replicas of a store on the running nodes."""
        return [node.replicas[store] for node in self.running() if store in node.replicas]

    def is_unusable(self) -> bool:
        return any(node.logs.shared.is_unusable(KEY) for node in self.running())

    def commit(self, body: bytes) -> int:
        stored = StreamMessage(self.stream.last + 1, now_us() + self.skew_us, body)
        self.stream.messages.append(stored)
        headers = {"Nats-Sequence": stored.number, "Nats-Time-Stamp": timestamp(stored.time)}
        message = SimpleNamespace(subject=f"pyesdb.new.{KEY}", headers=headers, data=body)
        for node in self.running():
            if self.random.random() > 0.1:
                self._tasks.append(asyncio.create_task(node.logs._receiver._on_message(message)))
        return stored.number

    def elect(self) -> None:
        self.stream.elected, self.stream.leader = now_us(), f"{self.running()[0].placement.own}-1"
        advisory = SimpleNamespace(subject=f"elected.{NAME}")
        self._tasks += [
            asyncio.create_task(n.logs._receiver._on_elected(advisory)) for n in self.running()
        ]

    async def pass_time(self, seconds: int) -> None:
        for _ in range(seconds):
            await asyncio.sleep(1)
            for node in self.running():
                await node.logs._receiver._poll_streams()

    async def until(self, is_reached: Callable[[], object]) -> None:
        for _ in range(200):
            await self.pass_time(1)
            if is_reached():
                return
        raise AssertionError("no progress")

    async def write(self, *stores: int) -> None:
        """Append to these stores, or to all, and wait until their running replicas are equal."""
        groups = [self.replicas(store) for store in stores or self.stores]
        for group in groups:
            self.random.choice(group).append()
        await self.until(
            lambda: all(not r.calls and equals(r.file, g[0].file) for g in groups for r in g)
        )

    def has_one_history(self, store: int) -> bool:
        files = [node.replicas[store].file for node in self.nodes if store in node.replicas]
        return all(file == max(files, key=len)[: len(file)] for file in files)

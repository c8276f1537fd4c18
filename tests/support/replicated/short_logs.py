"""Three nodes on one event loop with simulated time, and a stream that can lose its end.

The product's code follows, confirms and replaces the stream. JetStream, the network and the files
are simulated, so the same seed gives the same run.
"""

import asyncio
import selectors
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future
from datetime import UTC, datetime, timedelta
from random import Random
from types import SimpleNamespace
from typing import Any

from pyesdb.cluster.admin.short_logs import ShortLogRepair
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.nats.connection import NO_MESSAGE, NO_STREAM, StreamError, StreamMessage
from pyesdb.cluster.placement import Placement
from pyesdb.engine.log.contract import Batch, State
from pyesdb.engine.log.periods import LogProgress
from pyesdb.model.commands import Barrier, Entry, with_digest
from pyesdb.model.errors import LeaderUnavailable, Unavailable
from pyesdb.model.limits import POSITION_MAX
from tests.support.cluster.answers import to_info
from tests.support.cluster.fake_stream import Pool

NAMES = "abc"
STORE = 7


class SimulatedLoop(asyncio.SelectorEventLoop):
    """An event loop that advances its clock instead of waiting."""

    now = 1.0

    def __init__(self) -> None:
        loop = self

        class Selector(selectors.SelectSelector):
            def select(self, timeout: float | None = None) -> list[Any]:
                assert timeout is not None, "every task waits for another"
                loop.now += timeout
                return []

        super().__init__(Selector())

    def time(self) -> float:
        return self.now


def now_us() -> int:
    return round(asyncio.get_running_loop().time() * 1e6)


def timestamp(us: int) -> str:
    return (datetime.fromtimestamp(0, UTC) + timedelta(microseconds=us)).isoformat()


class Disk:
    """The threads that read files for roll calls. The file of a store takes `delays[store_id]`."""

    def __init__(self) -> None:
        self.delays: dict[str, float] = {}

    def submit(self, function: Callable[..., Any], read: Any, store_id: str, job: Any) -> Any:
        future: Future[Any] = Future()
        future.set_running_or_notify_cancel()
        delay_s, result = self.delays.get(store_id, 0.0), function(read, store_id, job)
        asyncio.get_running_loop().call_later(delay_s, future.set_result, result)
        return future

    def shutdown(self, **_: bool) -> None:
        pass


class Stream:
    """A stream as its leader has it."""

    def __init__(self, first: int = 1) -> None:
        self.first, self.messages = first, list[StreamMessage]()
        self.created, self.leader = now_us(), "a-1"
        self.elected: int | None = self.created

    @property
    def last(self) -> int:
        return self.first + len(self.messages) - 1

    def info(self) -> dict[str, Any]:
        state = {"first_seq": self.first, "last_seq": self.last}
        group = (
            {"leader": self.leader, "leader_since": timestamp(self.elected)} if self.elected else {}
        )
        created = timestamp(self.created)
        return {"state": state, "cluster": group, "config": {}, "created": created}


class Connection:
    """The `NatsConnection` of one process."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.is_up = True
        self.subscriptions: dict[str, Any] = {}
        self._is_blocking = False

    def call_soon(self, function: Callable[..., None], *args: Any) -> None:
        asyncio.get_running_loop().call_soon(function, *args)

    def call(self, work: Coroutine[Any, Any, Any], _: float) -> Any:
        """Run a request of another thread, which takes no time here."""
        self._is_blocking = True
        try:
            work.send(None)
        except StopIteration as end:
            return end.value
        finally:
            self._is_blocking = False
        raise AssertionError("the request waits")

    async def subscribe(self, subject: str, arrived: Any) -> None:
        self.subscriptions[subject] = arrived

    async def _travel(self) -> None:
        if not self._is_blocking:
            await asyncio.sleep(self._cluster.random.uniform(0.001, 0.02))
            if not self.is_up or self._cluster.random.random() < 0.03:
                await asyncio.sleep(1)
                raise Unavailable("no answer")

    def _stream(self) -> Stream:
        if self._cluster.stream is None:
            raise StreamError("no stream", number=NO_STREAM)
        return self._cluster.stream

    async def ask(self, what: str, body: Any = None, timeout_s: float = 0) -> dict[str, Any]:
        await self._travel()
        if what.startswith("STREAM.DELETE"):
            self._cluster.stream = None
            return {}
        if what.startswith("STREAM.CREATE"):
            self._cluster.stream = Stream(body["first_seq"])
            self._cluster.replaced += 1
            self._cluster.elect()
        return self._stream().info()

    async def ask_all(self, *_: Any) -> list[bytes]:
        return []

    async def wait_for_leader(self, *_: Any) -> bytes | None:
        return None

    async def read(self, _: str, first: int, **__: float) -> list[StreamMessage]:
        await asyncio.sleep(0.001)
        return [each for each in self._stream().messages if each.number >= first and self.is_up]

    async def read_one(self, _: str, number: int) -> StreamMessage:
        await self._travel()
        for message in self._stream().messages:
            if message.number == number:
                return message
        raise StreamError("no message", number=NO_MESSAGE)

    async def request(self, subject: str, body: bytes, _: float) -> bytes:
        await self._travel()
        if ".log." in subject and self._stream().elected:
            return b'{"seq": %d}' % self._cluster.commit(body)
        for node in self._cluster.running():
            if arrived := node.connection.subscriptions.get(subject):
                answers = asyncio.Queue[bytes]()
                await arrived(SimpleNamespace(data=body, reply=answers))
                return await answers.get()
        raise LeaderUnavailable("no responders")

    async def publish(self, reply: Any, body: bytes, _: float) -> None:
        reply.put_nowait(body)


class Node:
    """A node whose replica is a list of entries."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster, self.name = cluster, name
        self.file: list[Entry] = []
        self.disk = Disk()
        self.system = SimpleNamespace(catch_up=lambda _: None)
        self.start()

    def progress(self) -> LogProgress:
        return LogProgress(len(self.file), max([entry.time for entry in self.file], default=0))

    def start(self, *, with_store: bool = True) -> None:
        self.calls: dict[bytes, Batch] = {}
        self.connection = Connection(self.cluster)
        this: Any = self
        logs: Any = Replication(this.connection, Placement(NAMES, self.name, 3), this.cluster)
        logs._pool, logs._disk._pool = Pool(), self.disk
        logs.wait_for_nodes(lambda name: name in [node.name for node in self.cluster.running()])
        logs.report_progress(lambda *_: self.progress())
        self.connection.call(logs._roll_call.listen(logs._on_returned), 0)
        self.logs = logs
        self.short_logs = ShortLogRepair(this, logs)
        self.log = logs.log("shop", STORE)
        if with_store:
            self.log.start(*self.progress()[:2], self._apply)

    def kill(self) -> None:
        self.connection.is_up = False
        self.log.close()

    def append(self) -> None:
        command = with_digest(Barrier, self.cluster.random.randbytes(16))
        self.calls[command.id] = Batch([command], POSITION_MAX)
        self.log.propose(self.calls[command.id])

    def _apply(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            self.file.append(entry)
            self.cluster.applied.setdefault(entry.seq, set()).add(entry.time)
            if batch := self.calls.pop(entry.commands[0].id, None):
                self.log.settle(batch)

    def running(self, _: str) -> Any:
        applier = SimpleNamespace(newest_entry=len(self.file))
        return SimpleNamespace(applier=applier, sync=lambda: None)


class Cluster:
    """The nodes and their stream."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.stream: Stream | None = Stream()
        self.applied: dict[int, set[int]] = {}
        """The times of the entries that any node has applied, by number."""
        self.replaced = 0
        self.skew_us = 0
        """How far the clock of the leader is ahead."""
        self.nodes = [Node(self, name) for name in NAMES]

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.connection.is_up]

    def commit(self, body: bytes) -> int:
        assert self.stream is not None
        message = StreamMessage(self.stream.last + 1, now_us() + self.skew_us, body)
        self.stream.messages.append(message)
        for node in self.running():
            node.logs._receiver.last_entries[STORE] = message.number
            if self.random.random() > 0.1:
                node.connection.call_soon(node.log.on_message, message)
        return message.number

    def elect(self, leader: Node | None = None) -> None:
        assert self.stream is not None
        self.stream.elected = now_us()
        self.stream.leader = f"{(leader or self.running()[0]).name}-1"
        for node in self.running():
            node.connection.call_soon(node.log.resend)

    async def pass_time(self, seconds: int) -> None:
        """Run the periodic tasks of the nodes, and check that no two have applied other entries."""
        for _ in range(seconds):
            await asyncio.sleep(1)
            for node in self.running():
                assert self.stream is not None
                node.log.on_info(to_info(self.stream.info()))
                node.short_logs.run()
                if node.log.status.state is State.BEHIND:
                    node.file = list(max([other.file for other in self.running()], key=len))
                    node.kill()
                    node.start()
            assert all(len(times) == 1 for times in self.applied.values()), "two histories"

    async def settle(self) -> None:
        """Wait until the running nodes have answered all calls, and have all applied entries."""
        for _ in range(300):
            await self.pass_time(1)
            if all(not n.calls and len(n.file) == len(self.applied) for n in self.running()):
                return
        raise AssertionError(f"no progress: {[node.log.status for node in self.nodes]}")

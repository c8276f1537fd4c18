"""A stream of JetStream in memory, and a store that follows it."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

from pyesdb.cluster.logs.roll_call import Question
from pyesdb.cluster.logs.stream_check import StreamCheck
from pyesdb.cluster.logs.stream_log import StreamLog
from pyesdb.cluster.nats.connection import StreamMessage
from pyesdb.engine.log.contract import Batch
from pyesdb.engine.log.periods import LogProgress
from pyesdb.model.commands import Barrier, Entry, encode_entry, with_digest
from pyesdb.model.ids import uuid7_bytes
from pyesdb.runtime.telemetry.clock import now_us
from tests.support.waiting import equals


class Server:
    """A stream, as the connection to its server. Its thread is that of the test."""

    def __init__(self, *times: int) -> None:
        self.stored = [stored(number, time) for number, time in enumerate(times, 1)]

    def call_soon(self, function: Callable[..., None], *args: Any) -> None:
        asyncio.get_running_loop().call_soon(function, *args)

    async def ask(self, _: str) -> dict[str, Any]:
        return {"state": {"first_seq": 1, "last_seq": len(self.stored)}}

    async def ask_all(self, *_: Any) -> list[bytes]:
        return []

    async def wait_for_leader(self, *_: Any) -> bytes | None:
        return None

    async def read(self, _: str, first: int, **__: float) -> list[StreamMessage]:
        return self.stored[first - 1 :]

    async def read_one(self, _: str, number: int) -> StreamMessage:
        return self.stored[number - 1]

    async def request(self, _: str, __: bytes, ___: float) -> bytes:
        return b'{"seq": %d}' % len(self.stored)


class Pool:
    """Runs what it is given at once."""

    def submit(self, function: Callable[..., None], *args: Any) -> Future[None]:
        function(*args)
        return Future()


def stored(number: int, time: int) -> StreamMessage:
    return StreamMessage(
        number, time, encode_entry(Entry(0, 0, [with_digest(Barrier, uuid7_bytes())]))
    )


class Store:
    """Follows a log, and keeps the numbers of its entries."""

    def __init__(self, server: Server) -> None:
        self.others: dict[str, LogProgress] = {}
        """The answers of other nodes, which are not needed for a majority."""

        async def ask(_: Question) -> dict[str, LogProgress]:
            return self.others

        fakes: Any = server, SimpleNamespace(own_name="a", get_voters=lambda _: "a", ask=ask)
        check = StreamCheck(*fakes, Question("stream", "shop", 7), 0, lambda: None)
        made: Any = server, Pool()
        self.closed = asyncio.Event()
        self.log = StreamLog(*made, check, "subject", lambda _: self.closed.set())
        self.numbers: list[int] = []
        self.errors: list[Exception] = []
        """What the next deliveries raise after their first entry."""

    def deliver(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if entry.seq > (self.numbers or [0])[-1]:
                self.numbers.append(entry.seq)
            if self.errors:
                raise self.errors.pop()


async def until(true: Callable[[], bool]) -> None:
    async with asyncio.timeout(20):
        while not true():  # noqa: ASYNC110  (it sets no event)
            await asyncio.sleep(0.001)


def run(test: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(test())  # type: ignore[arg-type]


async def proposing(server: Server) -> tuple[StreamLog, Batch]:
    store, batch = Store(server), Batch([], now_us() + 600_000_000)
    store.log.start(0, 0, store.deliver)
    await until(lambda: equals(store.numbers, [1]))
    store.log.propose(batch)
    return store.log, batch

"""Ten thousand connections to `pyesdb serve`, with and without a token, beside another tenant.

The clients never close a connection, not even a refused one. Times are printed, not compared.
"""

import asyncio
import resource
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median

import pytest
from websockets.client import ClientProtocol
from websockets.frames import Frame
from websockets.http11 import Response
from websockets.uri import parse_uri

import pyesdb
from pyesdb import operations
from pyesdb.model.limits import CONNECTIONS_MAX
from pyesdb.server.listening import UNAUTHENTICATED_MAX
from pyesdb.wire import messages as m
from tests.support.server.serve_command import served

CONNECTIONS, AT_ONCE = 10_000, 250
FILES = CONNECTIONS + 1000
HARD = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
STEP_S, WHOLE_S = 60, 300
STRANGER_KB, CLIENT_KB, SPARE_KB = 40, 100, 20_000
"""The memory that the server may need for each connection that it keeps, and besides."""

APPEND = """
import select, sys, time, pyesdb
with pyesdb.open(sys.argv[1], timeout=60) as db:
    while not select.select([sys.stdin], [], [], 0.002)[0]:
        began = time.perf_counter()
        db.store().append("s", pyesdb.NewEvent("E"))
        print(time.perf_counter() - began, flush=True)
"""
"""The other tenant, until its stdin ends. As a thread it would wait for the clients of the test."""

pytestmark = [
    pytest.mark.stress,
    pytest.mark.skipif(sys.platform != "linux", reason="it reads the server's memory in /proc"),
    pytest.mark.skipif(0 <= HARD < FILES, reason=f"it needs `ulimit -Hn` of {FILES}"),
]


class Crowd:
    """Many connections to one server, and a tenant that appends meanwhile."""

    def __init__(self, url: str, pid: int) -> None:
        self._port, self._pid = int(url.rpartition(":")[2]), pid
        with pyesdb.open(url) as db:
            db.create_store("quiet")
            quiet = operations.add_token(db, "quiet", stores=["quiet"], may=["read", "write"])
            self.token = operations.add_token(db, "many", stores=["default"], may=["read"])
        self._quiet = url.replace("://", f"://{quiet}@")
        self._appends: list[float] = []
        self._answers: list[float] = []
        self._writers: list[asyncio.StreamWriter] = []
        self._kept: set[asyncio.Task[None]] = set()
        """A task for each connection that the server has not ended."""
        self.outcomes = Counter[str]()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
        self._writers.append(writer)
        return reader, writer

    def _keep(self, reader: asyncio.StreamReader, take: Callable[[bytes], object]) -> None:
        async def read() -> None:
            with suppress(ConnectionError):
                while data := await reader.read(4096):
                    take(data)

        task = asyncio.create_task(read())
        self._kept.add(task)
        task.add_done_callback(self._kept.discard)

    async def say_nothing(self) -> str:
        reader, _ = await self._connect()
        self._keep(reader, len)
        return "connected"

    async def ask(self, token: str) -> str:
        """Ask for a WebSocket: "welcome", or the status and the sentence of the refusal."""
        reader, writer = await self._connect()
        client = ClientProtocol(parse_uri(f"ws://127.0.0.1:{self._port}/connect"))

        def take(data: bytes) -> list[object]:
            client.receive_data(data)
            writer.write(b"".join(client.data_to_send()))  # the answers to pings
            return list(client.events_received())

        async def answer() -> object:
            writer.write(b"".join(client.data_to_send()))
            while data := await reader.read(4096):
                if found := take(data):
                    return found[0]
            raise AssertionError("the connection ended without an answer")

        request = client.connect()
        if token:
            request.headers["Authorization"] = f"Bearer {token}"
        client.send_request(request)
        response = await answer()
        assert isinstance(response, Response)
        if response.status_code != 101:
            self._keep(reader, len)
            return f"{response.status_code} {bytes(response.body).decode()}"
        client.send_binary(m.frame([m.encode(m.Hello(m.PROTOCOL, "test"))]))
        frame = await answer()
        assert isinstance(frame, Frame)
        assert isinstance(m.from_server(bytes(frame.data))[0], m.Welcome)
        self._keep(reader, take)
        return "welcome"

    @contextmanager
    def _appending(self) -> Generator[None]:
        command, pipe = [sys.executable, "-c", APPEND, self._quiet], subprocess.PIPE
        with (
            subprocess.Popen(command, stdin=pipe, stdout=pipe) as process,
            ThreadPoolExecutor(1) as thread,
        ):
            assert process.stdin is not None
            assert process.stdout is not None
            thread.submit(self._appends.extend, map(float, process.stdout))
            try:
                asyncio.run(until(lambda: bool(self._appends)))
                yield
            finally:
                process.stdin.close()
        assert process.returncode == 0

    def _count(self) -> int:
        """The events of the quiet tenant, through a new connection."""
        with pyesdb.open(self._quiet, timeout=STEP_S) as db:
            return db.store().stats().events

    def _memory_kb(self, field: str) -> int:
        rows = Path(f"/proc/{self._pid}/status").read_text().splitlines()
        return next(int(row.split()[1]) for row in rows if row.startswith(field))

    async def _open_all(self, one: Callable[[], Awaitable[str]], kept: int) -> int:
        async def timed() -> None:
            began = time.perf_counter()
            outcome = await one()
            self.outcomes[outcome] += 1
            self._answers.append(time.perf_counter() - began)

        try:
            async with asyncio.timeout(WHOLE_S):
                for _ in range(CONNECTIONS // AT_ONCE):
                    count = len(self._appends)
                    async with asyncio.timeout(STEP_S):
                        await asyncio.gather(*(timed() for _ in range(AT_ONCE)))
                    await until(lambda count=count: len(self._appends) > count)
                await until(lambda: len(self._kept) <= kept)
                assert await asyncio.to_thread(self._count) > 0
                return len(self._kept)
        finally:
            for writer in self._writers:
                writer.transport.abort()
            await asyncio.gather(*self._kept)

    def run(self, one: Callable[[], Awaitable[str]], kept: int) -> int:
        """Open all connections, and wait until at most `kept` are left.

        Returns by how many KB the server's memory had grown at its peak.
        """
        with self._appending():
            before, began = self._memory_kb("VmRSS"), time.perf_counter()
            left = asyncio.run(self._open_all(one, kept))
        assert self._count() == len(self._appends)
        peak = self._memory_kb("VmHWM")
        print(
            f"\n{dict(self.outcomes)} in {time.perf_counter() - began:.1f} s, {left} kept"
            f"\n  connections, {AT_ONCE} at once: {spread(self._answers)}"
            f"\n  {len(self._appends)} appends of another tenant: {spread(self._appends)}"
            f"\n  server: {before / 1024:.0f} MiB before, at most {peak / 1024:.0f} MiB"
        )
        return peak - before


async def until(reached: Callable[[], bool]) -> None:
    async with asyncio.timeout(STEP_S):
        while not reached():  # noqa: ASYNC110  (a state of other threads and tasks)
            await asyncio.sleep(0.005)


def spread(seconds: list[float]) -> str:
    return f"median {1000 * median(seconds):.0f} ms, longest {1000 * max(seconds):.0f} ms"


@pytest.fixture
def crowd(tmp_path: Path) -> Iterator[Crowd]:
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, FILES), HARD))
    try:
        with served(tmp_path / "data") as (url, process):
            yield Crowd(url, process.pid)
        assert process.returncode == 0
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, HARD))


def test_silent_connections_use_bounded_memory(crowd: Crowd) -> None:
    grown = crowd.run(crowd.say_nothing, kept=UNAUTHENTICATED_MAX)
    assert grown < SPARE_KB + UNAUTHENTICATED_MAX * STRANGER_KB


def test_connections_without_a_token_are_refused_in_bounded_memory(crowd: Crowd) -> None:
    grown = crowd.run(lambda: crowd.ask(""), kept=0)
    assert crowd.outcomes == {"401 A token is needed.": CONNECTIONS}
    assert grown < SPARE_KB + UNAUTHENTICATED_MAX * STRANGER_KB


def test_one_token_gets_at_most_half_of_the_connections(crowd: Crowd) -> None:
    share = min(CONNECTIONS_MAX, HARD // 4) // 2
    grown = crowd.run(lambda: crowd.ask(crowd.token), kept=share)
    assert crowd.outcomes.pop("welcome") == share
    (refusal,) = crowd.outcomes
    assert refusal.startswith(f"503 The clients of 'many' have {share:,} connections, half of")
    assert grown < SPARE_KB + UNAUTHENTICATED_MAX * STRANGER_KB + share * CLIENT_KB

"""How much useful work a server does at three times its capacity, beside the latest release.

    .venv/bin/python -m benchmarks.overload [OPTIONS] [LOAD ...]

Sixteen patient callers measure the capacity. Then calls arrive at three times that rate, whatever
the server answers, and each gives up after its timeout. The figure is the answers in time for each
second of the server's CPU, as a share of the patient callers' figure. Exits with 1 if the working
tree's share is below one half, or if the load was not reached. Linux only.
"""

import argparse
import asyncio
import gc
import json
import ssl
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import parse_qs, urlsplit

from h2.connection import H2Connection
from h2.events import ResponseReceived, StreamEnded, StreamReset, TrailersReceived
from msgspec.structs import replace

import pyesdb
from benchmarks.contestants.nodes import nodes
from benchmarks.contestants.proxies import PROXIES, run_proxy
from benchmarks.contestants.served import server_process
from benchmarks.measuring.processes import processor, with_children
from benchmarks.measuring.releases import CURRENT, LATEST, extract
from pyesdb import operations
from pyesdb.api import appending
from pyesdb.client.calls import call_async
from pyesdb.cluster import certificate_authority as ca
from pyesdb.model.calls.queries import ContinueRead, ReadStream
from pyesdb.model.commands import append_events
from pyesdb.model.ids import uuid7_bytes
from pyesdb.platform.resources import raise_descriptor_limit
from pyesdb.server.kurrent import messages
from pyesdb.server.kurrent.call import frame_message
from pyesdb.wire import codec

REQUIRED, FACTOR, CALLERS = 0.5, 3, 16
PATIENT_S = 60.0
PAGE_EVENTS = 300
NATIVE_CLIENTS = 32
"""A client sends only 1,024 calls at once. With few clients, the overload would stay in them."""
GRPC_CALLS_MAX = 900
"""For each connection. nginx closes a connection after 1,000 requests."""
LOADS = (
    "http-read",
    "http-append-100",
    "http-append-1",
    "native-read",
    "native-append-100",
    "kurrent-read",
)
"""A protocol, and a read of one page or an append of so many events. Native appends of one event
are missing: more callers share more commits, so three times the rate is no overload."""

Call = Callable[[float], Awaitable[str]]
"""Makes one call with a timeout. Returns "ok", or the name of a failure."""
Connect = Callable[[], Awaitable[tuple[asyncio.StreamReader, asyncio.StreamWriter]]]


class Result(NamedTuple):
    """The figures of one load on one server."""

    capacity: float
    factor: float
    """The rate of calls that was reached, as a multiple of the capacity."""
    share: float
    outcomes: dict[str, int]


def build_events(count: int) -> list[pyesdb.NewEvent]:
    """Return small events."""
    return [pyesdb.NewEvent("Booked", {"cents": n}) for n in range(count)]


@contextmanager
def run_server(folder: Path, source: Path, processes: int) -> Generator[tuple[str, list[int]]]:
    """Yield the address of a server, and the ids of its processes."""
    options, prefix = ("--insecure", "--kurrent"), ["env", f"PYTHONPATH={source}"]
    with server_process(folder, *options, prefix=prefix, processes=processes) as (url, pid):
        yield url, with_children(pid)


def write_certificate(folder: Path) -> None:
    """Write `events.pem` and `events.key` for this machine, and their authority's `ca.pem`."""
    until = datetime.now(UTC) + timedelta(days=90)
    key = ca.generate_key()
    authority = ca.Authority.create(ca.generate_key(), "load", until)
    certificate = authority.sign(key, "load", "server", ["127.0.0.1", "localhost"], until)
    files = {"ca.pem": authority.certificate, "events.pem": certificate, "events.key": key}
    for name, value in files.items():
        (folder / name).write_text(ca.to_pem(value), "ascii")


@contextmanager
def run_tls_server(folder: Path, source: Path) -> Generator[tuple[str, list[int]]]:
    """Like `run_server`, with one process and a new certificate."""
    write_certificate(folder)
    options = [
        "--insecure",
        "--kurrent",
        f"--tls-cert={folder / 'events.pem'}",
        f"--tls-key={folder / 'events.key'}",
    ]
    with server_process(folder, *options, prefix=["env", f"PYTHONPATH={source}"]) as (url, pid):
        yield f"pyesdb://127.0.0.1:{urlsplit(url).port}?tls_ca={folder / 'ca.pem'}", [pid]


@contextmanager
def run_behind_proxy(
    folder: Path, source: Path, name: str, load: str
) -> Generator[tuple[str, list[int]]]:
    """Like `run_server`, with one process behind a proxy. The proxy's CPU time does not count.

    HTTP loads use no TLS, because the client could not open their connections fast enough.
    """
    tls = not load.startswith("http")
    write_certificate(folder)
    with (
        run_server(folder, source, processes=1) as (url, pids),
        run_proxy(name, folder, urlsplit(url).port or 0, tls=tls) as port,
    ):
        query = f"?tls=on&tls_ca={folder / 'ca.pem'}" if tls else ""
        yield f"pyesdb://localhost:{port}{query}", pids


@contextmanager
def run_cluster(folder: Path, source: Path) -> Generator[tuple[str, list[int]]]:
    """Yield the address of one of three nodes, and the ids of all their processes."""
    with nodes(folder, source) as cluster:
        pids = [pid for node in cluster.nodes for pid in with_children(node.process.pid)]
        with pyesdb.open(cluster.url) as db:
            token = operations.add_token(db, "load", stores=["*"], may=["admin"])
        yield cluster.nodes[0].url.replace("//", f"//{token}@"), pids


def deploy(
    options: argparse.Namespace, load: str, folder: Path, source: Path
) -> AbstractContextManager[tuple[str, list[int]]]:
    """Return the deployment that the options select."""
    if options.cluster:
        return run_cluster(folder, source)
    if options.tls:
        return run_tls_server(folder, source)
    if options.proxy:
        return run_behind_proxy(folder, source, options.proxy, load)
    return run_server(folder, source, options.processes)


def build_connector(url: str, protocol: str) -> Connect:
    """Return a function that connects to `url`. With TLS, it asks for `protocol`."""
    address = urlsplit(url)
    [authority] = parse_qs(address.query).get("tls_ca", [None])
    if authority is None:
        return partial(asyncio.open_connection, "127.0.0.1", address.port)
    tls = ssl.create_default_context(cafile=authority)
    tls.set_alpn_protocols([protocol])
    return partial(
        asyncio.open_connection, "127.0.0.1", address.port, ssl=tls, server_hostname="localhost"
    )


@asynccontextmanager
async def call_http(url: str, events: int = 0) -> AsyncGenerator[Call]:
    """A client with an unlimited pool of connections. A library would be slower than the server."""
    batch = {"events": [{"type": "Booked", "data": {"cents": n}} for n in range(events)]}
    body = json.dumps(batch) if events else ""
    method, query = (
        ("POST", "stream=new") if events else ("GET", f"stream=page&limit={PAGE_EVENTS}")
    )
    token = urlsplit(url).username
    bearer = f"Authorization: Bearer {token}\r\n" if token else ""
    connect = build_connector(url, "http/1.1")
    idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []

    async def call(timeout_s: float) -> str:
        reader, writer = idle.pop() if idle else await connect()
        try:
            writer.write(
                f"{method} /api/v1/stores/default/stream/events?{query}&timeout={timeout_s} "
                "HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
                f"{bearer}Content-Length: {len(body)}\r\n\r\n{body}".encode()
            )
            head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
            await reader.readexactly(int(head.partition("content-length:")[2].split()[0]))
        except BaseException:
            writer.close()
            raise
        if "connection: close" in head:
            writer.close()
        else:
            idle.append((reader, writer))
        status = head.split()[1]
        return "ok" if status.startswith("2") else status

    yield call
    for _, writer in idle:
        writer.close()


@asynccontextmanager
async def call_native(url: str, events: int = 0) -> AsyncGenerator[Call]:
    """Python clients that neither build nor decode events, so they outrun the server."""
    first_page = ReadStream("page")
    parts = [pyesdb.Append("new", build_events(events or 1))]
    async with AsyncExitStack() as stack:
        openings = [pyesdb.open_async(url) for _ in range(NATIVE_CLIENTS)]
        stores: list[Any] = [(await stack.enter_async_context(db)).store() for db in openings]
        turns = cycle([await store._store() for store in stores])
        [part] = appending.append_many(stores[0]._place, parts, None, None, None).appends

        async def append(timeout_s: float) -> str:
            # In the same stream, the same events would be a retry, which stores nothing.
            id_ = uuid7_bytes()
            command = append_events(id_, [replace(part, stream=id_.hex())])
            await next(turns).submit(command, timeout_s)
            return "ok"

        async def read(timeout_s: float) -> str:
            backend, query = next(turns), first_page
            while True:
                page = await call_async(backend.connection, backend._query_call(query, timeout_s))
                if (state := codec.decode_read_state(page.body)) is None:
                    return "ok"
                query = ContinueRead(first_page, state, columns=True)

        yield append if events else read


class GrpcConnection:
    """Makes calls on one HTTP/2 connection. It finds the status without decoding the answer."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writer = writer
        self._h2 = H2Connection()
        self._statuses: dict[int | None, asyncio.Future[str]] = {}
        self._calls = 0
        self._h2.initiate_connection()
        self._h2.increment_flow_control_window(1 << 30)
        self._receiving = asyncio.create_task(self._receive(reader))

    @property
    def is_free(self) -> bool:
        """True if the peer will take another call."""
        if self._receiving.done() or self._calls >= GRPC_CALLS_MAX:
            return False
        return len(self._statuses) < self._h2.remote_settings.max_concurrent_streams

    async def call(self, headers: dict[str, str], body: bytes) -> str:
        """Return "ok", or the name of a failure."""
        self._calls += 1
        stream = self._h2.get_next_available_stream_id()
        self._h2.send_headers(stream, list(headers.items()))
        self._h2.send_data(stream, body, end_stream=True)
        self._writer.write(self._h2.data_to_send())
        status = asyncio.get_running_loop().create_future()
        self._statuses[stream] = status
        return await status

    def close(self) -> None:
        """Close the connection."""
        self._receiving.cancel()
        self._writer.close()

    async def _receive(self, reader: asyncio.StreamReader) -> None:
        while data := await reader.read(1 << 20):
            for event in self._h2.receive_data(data):
                if isinstance(event, (ResponseReceived, TrailersReceived)):
                    status = dict[Any, Any](event.headers).get(b"grpc-status")
                    if status is not None:
                        self._end(event.stream_id, f"status {int(status)}")
                elif isinstance(event, (StreamEnded, StreamReset)):
                    self._end(event.stream_id, "no status")
            self._writer.write(self._h2.data_to_send())

    def _end(self, stream: int | None, outcome: str) -> None:
        status = self._statuses.pop(stream, None)
        if status is not None and not status.done():
            status.set_result("ok" if outcome == "status 0" else outcome)


@asynccontextmanager
async def call_kurrent(url: str) -> AsyncGenerator[Call]:
    """A gRPC client that reads a stream. It opens another connection if all are busy."""
    options = {"stream": {"stream": {"name": "page"}}, "count": PAGE_EVENTS}
    body = frame_message(messages.ReadRequest(options=options).SerializeToString())
    headers = {
        ":method": "POST",
        ":scheme": "https" if "tls_ca" in url else "http",
        ":authority": "localhost",
        ":path": "/event_store.client.streams.Streams/Read",
        "content-type": "application/grpc",
        "te": "trailers",
    }
    connect = build_connector(url, "h2")
    connections: list[GrpcConnection] = []
    choosing = asyncio.Lock()

    async def call(timeout_s: float) -> str:
        async with choosing:
            connection = next((each for each in connections if each.is_free), None)
            if connection is None:
                connection = GrpcConnection(*await connect())
                connections.append(connection)
        return await connection.call(headers | {"grpc-timeout": f"{timeout_s:.0f}S"}, body)

    yield call
    for connection in connections:
        connection.close()


async def measure(call: Call, pids: list[int], seconds: float, patience_s: int) -> Result:
    """Measure the capacity, then the overload after it has settled for three timeouts."""
    outcomes = Counter[str]()

    async def count(timeout_s: float) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                outcome = await call(timeout_s)
        except Exception as error:  # noqa: BLE001  (the outcome names the error)
            outcome = type(error).__name__
        outcomes[outcome] += 1

    async def repeat(end: float) -> None:
        while time.monotonic() < end:
            await count(PATIENT_S)

    async def offer(tasks: asyncio.TaskGroup, rate: float, duration_s: float) -> float:
        began, calls = time.monotonic(), 0
        while (elapsed_s := time.monotonic() - began) < duration_s:
            # A client that has fallen behind must still have time to read its answers.
            for _ in range(int(min(elapsed_s * rate - calls, 1 + rate / 10))):
                tasks.create_task(count(patience_s))
                calls += 1
            await asyncio.sleep(0.005)
        return calls / elapsed_s

    assert (first := await call(PATIENT_S)) == "ok", first
    began, cpu_s = time.monotonic(), sum(map(processor, pids))
    await asyncio.gather(*(repeat(began + seconds / 2) for _ in range(CALLERS)))
    capacity = outcomes["ok"] / (time.monotonic() - began)
    usual = outcomes["ok"] / (sum(map(processor, pids)) - cpu_s)
    async with asyncio.TaskGroup() as tasks:
        await offer(tasks, FACTOR * capacity, 3 * patience_s)
        outcomes.clear()
        cpu_s = sum(map(processor, pids))
        rate = await offer(tasks, FACTOR * capacity, seconds)
        share = outcomes["ok"] / (sum(map(processor, pids)) - cpu_s) / usual
        return Result(capacity, rate / capacity, share, dict(outcomes))


async def run_load(load: str, url: str, pids: list[int], seconds: float, timeout_s: int) -> Result:
    """Measure one of `LOADS`."""
    async with pyesdb.open_async(url) as db:
        await db.store().append("page", build_events(PAGE_EVENTS))
    protocol, _, *events = load.split("-")
    connect: Any = {"http": call_http, "native": call_native, "kurrent": call_kurrent}[protocol]
    async with connect(url, *map(int, events)) as call:
        return await measure(call, pids, seconds, timeout_s)


def main() -> int:
    """Print a line for each load and server. Returns the exit code."""
    parser = argparse.ArgumentParser(description="Overload a server.")
    parser.add_argument("loads", nargs="*", default=LOADS, help=", ".join(LOADS))
    parser.add_argument("--seconds", type=float, default=24)
    parser.add_argument("--timeout", type=int, default=2)
    parser.add_argument("--only-current", action="store_true")
    deployment = parser.add_mutually_exclusive_group()
    deployment.add_argument("--processes", type=int, default=1)
    deployment.add_argument("--cluster", action="store_true", help="load one of three nodes")
    deployment.add_argument("--tls", action="store_true", help="load one process through TLS")
    deployment.add_argument("--proxy", choices=PROXIES, help="use the manual's recipe for it")
    options = parser.parse_args()
    if unknown := set(options.loads) - set(LOADS):
        parser.error(f"Unknown loads: {', '.join(sorted(unknown))}")
    if options.cluster and "kurrent-read" in options.loads:
        parser.error("With --cluster, name the loads, and leave out kurrent-read.")
    is_met = True
    raise_descriptor_limit()
    # With thousands of calls in flight, collections would make this client the bottleneck.
    gc.disable()
    with tempfile.TemporaryDirectory() as folder:
        sources = {} if options.only_current else {LATEST: extract(LATEST, Path(folder))}
        for load in options.loads:
            for name, source in (sources | {"current": CURRENT}).items():
                with (
                    tempfile.TemporaryDirectory() as data,
                    deploy(options, load, Path(data), source) as (url, pids),
                ):
                    result = asyncio.run(
                        run_load(load, url, pids, options.seconds, options.timeout)
                    )
                gc.collect()
                print(
                    f"{load:<17} {name:<9} {result.share:4.0%} at {result.factor:.1f} times "
                    f"{result.capacity:,.0f} calls/s  {result.outcomes}",
                    flush=True,
                )
                if source == CURRENT:
                    is_met &= result.share >= REQUIRED and result.factor > 0.9 * FACTOR
    print(f"{'met' if is_met else 'SHORT'}: required are {REQUIRED:.0%} at {FACTOR} times")
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())

"""One tenant floods `pyesdb serve`. Its memory stays under a cap, and others are still answered."""

import selectors
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.server.gateway.bodies import BODY_BYTES_MAX
from tests.support.server.http import PATIENCE_S, HttpServer, http_server, raw_request

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc"),
]

MIB = 1 << 20
GROWTH_MAX = 384 * MIB
"""What one token may add to the server's memory. It has budgets for bodies and for responses."""
CPU_MAX_S = 15.0
"""The server's CPU time for one flood. Wall time would depend on the load of the machine."""
READERS = 120
STORE = "/api/v1/stores/noisy"
APPEND, JSON = f"POST {STORE}/stream/events?stream=new", "Content-Type: application/json"
CHUNKED = "Transfer-Encoding: chunked"


class Flood:
    """The connections of the noisy tenant, and a quiet tenant that works meanwhile."""

    def __init__(self, server: HttpServer, token: str, memory: int, quiet: pyesdb.Store) -> None:
        self._server, self._token, self._quiet = server, token, quiet
        self._pid = server.process.pid
        self._memory_max, self._cpu_max_s = memory + GROWTH_MAX, _cpu_s(self._pid) + CPU_MAX_S
        Path(f"/proc/{self._pid}/clear_refs").write_text("5")  # resets the peak
        self.stack = ExitStack()

    def _check_caps(self) -> None:
        assert _memory(self._pid, "VmHWM") < self._memory_max
        assert _cpu_s(self._pid) < self._cpu_max_s

    def connect(self, count: int, line: str, *headers: str) -> list[socket.socket]:
        port, token = self._server.port, self._token
        found = [raw_request(port, line, token, *headers) for _ in range(count)]
        return [self.stack.enter_context(connection) for connection in found]

    def statuses(self, connections: list[socket.socket], data: bytes = b"") -> set[int]:
        """Send `data` again and again until each connection has a status. Read nothing else."""
        found, left = set[int](), dict.fromkeys(connections, memoryview(data))
        end = time.monotonic() + 3 * PATIENCE_S
        with selectors.DefaultSelector() as waiting:
            for connection in connections:
                connection.setblocking(False)
                waiting.register(
                    connection, selectors.EVENT_READ | selectors.EVENT_WRITE * bool(data)
                )
            while left:
                assert time.monotonic() < end, f"{len(left)} requests have no answer"
                self._check_caps()
                self._quiet.append("s", NewEvent("E"))
                for key, ready in waiting.select(0.1):
                    connection = key.fileobj
                    assert isinstance(connection, socket.socket)
                    if ready & selectors.EVENT_READ:
                        found.add(int(connection.recv(12)[9:]))
                        waiting.unregister(connection)
                        del left[connection]
                    else:
                        with suppress(BlockingIOError, ConnectionError):
                            sent = connection.send(left[connection])
                            left[connection] = left[connection][sent:] or memoryview(data)
        self._check_caps()
        return found


@contextmanager
def _noisy(data: Path) -> Iterator[tuple[HttpServer, str, int]]:
    """A server, the noisy tenant's token, and the server's memory before any flood."""
    with http_server(data) as server, pyesdb.open(server.url) as db:
        store = db.create_store("noisy", timeout=120)  # its calls wait for their turns
        for _ in range(4):
            store.append("s", [NewEvent("E", "x" * 64_000) for _ in range(50)])
        db.create_store("noisy-large").append("s", NewEvent("E", "<" * 1_000_000))
        token = operations.add_token(db, "noisy", stores=["noisy*"], may=["manage"])
        with server.client(token) as client:
            client.get("/").raise_for_status()
        yield server, token, _memory(server.process.pid, "VmRSS")


@pytest.fixture(scope="module")
def noisy(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[HttpServer, str, int]]:
    with _noisy(tmp_path_factory.mktemp("floods") / "data") as found:
        yield found


def _memory(pid: int, field: str) -> int:
    rows = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(row.split()[1]) << 10 for row in rows if row.startswith(field))


def _cpu_s(pid: int) -> float:
    return time.clock_gettime(~pid << 3 | 2)  # the clock that clock_getcpuclockid(3) names


@pytest.fixture
def flood(noisy: tuple[HttpServer, str, int]) -> Iterator[Flood]:
    with pyesdb.open(noisy[0].url) as db:
        found = Flood(*noisy, db.store())
        with found.stack:
            yield found
        assert db.store_stats("noisy").events == 200


def test_a_flood_of_oversized_bodies_is_refused(flood: Flood) -> None:
    connections = flood.connect(100, APPEND, JSON, f"Content-Length: {1 << 40}")
    assert flood.statuses(connections, bytes(MIB)) == {413}


def test_a_flood_of_endless_bodies_is_refused(flood: Flood) -> None:
    chunk = b"%x\r\n%s\r\n" % (MIB, b" " * MIB)
    assert flood.statuses(flood.connect(60, APPEND, JSON, CHUNKED), chunk) <= {413, 429}


@pytest.mark.parametrize(
    ("start", "item"),
    [(b"", b"["), (b'{"events":[', b"{},"), (b'{"events":[{"type":"E","tags":[', b'"a",')],
)
def test_a_flood_of_malformed_bodies_is_refused(flood: Flood, start: bytes, item: bytes) -> None:
    body = (start + item * (BODY_BYTES_MAX // len(item)))[:BODY_BYTES_MAX]
    connections = flood.connect(8, APPEND, JSON, f"Content-Length: {len(body)}")
    assert flood.statuses(connections, body) == {400}


@pytest.mark.parametrize("path", ["events", "follow"])
def test_stalled_readers_leave_the_server_responsive(flood: Flood, path: str) -> None:
    connections = flood.connect(READERS, f"GET {STORE}/{path}?timeout=120")
    assert {200} <= flood.statuses(connections) <= {200, 429}
    # The status of an event stream precedes its first page. A token's pages are read in order.
    assert flood.statuses(flood.connect(1, f"GET {STORE}/events?timeout=120")) == {200}


@pytest.fixture
def first_flood(tmp_path: Path) -> Iterator[Flood]:
    """A flood of a new server, because the allocator keeps memory after earlier floods."""
    with _noisy(tmp_path / "data") as noisy, pyesdb.open(noisy[0].url) as db:
        for number in range(READERS):
            db.store("noisy").save_subscription(f"n{number}", pyesdb.select.everything)
        found = Flood(*noisy, db.store())
        with found.stack:
            yield found


@pytest.mark.long
def test_stalled_claims_are_answered_or_throttled(first_flood: Flood) -> None:
    body, connections = b'{"limit": 100}', list[socket.socket]()
    for number in range(READERS):
        line = f"POST {STORE}/subscription/claim?name=n{number}"
        connections += first_flood.connect(1, line, JSON, f"Content-Length: {len(body)}")
        connections[-1].sendall(body)
    assert {200} <= first_flood.statuses(connections) <= {200, 429}


@pytest.mark.parametrize(
    ("count", "path"),
    [
        pytest.param(450, "/stores/noisy-large/event?position=1", id="event"),
        pytest.param(
            450, "/stores/noisy-large/event/data?position=1", id="data", marks=pytest.mark.long
        ),
        pytest.param(450, "/stores/noisy-large?event=1", id="list", marks=pytest.mark.long),
        pytest.param(
            READERS,
            "/stores/noisy/sql?sql=SELECT+data+FROM+events",
            id="sql",
            marks=pytest.mark.long,
        ),
        pytest.param(
            READERS,
            "/stores/noisy/sql/download?sql=SELECT+data+FROM+events",
            id="csv",
            marks=pytest.mark.long,
        ),
        pytest.param(READERS, f"{STORE}/backup", id="backup"),
    ],
)
def test_stalled_pages_and_downloads_are_answered_or_throttled(
    first_flood: Flood, count: int, path: str
) -> None:
    connections = first_flood.connect(count, f"GET {path}", "Sec-Fetch-Site: same-origin")
    assert {200} <= first_flood.statuses(connections) <= {200, 429, 503}

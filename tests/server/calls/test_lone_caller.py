"""The calls of a lone caller, which the thread of the event loop carries out itself."""

import asyncio
import threading
from collections.abc import Iterator
from http.client import HTTPConnection
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.server.calls import commands, quotas
from pyesdb.wire import messages as m
from tests.support.crash.faults import Gate
from tests.support.server.direct import append_command
from tests.support.server.raw_client import HELLO, raw
from tests.support.server.tools import Serving
from tests.support.server.waiting_call import Caller
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow


class Lone:
    """A connection whose next append the thread of the event loop commits."""

    def __init__(self, database: Any, socket: Any) -> None:
        self._socket, self._n, self._received = socket, 0, {}
        runtime = database._backend.node.runtime("default")
        self._incarnation = runtime.incarnation
        self.committers: list[str] = []
        runtime._on_commit = [lambda *_: self.committers.append(threading.current_thread().name)]
        socket.send(m.frame([HELLO]))
        while self.committers[-1:] != ["test-server"]:
            assert isinstance(self.answer(self.append("warm")), m.Answer)

    def append(self, stream: str) -> int:
        self._n += 1
        body = m.encode(append_command(stream))
        self.send(m.Call(self._n, "command", "default", self._incarnation, 60_000, body))
        return self._n

    def send(self, message: m.ToServer) -> None:
        self._socket.send(m.frame([m.encode(message)]))

    def answer(self, n: int) -> Any:
        while n not in self._received:
            for message in m.from_server(self._socket.recv(30)):
                self._received[getattr(message, "n", None)] = message
        return self._received.pop(n)

    def ping(self) -> bool:
        return self._socket.ping().wait(30)


@pytest.fixture
def lone(database: Any, server: Serving) -> Iterator[Lone]:
    with raw(server, token_of(database, "lone")) as socket:
        yield Lone(database, socket)


@pytest.fixture
def stalled(lone: Lone, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Gate, int]]:
    """The gate at which a commit waits on the thread of the loop, and the number of its call."""
    monkeypatch.setattr(quotas.Share, "is_lone", lambda share: share.small_calls == 1)
    until(lambda: lone.answer(lone.append("warm")) and equals(lone.committers[-1], "test-server"))
    gate = Gate(monkeypatch)
    n = lone.append("stalled")
    assert gate.entered.wait(30)
    yield gate, n
    gate.go_on.set()


def token_of(database: Any, name: str) -> str:
    return operations.add_token(database, name, stores=["*"], may=["manage"])


def test_a_stalled_commit_stops_no_health_check_and_no_other_tenant(
    database: Any, server: Serving, lone: Lone, stalled: tuple[Gate, int]
) -> None:
    gate, n = stalled
    http = HTTPConnection("127.0.0.1", server.port, timeout=30)
    try:
        http.request("GET", "/health/ready")
        assert http.getresponse().status == 200
    finally:
        http.close()
    assert lone.ping()
    with pyesdb.open(server.url(token_of(database, "other"))) as db:
        assert db.create_store("other").append("s", NewEvent("E")).version == 0
    gate.go_on.set()
    assert isinstance(lone.answer(n), m.Answer)


def test_calls_during_a_stalled_commit_keep_their_order_and_can_be_cancelled(
    database: Any, lone: Lone, stalled: tuple[Gate, int]
) -> None:
    gate, n = stalled
    first, cancelled, last = lone.append("first"), lone.append("cancelled"), lone.append("last")
    lone.send(m.Cancel(cancelled))
    assert lone.answer(cancelled).code == "deadline_exceeded"
    gate.go_on.set()
    assert all(isinstance(lone.answer(number), m.Answer) for number in (n, first, last))
    streams = [event.stream for event in database.store().read_all() if event.stream != "warm"]
    assert streams == ["stalled", "first", "last"]


@pytest.mark.usefixtures("stalled")
def test_a_removed_token_ends_the_connection_during_a_stalled_commit(
    database: Any, lone: Lone
) -> None:
    operations.remove_token(database, "lone")
    assert lone.answer(0).code == "unauthenticated"


def test_a_server_that_stops_answers_the_stalled_commit(
    server: Serving, lone: Lone, stalled: tuple[Gate, int]
) -> None:
    gate, n = stalled
    loop = server.sessions[0].caller.client.loop
    drained = asyncio.run_coroutine_threadsafe(server.app.service.drain(lambda: False), loop)
    assert lone.answer(0).code == "unavailable"
    assert not drained.done()
    gate.go_on.set()
    assert isinstance(lone.answer(n), m.Answer)
    drained.result(30)


def test_large_appends_are_checked_and_stored(database: Any, server: Serving) -> None:
    with pyesdb.open(server.url(token_of(database, "lone"))) as db:
        store = db.store()
        for number in range(2 * quotas.LONE_CALLS):
            events = [NewEvent("E", b"x" * 1000) for _ in range(50)]
            assert store.append("s", events).version == 50 * number + 49
        with pytest.raises(pyesdb.WrongExpectedVersion):
            store.append("s", [NewEvent("E", b"x" * 50_000)], expected=3)
        assert server.sessions[0].caller.client.loop._standby is not None
    assert database.store().verify().ok


def test_tasks_that_write_to_one_store_are_a_lone_caller(database: Any, server: Serving) -> None:
    token, committers = token_of(database, "lone"), []
    runtime = database._backend.node.runtime("default")
    runtime._on_commit = [lambda *_: committers.append(threading.current_thread().name)]

    async def write() -> None:
        async with pyesdb.open_async(server.url(token)) as db:
            store = db.store()
            for version in range(20):
                appends = [store.append(f"s{number}", NewEvent("E")) for number in range(64)]
                assert {found.version for found in await asyncio.gather(*appends)} == {version}

    asyncio.run(write())
    assert "test-server" in committers
    assert database.store().verify().ok


def test_overlapping_large_appends_are_not_checked_on_the_thread_of_the_loop(
    database: Any, server: Serving, monkeypatch: pytest.MonkeyPatch
) -> None:
    real, threads = commands._check_command, []

    def admitted(call: Any, command: Any) -> Any:
        if call.is_large:
            threads.append(threading.current_thread().name)
        return real(call, command)

    async def write() -> None:
        async with pyesdb.open_async(server.url(token_of(database, "lone"))) as db:
            store, event = db.store(), NewEvent("E", b"x" * 20_000)
            await store.append("s", NewEvent("E"))
            for _ in range(quotas.LONE_CALLS):
                await asyncio.gather(*[store.append("s", event) for _ in range(4)])

    monkeypatch.setattr(commands, "_check_command", admitted)
    monkeypatch.setattr(quotas.Share, "on_call_ended", lambda *_: None)  # so that all calls overlap
    asyncio.run(write())
    assert len(threads) == 4 * quotas.LONE_CALLS
    assert "test-server" not in threads


def test_a_stalled_query_stops_no_other_call(
    database: Any, server: Serving, monkeypatch: pytest.MonkeyPatch
) -> None:
    real, entered, go_on = StoreRuntime.ask_short, threading.Event(), threading.Event()

    def ask(runtime: StoreRuntime, question: Any, *options: Any) -> Any:
        if threading.current_thread().name == "test-server" and not entered.is_set():
            entered.set()
            assert go_on.wait(30)
        return real(runtime, question, *options)

    monkeypatch.setattr(StoreRuntime, "ask_short", ask)
    with pyesdb.open(server.url(token_of(database, "lone"))) as db:
        store = db.store()
        store.append("s", NewEvent("E"))
        reader = Caller(lambda: until(lambda: list(store.read_all()) and entered.is_set()))
        assert entered.wait(30)
        store.append("s", NewEvent("E"))
        assert len(list(store.read_all())) == 2
        go_on.set()
        reader.join()
        assert reader.error is None

"""In each protocol, clients that send or read slowly, or that leave, get no call refused."""

import asyncio
import socket
from contextlib import ExitStack
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.model import limits
from pyesdb.server.calls import overload
from pyesdb.server.calls.overload import MODEST_CALLS
from pyesdb.server.native.sending import Sender
from tests.support.kurrent.in_process import kurrent
from tests.support.kurrent.raw import STREAMS, RawClient, framed, messages, proposed
from tests.support.server.http import raw_request
from tests.support.server.overload import PATIENCE_S, StoppedClock, begin_overload, stopped
from tests.support.server.tools import Serving
from tests.support.waiting import equals, reaches, until

pytestmark = pytest.mark.slow

__all__ = ["kurrent", "stopped"]
CROWD = 3 * MODEST_CALLS
BODY = b'{"events": [{"type": "E"}]}'


@pytest.fixture
def token(database: Any) -> str:
    return operations.add_token(database, "app", stores=["*"], may=["admin"])


@pytest.fixture(autouse=True)
def count_each_miss(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(overload, "MISS_GAP_S", 0)


def get_share(server: Any) -> Any:
    shares = server.app.service.shared.shares._by_name
    until(lambda: bool(shares))
    [share] = shares.values()
    return share


def count_rejections(server: Any) -> dict[str, int]:
    return +server.app.service.shared.shares.rejections.totals


def begin_upload(server: Serving, token: str, body: bytes = BODY) -> socket.socket:
    """Send an append, except for its last byte."""
    line = f"POST /api/v1/stores/default/stream/events?stream=s&timeout={PATIENCE_S}"
    headers = "Content-Type: application/json", f"Content-Length: {len(body)}"
    connection = raw_request(server.port, line, token, *headers)
    connection.sendall(body[:-1])
    return connection


def test_slow_http_uploads_are_no_delay_of_the_server(
    token: str, server: Serving, stopped: StoppedClock
) -> None:
    with ExitStack() as stack:
        uploads = [stack.enter_context(begin_upload(server, token)) for _ in range(CROWD)]
        share = get_share(server)
        until(lambda: reaches(share.bytes_in_flight, CROWD * (len(BODY) - 1)))
        stopped.now += 2 * PATIENCE_S
        for upload in uploads[::2]:
            upload.close()
        for upload in uploads[1::2]:
            upload.sendall(BODY[-1:])
            assert upload.recv(12) == b"HTTP/1.1 200"
        until(lambda: equals(share.bytes_in_flight, 0))
    assert not share.overload.is_active
    assert not count_rejections(server)


def test_bodies_that_wait_have_a_bound_on_their_memory(
    token: str, server: Serving, stopped: StoppedClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "TOKEN_BYTES_MAX", 15_000)
    body = BODY.rjust(10_001)
    with begin_upload(server, token, body) as first:
        share = get_share(server)
        until(lambda: reaches(share.bytes_in_flight, 10_000))
        begin_overload(share.overload)
        with begin_upload(server, token, body) as second:
            assert second.recv(12) == b"HTTP/1.1 429"
        first.sendall(body[-1:])
        assert first.recv(12) == b"HTTP/1.1 200"


def test_slow_appends_of_kurrentdb_are_no_delay_of_the_server(
    kurrent: Any, stopped: StoppedClock
) -> None:
    m = messages()
    first = framed(m.AppendRequest(target={"stream": {"name": "s"}}))
    headers = {"grpc-timeout": f"{PATIENCE_S}S"}
    with RawClient(kurrent) as raw:
        calls = [raw.start(STREAMS + "Append", first, headers, end=False) for _ in range(CROWD)]
        whole = first + framed(m.AppendRequest(event=proposed()))
        assert raw.call(STREAMS + "Append", whole).status[0] == 0
        stopped.now += 2 * PATIENCE_S
        for call in calls:
            raw.send(call, framed(m.AppendRequest(event=proposed())), end=True)
            assert raw.response(call).status[0] == 0
    assert not get_share(kurrent).overload.is_active
    assert not count_rejections(kurrent)


def test_slow_readers_of_kurrentdb_begin_no_overload(
    database: Any, kurrent: Any, stopped: StoppedClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    from pyesdb.server.kurrent.call import Call

    stalled_calls, wait_for_room = set[Call](), Call._wait_for_room

    async def record_stall(call: Call) -> None:
        stalled_calls.add(call)
        await wait_for_room(call)

    monkeypatch.setattr(Call, "_wait_for_room", record_stall)
    monkeypatch.setattr("pyesdb.server.kurrent.call.monotonic", lambda: stopped.now)
    monkeypatch.setattr("pyesdb.server.kurrent.call.STALLED_S", 3600)
    database.store().append("s", NewEvent("E", b"x" * 100_000))
    options = {"stream": {"stream": {"name": "s"}}, "count": 10}
    request = framed(messages().ReadRequest(options=options))
    with RawClient(kurrent) as raw:
        for _ in range(CROWD):
            raw.start(STREAMS + "Read", request, {"grpc-timeout": f"{PATIENCE_S}S"})
        until(lambda: reaches(len(stalled_calls), CROWD))
        stopped.now += PATIENCE_S
    [traffic] = kurrent.app.handles._traffic.values()
    until(lambda: equals(traffic.admission.in_flight, 0))
    assert not traffic.share.overload.is_active


def test_a_slow_native_reader_begins_no_overload(
    database: Any, token: str, server: Serving, stopped: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(overload, "PATIENCE_MIN_S", 0)
    database.store().append("s", NewEvent("E"))

    async def main() -> None:
        async with pyesdb.open_async(server.url(token), timeout=PATIENCE_S) as db:
            store = db.store()
            await store.read("s").to_list()
            monkeypatch.setattr(Sender, "is_slow", True)
            reads = [asyncio.create_task(store.read("s").to_list()) for _ in range(CROWD)]
            share = get_share(server)
            await asyncio.to_thread(until, lambda: reaches(share.calls_in_flight, CROWD))
            for read in reads:
                read.cancel()

    asyncio.run(main())
    until(lambda: equals(get_share(server).calls_in_flight, 0))
    assert not get_share(server).overload.is_active


def test_native_answers_outweigh_a_few_misses(token: str, server: Serving, stopped: Any) -> None:
    with pyesdb.open(server.url(token)) as client:
        for _ in range(10 * overload.MISSES):
            client.store().append("s", NewEvent("E"))
        detector = get_share(server).overload
        for _ in range(overload.MISSES):
            detector.record_miss(PATIENCE_S, CROWD)
    assert not detector.is_active

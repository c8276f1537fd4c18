"""Clients that break the rules are refused clearly, use bounded memory, and delay no others."""

import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from typing import Any

import msgspec
import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import ClientConnection

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.model import limits
from pyesdb.model.calls import queries as q
from pyesdb.server.calls import quotas, service, shared
from pyesdb.wire import codec
from pyesdb.wire import messages as m
from tests.support.followers import list_watchers
from tests.support.server.raw_client import HELLO, raw
from tests.support.server.tools import Serving
from tests.support.waiting import equals, reaches, until


@pytest.fixture
def token(database: Any) -> str:
    return operations.add_token(database, "rude", stores=["*"], may=["manage"])


@pytest.fixture
def frequent_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server checks its connections for progress all the time."""
    monkeypatch.setattr(service, "_CHECK_S", 0.05)


@pytest.fixture
def polite(database: Any, server: Serving) -> Iterator[Any]:
    """A client of another token, which must notice nothing."""
    other = operations.add_token(database, "polite", stores=["*"], may=["manage"])
    with pyesdb.open(server.url(other)) as db:
        yield db.store()


def last_words(client: ClientConnection) -> str:
    """The error with which the server ends a connection, or the reason of its close frame."""
    words = ""
    try:
        while True:
            for message in m.from_server(client.recv(decode=False)):
                if isinstance(message, m.Failed) and message.n == 0:
                    words = f"{message.code}: {message.message}"
    except ConnectionClosed as closed:
        return words or str(closed)


NESTED = b"\x91" * 100_000
WRONG = {
    "nothing": b"",
    "noise": b"\xff\x00\xc1" * 99,
    "no list": msgspec.msgpack.encode({"a": 1}),
    "another message": m.frame([m.encode(m.Cancel(1)), m.encode(m.Answer(1, b""))]),
    "nested": NESTED,
    "many parts": m.frame([m.encode(m.Cancel(1))] * (m.MESSAGES_MAX + 1)),
    "a length that is a lie": b"\xdd\xff\xff\xff\xff",
    "a call before Hello": m.frame([m.encode(m.Call(1, "find", "default", None, 1))]),
}


@pytest.mark.parametrize("name", WRONG)
def test_a_malformed_message_ends_the_connection(
    server: Serving, token: str, polite: Any, name: str
) -> None:
    with raw(server, token) as client:
        client.send(WRONG[name])
        assert last_words(client).startswith("request_error")
    assert polite.stats().events == 0


def test_a_text_message_ends_the_connection(server: Serving, token: str) -> None:
    with raw(server, token) as client:
        client.send("hello")
        assert "binary" in last_words(client)


def test_an_endless_message_is_not_buffered(server: Serving, token: str, polite: Any) -> None:
    def endless(size: int) -> Iterator[bytes]:
        while True:
            yield b"x" * size

    for size in (1 << 20, 1):
        with raw(server, token) as client, pytest.raises(ConnectionClosed):
            client.send(endless(size))
    assert polite.stats().events == 0


def test_an_unreadable_call_gets_an_answer(server: Serving, token: str) -> None:
    with raw(server, token) as client:
        calls = [
            m.encode(m.Call(n, kind, "default", None, 1000, b"\xc1"))
            for n, kind in enumerate(("command", "query", "request", "job", "watch"), 1)
        ]
        client.send(m.frame([HELLO, *calls]))
        failed: dict[int, str] = {}
        while len(failed) < len(calls):
            found = m.from_server(client.recv(decode=False))
            failed |= {each.n: each.code for each in found if isinstance(each, m.Failed)}
        assert set(failed.values()) == {"request_error"}


def test_all_bytes_of_a_call_count_towards_the_limit(server: Serving, token: str) -> None:
    """Else calls that wait could fill the memory with the names of stores."""
    over = threading.Event()
    with raw(server, token) as client:
        client.send(m.frame([HELLO]))
        until(lambda: server.sessions)
        (found,) = server.sessions
        try:
            for _ in range(quotas.THREADS):
                found.caller.client.share.blocking.put(over.wait)
            client.send(m.frame([m.encode(m.Call(1, "find", "x" * 1_000_000, None, 60_000))]))
            until(lambda: found.caller.client.calls)
            assert found.caller.client.bytes_in_flight >= 1_000_000
        finally:
            over.set()


def reads(first: int, count: int) -> bytes:
    query = codec.encode_query(q.ReadAll())
    calls = [
        m.Call(n, "query", "default", None, 60_000, query) for n in range(first, first + count)
    ]
    return m.frame([m.encode(call) for call in calls])


@pytest.mark.usefixtures("frequent_checks")
def test_a_client_that_does_not_read_is_paused_and_then_disconnected(
    server: Serving, token: str, polite: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its answers would be 50 MB."""
    monkeypatch.setattr(limits, "CLIENT_UNREAD_BYTES_MAX", 2 << 20)
    polite.append("s", [NewEvent("E", {"text": "x" * 1000}) for _ in range(1000)])
    with socket.create_connection(("127.0.0.1", server.port)) as narrow:
        narrow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        with raw(server, token, sock=narrow, max_queue=1, ping_interval=None) as client:
            client.send(m.frame([HELLO]))
            client.send(reads(1, 500))
            until(lambda: any(each.caller.client._deferred for each in server.sessions))
            assert polite.stats().events == 1000
            assert max(each.sender._unread_bytes for each in server.sessions) < 10 << 20
            monkeypatch.setattr(limits, "CLIENT_READ_MAX_S", 0.0)
            until(lambda: equals(len(server.sessions), 1))
            client.close_socket()


@pytest.mark.slow
def test_a_client_that_reads_late_gets_all_answers(
    server: Serving, token: str, polite: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CLIENT_UNREAD_BYTES_MAX", 1 << 20)
    polite.append("s", [NewEvent("E", {"text": "x" * 1000}) for _ in range(1000)])
    with raw(server, token, max_queue=1) as client:
        client.send(m.frame([HELLO]))
        client.send(reads(1, 500))
        until(lambda: any(each.caller.client._deferred for each in server.sessions))
        answered: set[int] = set()
        while len(answered) < 500:
            found = m.from_server(client.recv(decode=False))
            answered |= {each.n for each in found if isinstance(each, m.Answer)}


def test_a_silent_client_is_disconnected(
    server: Serving, token: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CLIENT_HELLO_MAX_S", 0.0)
    with raw(server, token) as client:
        assert "sent nothing" in last_words(client)


def test_connections_are_limited_and_one_token_gets_half(
    database: Any, server: Serving, token: str
) -> None:
    server.app.service.shared.shares.connections_max = 4
    other = operations.add_token(database, "other", stores=["*"], may=["read"])
    with ExitStack() as stack:
        for _ in range(2):
            stack.enter_context(pyesdb.open(server.url(token)))
        with pytest.raises(pyesdb.Unavailable, match="half of the server's limit"):
            pyesdb.open(server.url(token))
        for _ in range(2):
            stack.enter_context(pyesdb.open(server.url(other)))
        third = operations.add_token(database, "third", stores=["*"], may=["read"])
        with pytest.raises(pyesdb.Unavailable, match="reached its connection limit"):
            pyesdb.open(server.url(third))


def test_unauthenticated_connections_evict_only_each_other(server: Serving, token: str) -> None:
    server.listener.unauthenticated_max = 10
    with ExitStack() as stack, pyesdb.open(server.url(token)) as before:
        opened = [
            stack.enter_context(socket.create_connection(("127.0.0.1", server.port)))
            for _ in range(200)
        ]
        for each in opened[:190]:
            each.settimeout(20)
            with suppress(ConnectionResetError):
                assert each.recv(1) == b""
        with pyesdb.open(server.url(token)) as after:
            assert before.store().stats().events == after.store().stats().events == 0


def test_a_token_is_limited_to_its_calls_per_second(database: Any, server: Serving) -> None:
    """One call after the other is slower; of many at once, most are refused."""
    token = operations.add_token(database, "slow", stores=["*"], may=["manage"], calls_per_second=9)
    with pyesdb.open(server.url(token)) as db:
        store, start = db.store(), time.monotonic()
        assert [store.stats().events for _ in range(20)] == [0] * 20
        assert time.monotonic() - start > 1

        def ask(_: int) -> float | None:
            try:
                store.stats()
            except pyesdb.RateLimited as error:
                return error.retry_after
            return None

        with ThreadPoolExecutor(50) as threads:
            waits = [found for found in threads.map(ask, range(50)) if found is not None]
        assert waits
        assert all(1 < found < 1.2 for found in waits)


def test_queries_of_one_token_leave_threads_for_others(server: Serving) -> None:
    """Work of one token blocks its own threads only."""
    pool, recent = server.app.service.shared.pool, quotas.RecentTokens()
    slow, quick = quotas.Share(pool, recent), quotas.Share(pool, recent)
    gate, done = threading.Event(), threading.Event()
    finished: list[int] = []
    for n in range(100):
        slow.queries.put(lambda n=n: (gate.wait(), finished.append(n)))  # type: ignore[misc]
    quick.queries.put(done.set)
    assert done.wait(30)
    assert not finished
    gate.set()
    until(lambda: reaches(len(finished), 100))


def test_a_request_with_an_endless_body_is_answered_and_closed(server: Serving) -> None:
    with socket.create_connection(("127.0.0.1", server.port)) as client:
        head = (
            b"POST /health/live HTTP/1.1\r\nHost: localhost\r\nContent-Length: 999999999999\r\n\r\n"
        )
        client.sendall(head)
        with pytest.raises(OSError, match=r"reset|[Bb]roken pipe"):
            until(lambda: client.sendall(b"x" * 65536))


def test_a_server_forgets_removed_stores(
    database: Any, server: Serving, token: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared, "PRUNE_GROWTH", 2)
    server.app.service.shared._prune_at = 2
    with pyesdb.open(server.url(token)) as db:
        for number in range(20):
            db.create_store(f"s{number}").stats()
            db.remove_store(f"s{number}", purge=True)
    assert len(server.app.service.shared._stores) <= 5


def test_large_calls_are_not_decoded_on_the_event_loop(
    server: Serving, token: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would take half a second for a few megabytes of settings."""
    threads: list[int] = []
    decode = codec.decode_request

    def decoded(data: bytes) -> Any:
        threads.append(threading.get_ident())
        return decode(data)

    monkeypatch.setattr(codec, "decode_request", decoded)
    settings = {f"setting{number}": 0 for number in range(10_000)}
    body = msgspec.msgpack.encode({"type": "CreateStore", "store_id": "a", "settings": settings})
    numbers = msgspec.msgpack.encode([True, list(range(100_000))])
    bodies = {"request": body, "watch": numbers, "job": numbers}
    with raw(server, token) as client:
        calls = [
            m.encode(m.Call(n, kind, "default", None, 60_000, bodies[kind]))
            for n, kind in enumerate(("request", "watch", "job"), 1)
        ]
        client.send(m.frame([HELLO, *calls]))
        failed: dict[int, str] = {}
        while len(failed) < len(calls):
            found = m.from_server(client.recv(decode=False))
            failed |= {each.n: each.message for each in found if isinstance(each, m.Failed)}
    assert "Unknown setting" in failed[1]
    assert "at most" in failed[2]
    assert "at most" in failed[3]
    assert threads
    assert server._thread.ident not in threads


def test_the_limit_on_watched_subscriptions_applies_across_all_stores(
    database: Any, server: Serving, token: str
) -> None:
    """Each needs memory, whether it exists or not. Past the limit, a store has a single waiter."""
    database.create_store("other")
    numbers = tuple(range(3000))
    body = msgspec.msgpack.encode(m.Watch(on=True, subscriptions=numbers))
    with raw(server, token) as client:
        calls = [
            m.encode(m.Call(n, "watch", store, None, 60_000, body))
            for n, store in enumerate(("default", "default", "other"), 1)
        ]
        client.send(m.frame([HELLO]))
        ended: dict[int, str] = {}
        for call in calls:
            client.send(m.frame([call]))
            before = len(ended)
            while len(ended) == before:
                for each in m.from_server(client.recv(decode=False)):
                    if isinstance(each, m.Answer):
                        ended[each.n] = ""
                    elif isinstance(each, m.Failed):
                        ended[each.n] = each.message
        assert sorted(each.subscription_count for each in list_watchers(server)) == [1, 3000]
    assert ended == {1: "", 2: "", 3: ""}

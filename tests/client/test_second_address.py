"""A name whose first address drops all packets is reached at its second address."""

import asyncio
import gc
import socket
import sys
import warnings
from collections.abc import Generator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.client import handshake
from pyesdb.client.address import parse
from pyesdb.client.host_names import Resolver, connect_to_first
from pyesdb.client.websocket import Handshake
from pyesdb.operations.webhooks import Endpoint
from tests.support.cluster.authority import Authority
from tests.support.server.tools import serving
from tests.support.server.webhooks import answering

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address"),
]
NAME, SILENT, REFUSING, WORKING = "events.localhost", "127.0.0.2", "127.0.0.3", "127.0.0.1"
PATIENCE_S = 30.0


def addresses(port: int, *hosts: str) -> list[Any]:
    return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, port)) for host in hosts]


@contextmanager
def silent_first(port: int, monkeypatch: pytest.MonkeyPatch) -> Generator[None]:
    """Give NAME three addresses. A listener with a full backlog drops further attempts."""
    with ExitStack() as stack:
        stack.enter_context(socket.create_server((SILENT, port), backlog=0))
        stack.enter_context(socket.create_connection((SILENT, port)))
        rows = addresses(port, SILENT, REFUSING, WORKING)
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: rows)
        yield


def test_a_client_connects_to_the_second_address_if_the_first_is_silent(
    database: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def find_peer(port: int) -> str:
        dialer = handshake.Dialer(parse(f"pyesdb://{NAME}:{port}?tls=off"))
        connection = await dialer.connect(NAME, port, PATIENCE_S)
        peer = connection.transport.get_extra_info("peername")
        await connection.end()
        return peer[0]

    with serving(database, open_to_all=True, names=None) as server:
        port = server.port
        with silent_first(port, monkeypatch):
            assert asyncio.run(find_peer(port)) == WORKING


def test_a_webhook_connects_to_the_second_address_if_the_first_is_silent(
    store: pyesdb.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.append("s", pyesdb.NewEvent("E"))
    with (
        answering(b"HTTP/1.1 204 No Content\r\n\r\n") as (port, requests),
        silent_first(port, monkeypatch),
        closing(Endpoint(f"http://{NAME}:{port}", [bytes(24)], PATIENCE_S)) as endpoint,
    ):
        endpoint.post(store.read("s").to_list()[0], "id")
    assert len(requests) == 1


def test_without_a_working_address_the_cause_is_raised(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server((WORKING, 0)) as reserved:
        port = reserved.getsockname()[1]
        with silent_first(port, monkeypatch):
            with pytest.raises(ConnectionRefusedError):
                asyncio.run(connect_to_first(addresses(port, REFUSING, REFUSING)))
            attempt = connect_to_first(addresses(port, SILENT, REFUSING))
            with pytest.raises(TimeoutError):
                asyncio.run(asyncio.wait_for(attempt, 0.5))


@pytest.mark.parametrize("host", [WORKING, NAME])
def test_a_cancelled_connection_leaves_no_socket_open(
    host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def resolve(_resolver: object, _host: str, port: int, _timeout_s: float) -> list[Any]:
        return addresses(port, WORKING)

    monkeypatch.setattr(Resolver, "resolve", resolve)

    async def cancel_after(steps: int, port: int) -> None:
        dialer = handshake.Dialer(parse(f"pyesdb://{host}:{port}"))
        attempt = asyncio.create_task(dialer.connect(host, port, PATIENCE_S))
        for _ in range(steps):
            await asyncio.sleep(0)
        attempt.cancel()
        await asyncio.wait([attempt])

    gc.collect()
    with (
        socket.create_server((WORKING, 0)) as listener,
        warnings.catch_warnings(record=True, action="always") as warned,
    ):
        for steps in range(20):
            asyncio.run(cancel_after(steps, listener.getsockname()[1]))
        gc.collect()
    assert [str(warning.message) for warning in warned] == []


def test_a_connection_that_is_cancelled_at_the_end_of_its_tls_handshake_is_closed_at_once(
    database: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """asyncio would wait for the server's answer, and the client's loop may end before that."""
    authority, sockets, connection_made = Authority(tmp_path / "ca"), [], Handshake.connection_made

    async def connect(port: int) -> None:
        def cancel(socket: Handshake, transport: asyncio.Transport) -> None:
            connection_made(socket, transport)
            sockets.append(transport.get_extra_info("socket"))
            attempt.cancel()

        monkeypatch.setattr(Handshake, "connection_made", cancel)
        dialer = handshake.Dialer(parse(f"pyesdb://{WORKING}:{port}?tls_ca={authority.ca}"))
        attempt = asyncio.create_task(dialer.connect(WORKING, port, PATIENCE_S))
        await asyncio.wait([attempt])
        assert attempt.cancelled()
        assert [each.fileno() for each in sockets] == [-1]

    tls = authority.sign(WORKING, f"IP:{WORKING}")
    with serving(database, tls=tls, open_to_all=True) as server:
        asyncio.run(connect(server.port))

"""A slow name server hides no running node, and a name without an answer delays no other host."""

import asyncio
import socket
import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

import pyesdb
from pyesdb.client import handshake, host_names, reconnecting
from pyesdb.client.address import parse
from pyesdb.client.host_names import Resolver
from tests.support.server.tools import serving

NAME, PATIENCE_S = "events.localhost", 60.0


class NameServer:
    """Answers each lookup with the loopback address, once the test allows it."""

    def __init__(self) -> None:
        self.may_answer = threading.Event()
        self.lookups = 0

    def look_up(self, host: str, port: int, *_: object, **__: object) -> list[Any]:
        if host == NAME:
            self.lookups += 1
            self.may_answer.wait(PATIENCE_S)
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", ("127.0.0.1", port))]


@pytest.fixture
def name_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.look_up)
    yield server
    server.may_answer.set()


@pytest.mark.parametrize(("kept_s", "lookups"), [(3600, 1), (-1, 2)], ids=["recent", "outdated"])
def test_a_late_answer_serves_the_next_attempt(
    name_server: NameServer, monkeypatch: pytest.MonkeyPatch, kept_s: float, lookups: int
) -> None:
    monkeypatch.setattr(host_names, "KEPT_S", kept_s)

    async def resolve_three_times() -> None:
        resolver = Resolver()
        with pytest.raises(TimeoutError, match="name server has not answered"):
            await resolver.resolve(NAME, 1, 0)
        name_server.may_answer.set()
        assert await resolver.resolve(NAME, 1, PATIENCE_S)
        assert await resolver.resolve(NAME, 1, PATIENCE_S)  # an answer is used only once

    asyncio.run(resolve_three_times())
    assert name_server.lookups == lookups + 1


@pytest.mark.slow
def test_a_lookup_does_not_count_towards_the_time_to_connect(
    database: Any, name_server: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    name_server.may_answer.set()
    clock = SimpleNamespace(monotonic=lambda: name_server.lookups * 2 * PATIENCE_S)
    monkeypatch.setattr(handshake, "time", clock)

    async def connect(port: int) -> str:
        dialer = handshake.Dialer(parse(f"pyesdb://{NAME}:{port}?tls=off"))
        connection = await dialer.connect(NAME, port, PATIENCE_S)
        peer = connection.transport.get_extra_info("peername")
        await connection.end()
        return peer[0]

    with serving(database, open_to_all=True, names=None) as server:
        assert asyncio.run(connect(server.port)) == "127.0.0.1"


@pytest.mark.slow
def test_a_name_without_an_answer_does_not_hide_the_next_host(
    database: Any, name_server: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve = Resolver.resolve
    monkeypatch.setattr(Resolver, "resolve", lambda *arguments: resolve(*arguments[:3], 0))
    monkeypatch.setattr(reconnecting, "FIRST_CONNECT_S", PATIENCE_S)
    with serving(database, open_to_all=True, names=None) as server:
        hosts = f"{NAME}:{server.port},127.0.0.1:{server.port}"
        with pyesdb.open(f"pyesdb://{hosts}?tls=off", timeout=PATIENCE_S) as db:
            assert db.store().append("s", pyesdb.NewEvent("E")).version == 0
            name_server.may_answer.set()

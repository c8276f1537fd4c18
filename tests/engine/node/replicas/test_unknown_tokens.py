"""In a cluster, a token is refused as unknown only after a barrier of the catalog."""

import asyncio
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

import pyesdb
from pyesdb.embedded.database import node_of
from pyesdb.operations import add_token
from pyesdb.server.access import tokens as access_tokens
from pyesdb.server.gateway.connection import ServerLoop
from tests.support.kurrent.raw import RawClient, framed, messages
from tests.support.kurrent.server import official
from tests.support.replicated.nodes import replicate
from tests.support.server.http import http_client
from tests.support.server.tools import serving

Ask = Callable[[int, str], int]


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(access_tokens, "BARRIER_WAIT_S", 60.0)
    monkeypatch.setattr(access_tokens, "BARRIER_PAUSE_S", 0.0)


@pytest.fixture
def replicated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[pyesdb.Database]:
    replicate(monkeypatch)
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        yield db


def native(port: int, token: str) -> int:
    headers = {"Authorization": f"Bearer {token}"}
    try:
        with connect(f"ws://127.0.0.1:{port}/connect", additional_headers=headers, proxy=None):
            return 101
    except InvalidStatus as error:
        return error.response.status_code


def http(port: int, token: str) -> int:
    with http_client(port, token) as client:
        return client.get("/stores").status_code


def metrics(port: int, token: str) -> int:
    with http_client(port, token, "") as client:
        return client.get("/metrics").status_code


def console(port: int, token: str) -> int:
    with http_client(port, "", "") as client:
        origin = {"origin": f"http://127.0.0.1:{port}"}
        return client.post("/login", data={"token": token}, headers=origin).status_code


def kurrent(port: int, token: str) -> int:
    server: Any = SimpleNamespace(port=port, certificate=None)
    with RawClient(server, token=token) as client:
        return client.call("/event_store.client.streams.Streams/Read", framed(b"")).status[0]


@pytest.mark.parametrize(
    ("ask", "accepted", "refused", "in_doubt"),
    [
        (native, 101, 401, 503),
        (http, 200, 401, 503),
        (metrics, 200, 401, 503),
        (console, 303, 403, 503),
        (kurrent, 3, 16, 14),  # an empty request is invalid, but only after authentication
    ],
)
def test_a_lagging_node_accepts_a_new_token_or_reports_an_outage(
    replicated: pyesdb.Database,
    monkeypatch: pytest.MonkeyPatch,
    ask: Ask,
    accepted: int,
    refused: int,
    in_doubt: int,
) -> None:
    if ask is kurrent:
        official()
    token, node = add_token(replicated, "new", stores=["*"], may=["admin"]), node_of(replicated)
    tokens, catch_up = node.catalog.tokens, node.system.catch_up_async
    barrier = AsyncMock(side_effect=pyesdb.LeaderUnavailable("no majority"))
    monkeypatch.setattr(node.catalog, "tokens", list)
    monkeypatch.setattr(node.system, "catch_up_async", barrier)

    async def deliver_token(*arguments: Any) -> None:
        await catch_up(*arguments)
        monkeypatch.setattr(node.catalog, "tokens", tokens)

    with serving(replicated) as server:
        if ask is kurrent:
            messages()  # skips without the libraries
            service = import_module("pyesdb.server.kurrent.service").KurrentService(
                server.app.handles
            )
            monkeypatch.setattr(ServerLoop, "first_protocol", service.protocol)
        assert ask(server.port, token) == in_doubt
        assert http(server.port, "") == 401
        barrier.side_effect = deliver_token
        assert ask(server.port, token) == accepted
        assert ask(server.port, "wrong") == refused
        assert ask(server.port, token) == accepted
    assert barrier.call_count == 3


def test_requests_share_a_barrier_unless_it_was_sent_before_them() -> None:
    async def count_barriers() -> int:
        sent, answered = asyncio.Event(), asyncio.Event()

        async def send(*_: object) -> None:
            sent.set()
            await answered.wait()

        catalog: Any = SimpleNamespace(catch_up_async=AsyncMock(side_effect=send))
        shared = access_tokens.SharedBarriers(catalog)
        early = [asyncio.create_task(shared.catch_up()) for _ in range(100)]
        await sent.wait()
        late = [asyncio.create_task(shared.catch_up()) for _ in range(100)]
        early.pop(0).cancel()
        answered.set()
        assert all(await asyncio.gather(*early, *late))
        return catalog.catch_up_async.call_count

    assert asyncio.run(count_barriers()) == 2

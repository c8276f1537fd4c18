"""A client with several hosts leaves one that is silent or cut off, and stays with a slow one."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.client import blocking, failover, reconnecting, websocket
from pyesdb.client.handshake import Dialer
from pyesdb.model.members import NodeHealth
from pyesdb.server.calls.queries import ClientQueries
from pyesdb.wire.websocket import OpenWebSocket
from tests.support.server.proxy import Proxy, through_proxy
from tests.support.server.reading import SOON_S, numbers
from tests.support.server.tools import serving
from tests.support.waiting import equals, until

NEVER_S = 3600.0


@pytest.fixture
def proxy(database: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    """The first host. The limits that apply to a single server never end a connection."""
    monkeypatch.setattr(websocket, "DEAD_TICKS", 1 << 30)
    monkeypatch.setattr(reconnecting, "_CONNECT_S", NEVER_S)
    monkeypatch.setattr("pyesdb.client.database._OPEN_MIN_S", NEVER_S)
    monkeypatch.setattr(reconnecting, "FIRST_CONNECT_S", SOON_S)
    with serving(database, open_to_all=True) as server, through_proxy(server.port) as found:
        yield found


def both(proxy: Proxy) -> str:
    return f"{proxy.url},127.0.0.1:{proxy.target}"


@pytest.mark.parametrize("open_after", [0, 1000], ids=["blocking", "link"])
def test_a_call_continues_with_the_next_host(
    proxy: Proxy, open_after: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocking, "OPEN_AFTER", open_after)
    with pyesdb.open(both(proxy)) as db:
        store = db.store()
        store.append("s", NewEvent("E", 0))
        proxy.hold()
        store.append("s", NewEvent("E", 1), timeout=30)
        proxy.release()
        assert numbers(store) == [0, 1]


def test_opening_skips_an_unresponsive_host(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    limits: list[float] = []
    opened = Dialer.connect

    async def noted(dialer: Dialer, host: str, port: int, connect_s: float) -> Any:
        limits.append(connect_s)
        return await opened(dialer, host, port, 0.05 if port == proxy.port else connect_s)

    monkeypatch.setattr(Dialer, "connect", noted)
    proxy.hold()
    with pyesdb.open(both(proxy)) as db:
        assert db.store().append("s", NewEvent("E")).version == 0
    assert limits == [reconnecting.FIRST_CONNECT_S] * 2


def test_the_connect_timeout_grows_if_all_hosts_are_slow(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reconnecting, "FIRST_CONNECT_S", 0.0)
    with pyesdb.open(both(proxy)) as db:
        assert db.store().append("s", NewEvent("E")).version == 0


def test_a_slow_host_is_kept_as_long_as_it_answers_pings(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    pongs = threading.Semaphore(0)
    query = ClientQueries._answer_on_thread

    def slow(queries: ClientQueries, call: Any) -> None:
        for _ in range(3):
            assert pongs.acquire(timeout=SOON_S)
        query(queries, call)

    def count_pongs(socket: websocket.WebSocket, data: bytes) -> None:
        if data.startswith(b"\x8a\x00"):
            pongs.release()
        OpenWebSocket.data_received(socket, data)

    monkeypatch.setattr(ClientQueries, "_answer_on_thread", slow)
    monkeypatch.setattr(websocket.WebSocket, "data_received", count_pongs)
    monkeypatch.setattr(websocket, "TICK_S", 0.01)
    monkeypatch.setattr(websocket, "SILENT_TICKS", 10_000)
    with pyesdb.open(both(proxy)) as db:
        welcome = db._backend.connection.link.welcome
        assert list(db.store().read_all()) == []
        assert db._backend.connection.link.welcome is welcome


@pytest.mark.parametrize(
    ("urgent", "unanswered", "ticks"),
    [(True, 300, 8), (True, 1 << 20, 72), (False, 300, 30), (False, 1 << 20, 94)],
)
def test_a_ping_queued_after_large_calls_gets_more_time(
    urgent: bool, unanswered: int, ticks: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(websocket, "TICK_S", 0)
    silent, is_awaited = Mock(has_received=False), Mock(return_value=urgent)
    asyncio.run(websocket.WebSocket.end_when_silent(silent, is_awaited, lambda: unanswered))
    assert (is_awaited.call_count, silent.transport.abort.call_count) == (ticks, 1)


def test_a_client_moves_to_a_better_connected_node(
    database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failover, "PAUSE_S", 0.01)
    monkeypatch.setattr(reconnecting, "FIRST_CONNECT_S", SOON_S)
    with ExitStack() as stack:
        servers = [stack.enter_context(serving(database, open_to_all=True)) for _ in range(3)]
        hosts = ",".join(f"127.0.0.1:{server.port}" for server in servers)
        db = stack.enter_context(pyesdb.open(f"pyesdb://{hosts}"))
        link, places = db._backend.connection.link, []
        link._on_connected = lambda _: places.append(link.reconnector.place[1])
        for server, unheard in zip(servers[::-1], (1, 2, 2), strict=True):
            server.app.service.report_health(NodeHealth(unreachable=unheard))
        until(lambda: places)
        assert db.store().append("s", NewEvent("E")).version == 0
        assert places == [servers[2].port]


def test_a_client_changes_nodes_only_after_its_backup_download_has_finished(
    database: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failover, "PAUSE_S", 0.01)
    monkeypatch.setattr(failover, "PAUSE_MAX_S", 0.01)
    monkeypatch.setattr(reconnecting, "FIRST_CONNECT_S", SOON_S)
    with (
        serving(database, open_to_all=True) as first,
        serving(database, open_to_all=True) as second,
        through_proxy(second.port) as other,
        pyesdb.open(f"pyesdb://127.0.0.1:{first.port},127.0.0.1:{other.port}") as db,
    ):
        link = db._backend.connection.link

        def cut_off(*_: int) -> None:
            first.app.service.report_health(NodeHealth(unreachable=1))
            until(lambda: other.connections >= 2)
            assert link.reconnector.place[1] == first.port

        db.backup_store("default", tmp_path / "backup", on_progress=cut_off)
        until(lambda: equals(link.reconnector.place[1], other.port) and link.connected)

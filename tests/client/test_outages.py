"""Projections, followers and consumers wait for a server that is away, and can still be stopped."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.api.consuming import consumer as consuming
from pyesdb.client import reconnecting
from pyesdb.client.address import parse
from pyesdb.client.database import open_server
from pyesdb.cluster.admin import erasure
from pyesdb.model.calls.queries import Examine
from pyesdb.projections import AsyncProjection, Projection, projector
from pyesdb.runtime.concurrency import groups
from pyesdb.runtime.concurrency.backoff import Backoff
from tests.support.cluster.ports import free_ports
from tests.support.server.proxy import Proxy, through_proxy
from tests.support.server.reading import SOON_S
from tests.support.server.tools import serving
from tests.support.server.waiting_call import Caller
from tests.support.waiting import until

LONG_S = 120.0
"""A timeout that is longer than any test waits."""


@pytest.fixture
def proxy(database: Any) -> Iterator[Proxy]:
    with serving(database, open_to_all=True) as server, through_proxy(server.port) as found:
        yield found


def take_away(proxy: Proxy, db: Any) -> int:
    """Make the server unreachable; returns its port."""
    target, proxy.target = proxy.target, 1
    proxy.cut()
    until(lambda: not db._backend.connection.link.connected)
    return target


@pytest.fixture
def outages(monkeypatch: pytest.MonkeyPatch) -> list[BaseException]:
    """The errors that projections have taken for a server that is away."""
    found: list[BaseException] = []
    is_away = projector._is_unreachable
    monkeypatch.setattr(projector, "_is_unreachable", lambda e: is_away(e) and not found.append(e))
    monkeypatch.setattr(projector, "IDLE_S", 0.01)
    monkeypatch.setattr(projector, "IDLE_MAX_S", 0.01)
    return found


def recording(projection: Any) -> list[int]:
    handled: list[int] = []
    projection.on()(lambda tx, event: handled.append(event.json()))
    return handled


@pytest.mark.parametrize("half", ["sync", "async"])
def test_a_projection_continues_after_an_outage(
    half: str, proxy: Proxy, database: Any, tmp_path: Path, outages: list[BaseException]
) -> None:
    """The server leaves in the middle of a batch, whose first events must not be lost."""
    database.update_store("default", timeout=0.2)
    database.store().append("s", [NewEvent("E", n) for n in range(100)], timeout=SOON_S)
    projection: Any = (Projection if half == "sync" else AsyncProjection)("p", batch=1000)
    handled, model, port = recording(projection), tmp_path / "model.db", proxy.target

    def leave_after_first_page(store: Any) -> None:
        answer = store._answer

        def answered(query: Any, value: Any) -> Any:
            found = answer(query, value)
            if isinstance(query, Examine):
                store._answer, proxy.target = answer, 1
                proxy.cut()
            return found

        store._answer = answered

    def run() -> None:
        with pyesdb.open(proxy.url) as db:
            store = db.store()
            leave_after_first_page(store._store())
            projection.run(store, model)

    async def run_async() -> None:
        async with pyesdb.open_async(proxy.url) as db:
            store = db.store()
            leave_after_first_page(await store._store())
            await projection.run(store, model)

    running = Caller(run if half == "sync" else lambda: asyncio.run(run_async()))
    until(lambda: running.error or (handled and len(outages) > 1))
    proxy.target = port
    until(lambda: running.error or handled[-1] == 99)
    projection.stop()
    running.join(SOON_S)
    assert (running.error, running.is_alive(), handled) == (None, False, list(range(100)))


@pytest.mark.parametrize("returns", [True, False], ids=["returns", "stopped"])
def test_a_projection_can_start_during_an_outage(
    returns: bool, proxy: Proxy, database: Any, tmp_path: Path, outages: list[BaseException]
) -> None:
    database.store().append("s", NewEvent("E", 0))
    projection, model = Projection("p"), tmp_path / "model.db"
    handled = recording(projection)
    with pyesdb.open(proxy.url) as db:
        db._backend._timeout_s = 0.1  # type: ignore[attr-defined]
        port = take_away(proxy, db)
        with pytest.raises(pyesdb.ConnectionLost):
            projection.catch_up(db.store(), model)
        running = Caller(lambda: projection.run(db.store(), model))
        until(lambda: running.error or outages)
        if returns:
            proxy.target = port
            until(lambda: running.error or handled)
        projection.stop()
        running.join(SOON_S)
        assert (running.error, running.is_alive(), handled) == (None, False, [0] * returns)


@pytest.fixture
def holding(database: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """A subscription with an event, in a store whose calls wait very long."""
    monkeypatch.setattr(consuming, "_INTERRUPTED_S", 0.05)
    monkeypatch.setattr(groups, "CLOSING_S", 0.05)
    database.update_store("default", timeout=LONG_S)
    database.store().append("s", NewEvent("E"))
    database.store().save_subscription("sub", select.everything)


@pytest.mark.usefixtures("holding")
@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, SystemExit])
def test_an_interrupted_consumer_returns_its_events_in_the_background(
    interrupt: type[BaseException], proxy: Proxy, database: Any
) -> None:
    port = proxy.target
    with pyesdb.open(proxy.url) as db:

        def handle(_: Any) -> None:
            take_away(proxy, db)
            raise interrupt

        running = Caller(lambda: db.store().consume("sub").run(handle))
        running.join(SOON_S / 3)
        assert isinstance(running.error, interrupt)
        proxy.target = port
        with database.store().consume("sub") as consumer:
            assert consumer.get(SOON_S).attempt == 1


@pytest.mark.usefixtures("holding")
def test_a_cancelled_consumer_does_not_wait_for_the_server(proxy: Proxy) -> None:
    async def consume() -> None:
        async with pyesdb.open_async(proxy.url) as db, db.store().consume("sub") as consumer:
            await anext(consumer)
            await asyncio.to_thread(take_away, proxy, db)
            asyncio.current_task().cancel()  # type: ignore[union-attr]
            await asyncio.sleep(LONG_S)

    running = Caller(lambda: asyncio.run(consume()))
    running.join(SOON_S / 3)
    assert isinstance(running.error, asyncio.CancelledError)


@pytest.mark.usefixtures("holding")
@pytest.mark.parametrize("kind", ["follower", "consumer"])
def test_a_stop_does_not_wait_for_the_server(
    kind: str, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyesdb.client.link._CONNECTION_WAIT_S", 0.05)
    with pyesdb.open(proxy.url) as db:
        events = db.store().follow() if kind == "follower" else db.store().consume("sub")
        take_away(proxy, db)
        waiting = Caller(lambda: list(events))
        until(lambda: db._backend.connection.link.busy)  # type: ignore[attr-defined]
        events.stop()
        waiting.join(SOON_S / 3)
        assert (waiting.is_alive(), waiting.error) == (False, None)


def test_a_node_reconnects_to_a_returned_node_before_a_question_to_it_expires(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []

    class RecordingBackoff(Backoff):
        def take(self) -> float:
            pauses.append(super().take())
            return 0.001

    monkeypatch.setattr(reconnecting, "Backoff", RecordingBackoff)
    address = parse(f"pyesdb://127.0.0.1:{proxy.port}")._replace(between_nodes=True)
    with closing(open_server(address, LONG_S, read_only=False)):
        proxy.target = 1
        proxy.cut()
        until(lambda: len(pauses) > 10)
    longest_with_jitter = 1.5 * max(pauses)
    assert longest_with_jitter < erasure._ANSWER_S / 2


def test_a_round_through_all_hosts_pauses_no_longer_than_one_host_would(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []
    sleep = asyncio.sleep

    async def record(seconds: float) -> None:
        pauses.append(seconds)
        await sleep(0.001)

    timers = SimpleNamespace(**vars(asyncio) | {"sleep": record})
    monkeypatch.setattr(reconnecting, "asyncio", timers)
    monkeypatch.setattr(reconnecting, "random", lambda: 0.5)
    ports = proxy.port, *free_ports(3)
    hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
    with pyesdb.open(f"pyesdb://{hosts}?spread=off"):
        proxy.target = 1
        proxy.cut()
        until(lambda: len(pauses) > 12)
    assert sum(pauses[8 : 8 + len(ports)]) == reconnecting._RETRY_MAX_S

"""A client of several nodes sends the calls of each store to its home, and finds back there."""

import asyncio
import gc
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.client import failover, reconnecting, routing, websocket
from pyesdb.embedded.database import node_of
from pyesdb.server.calls import forwarding
from pyesdb.wire import messages as m
from tests.support.cluster.placement import LONGEST_S
from tests.support.cluster.served import SECRET, Served, reconfigure
from tests.support.server.raw_client import HELLO, raw
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow

STORES = [f"shop-{number}" for number in range(6)]


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """No client leaves a node because the machine is busy."""
    monkeypatch.setattr(reconnecting, "FIRST_CONNECT_S", LONGEST_S)
    monkeypatch.setattr("pyesdb.client.database._OPEN_MIN_S", 5 * LONGEST_S)
    monkeypatch.setattr(websocket, "TICK_S", LONGEST_S)


def address(served: Served, order: str = "abcde", options: str = "", token: str = SECRET) -> str:
    ports = [served.servers[served.nodes.names.index(name)].port for name in order]
    hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
    return f"pyesdb://{token.replace(' ', '%20')}@{hosts}{options}"


def keepers(served: Served, store_id: str) -> list[int]:
    """The numbers of the nodes that keep a store, its home first."""
    served.nodes.catch_up()
    record = node_of(served.nodes.databases[0]).catalog.get(store_id)
    assert record is not None
    hosts = served.nodes.replications[0].placement.hosts(record.incarnation)
    return [served.nodes.names.index(name) for name in hosts]


def append(served: Served, store: pyesdb.Store) -> list[int]:
    """Append an event. Returns the nodes that got the call."""
    before = served.calls("append")
    store.append("s", NewEvent("E"))
    return [node for node, count in enumerate(served.calls("append")) if count > before[node]]


def away_from_the_first(served: Served, db: pyesdb.Database) -> tuple[pyesdb.Store, int]:
    """A store whose home is not the node a, and its home."""
    stores = (db.create_store(f"shop-{number}") for number in range(100))
    return next((one, home) for one in stores if (home := keepers(served, one.id)[0]))


def test_all_clients_use_the_home_node_of_each_store(served: Served) -> None:
    with pyesdb.open(address(served)) as db, pyesdb.open(address(served, "edcba")) as other:
        for name in STORES:
            store, wanted = db.create_store(name), keepers(served, name)[:1]
            assert append(served, store) == append(served, other.store(name)) == wanted
            assert store.version("s") == 1
    assert len({keepers(served, name)[0] for name in STORES}) > 1
    until(lambda: not any(one.identity.name == "cluster" for one in _sessions(served)))


def _sessions(served: Served) -> list[Any]:
    return [session for server in served.servers for session in list(server.sessions)]


def test_async_clients_use_the_home_nodes(served: Served) -> None:
    async def use() -> None:
        async with await pyesdb.open_async(address(served)) as db:
            for name in STORES:
                store = await db.create_store(name)
                following = asyncio.ensure_future(anext(aiter(store.follow())))
                await store.append("s", NewEvent("E"))
                assert (await following).position == 1

    asyncio.run(use())
    at_home = [keepers(served, name)[0] for name in STORES]
    assert served.calls("append") == [at_home.count(node) for node in range(5)]


def test_a_client_uses_the_next_replica_if_its_address_omits_the_home_node(served: Served) -> None:
    with pyesdb.open(address(served)) as db:
        db.create_store("shop")
    home, second, _ = keepers(served, "shop")
    with pyesdb.open(address(served, "abcde".replace("abcde"[home], ""))) as db:
        assert append(served, db.store("shop")) == [second]


def test_an_option_keeps_all_calls_on_the_first_host(served: Served) -> None:
    with pyesdb.open(address(served)) as db:
        db.create_store("shop")
    last = keepers(served, "shop")[-1]
    order = "abcde"[last:] + "abcde"[:last]
    with pyesdb.open(address(served, order, "?spread=off")) as db:
        assert append(served, db.store("shop")) == [last]
    with pytest.raises(pyesdb.InvalidTarget, match="spread must be on or off, not 'no'"):
        pyesdb.open(address(served, order, "?spread=no"))


def test_a_recreated_store_gets_its_own_home_node(served: Served) -> None:
    seen = set[int]()
    with pyesdb.open(address(served)) as db:
        while len(seen) < 2:
            assert append(served, db.create_store("shop")) == keepers(served, "shop")[:1]
            seen.add(keepers(served, "shop")[0])
            db.remove_store("shop")


def test_the_cache_of_home_nodes_evicts_only_unused_stores(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(routing, "STORES_MAX", 2)
    with pyesdb.open(address(served)) as db:
        store, home = away_from_the_first(served, db)
        assert append(served, store) == [home]
        for number in range(3):
            gc.collect()  # the handles before this one
            db.create_store(f"other-{number}").append("s", NewEvent("E"))
        assert set(db._backend.connection.homes._homes) == {store.id, "other-2"}  # type: ignore[attr-defined]
        assert append(served, store) == [home]


def test_a_client_leaves_a_stopped_home_node_and_returns_to_it(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failover, "HOME_S", 0.01)
    with pyesdb.open(address(served), timeout=LONGEST_S) as db:
        store, home = away_from_the_first(served, db)
        followed: list[int] = []

        def follow() -> None:
            for event in store.follow():
                followed.append(event.position)
                if event.type == "Last":
                    return

        follower = threading.Thread(target=follow, daemon=True)
        follower.start()
        assert append(served, store) == [home]
        service = served.servers[home].app.service
        service.shared.health.is_stopping = True
        for session in served.servers[home].sessions:
            session.caller.client.loop.call_soon_threadsafe(session.leave)
        until(lambda: append(served, store) != [home])
        service.shared.health.is_stopping = False
        until(lambda: equals(append(served, store), [home]))
        last = store.append("s", NewEvent("Last"))
        follower.join(LONGEST_S)
        assert followed == [*range(1, last.position + 1)]
        assert last.version + 1 == last.position


def test_a_client_skips_a_home_node_that_lacks_its_token_and_fails_once_it_is_removed(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pyesdb.open(address(served)) as db:
        store, home = away_from_the_first(served, db)
        token = operations.add_token(db, "ada", stores=["shop-*"], may=["read", "write"])
        served.nodes.catch_up()
        monkeypatch.setattr(node_of(served.nodes.databases[home]).catalog, "tokens", list)
        with pyesdb.open(address(served, token=token), timeout=LONGEST_S) as own:
            mine = own.store(store.id)
            assert mine.append("s", NewEvent("E")).version == 0
            operations.remove_token(db, "ada")
            links = own._backend.connection.homes.links  # type: ignore[attr-defined]
            until(lambda: all(link.end_error for link in links))
            with pytest.raises(pyesdb.AccessDenied):
                mine.append("s", NewEvent("E"))


@contextmanager
def late(served: Served, node: int) -> Iterator[threading.Event]:
    """A node applies no entry of the store "shop" during a block, or until the event is set."""
    runtime: Any = node_of(served.nodes.databases[node]).runtime("shop")
    runtime.catch_up(LONGEST_S)
    deliver, going_on = runtime.applier.deliver, threading.Event()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(runtime.applier, "deliver", lambda e: going_on.wait() and deliver(e))
        try:
            yield going_on
        finally:
            going_on.set()


@pytest.mark.parametrize("how", ["backup", "copy"])
def test_a_backup_or_copy_on_a_lagging_node_has_all_acknowledged_events(
    served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    with pyesdb.open(address(served)) as db:
        db.create_store("shop").append("s", NewEvent("E", 0))
    first = keepers(served, "shop")[1]
    runtime = node_of(served.nodes.databases[first]).runtime("shop")
    catch_up = runtime.catch_up
    monkeypatch.setattr(forwarding, "CATCH_UP_S", LONGEST_S)
    with late(served, first), pyesdb.open(address(served, "abcde"[first:] + "abcde"[:first])) as db:
        monkeypatch.setattr(runtime, "catch_up", lambda _: catch_up(0.05))
        db.store("shop").append("s", NewEvent("E", 1))
        if how == "backup":
            assert db.backup_store("shop", tmp_path / "backup").position == 2
        else:
            assert db.copy_store("shop", "again").version("s") == 1


def test_without_a_current_node_a_backup_succeeds_and_a_copy_fails(
    served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pyesdb.open(address(served)) as db:
        db.create_store("shop").append("s", NewEvent("E", 0))
    nodes = keepers(served, "shop")
    for node in nodes:
        runtime = node_of(served.nodes.databases[node]).runtime("shop")
        monkeypatch.setattr(runtime, "catch_up", Mock(side_effect=pyesdb.LeaderUnavailable))
    with pyesdb.open(served.url(nodes[0])) as db:
        assert db.backup_store("shop", tmp_path / "backup").position == 1
        with pytest.raises(pyesdb.StoreStarting, match="may be missing"):
            db.copy_store("shop", "again")


def test_reads_stay_monotonic_with_a_new_handle_on_a_lagging_node(served: Served) -> None:
    with pyesdb.open(address(served)) as db:
        db.create_store("shop").append("s", NewEvent("E", 0))
        second = keepers(served, "shop")[1]
        connection = db._backend.connection  # type: ignore[attr-defined]
        with late(served, second) as going_on, ThreadPoolExecutor(1) as pool:
            db.store("shop").append("s", NewEvent("E", 1))
            gc.collect()
            assert not connection.list_histories("shop")
            link, place = connection.homes.of("shop"), ("127.0.0.1", served.servers[second].port)
            link.moving._is_home = False  # or it would go back
            link.loop.call_soon_threadsafe(link.moving._move_to, place)
            until(lambda: equals(link.reconnector.place, place) and link.connected)
            version = pool.submit(lambda: db.store("shop").read("s", consistency="local").version)
            waiting = served.servers[second].app.service.callers
            until(
                lambda: version.done() or any(one._queries._catch_up_tasks for one in list(waiting))
            )
            going_on.set()
            assert version.result() == 1


def test_a_client_updates_the_home_node_of_a_store_once_no_handle_is_open(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(routing, "ASK_AGAIN_S", 0)
    with pyesdb.open(address(served)) as db:
        store = db.create_store("shop")
        home, second, _ = keepers(served, "shop")
        assert append(served, store) == [home]
        for server in served.servers:
            reconfigure(server.app, places=lambda _: [("127.0.0.1", served.servers[second].port)])
        assert append(served, db.store("shop")) == [home]
        del store
        gc.collect()
        assert append(served, db.store("shop")) == [second]


def test_store_info_is_answered_by_the_home_node(served: Served) -> None:
    with pyesdb.open(address(served)) as db:
        store, home = away_from_the_first(served, db)
        store.version("s")
        before = served.calls("request")
        store.info()
        assert served.calls("request")[home] == before[home] + 1


def test_a_malformed_request_for_hosts_is_refused(served: Served) -> None:
    with pyesdb.open(address(served)) as db:
        db.create_store("shop")
    with raw(served.servers[keepers(served, "shop")[0]], SECRET) as client:
        client.send(m.frame([HELLO, m.encode(m.Call(1, "find", "shop", None, 60_000, b"\x07"))]))
        answers: list[Any] = []
        while not any(isinstance(one, (m.Answer, m.Failed)) for one in answers):
            answers += m.from_server(client.recv(decode=False))
        assert answers[-1].code == "request_error"

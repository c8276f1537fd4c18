"""A client of several nodes sends the calls of each store to its home, and finds back there."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.client import homes, moving, reconnecting, websocket
from pyesdb.embedded.database import node_of
from pyesdb.server import service
from pyesdb.wire import messages as m
from tests.cluster.served import SECRET, Served
from tests.cluster.test_placement import LONGEST_S, wait_until
from tests.server.test_limits import HELLO, raw

STORES = [f"shop-{number}" for number in range(6)]


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """No client leaves a node because the machine is busy."""
    monkeypatch.setattr(reconnecting, "_FIRST_CONNECT_S", LONGEST_S)
    monkeypatch.setattr(reconnecting, "_PING_S", LONGEST_S)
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


def test_all_clients_meet_at_the_home_of_each_store(served: Served) -> None:
    with pyesdb.open(address(served)) as db, pyesdb.open(address(served, "edcba")) as other:
        for name in STORES:
            store, wanted = db.create_store(name), keepers(served, name)[:1]
            assert append(served, store) == append(served, other.store(name)) == wanted
            assert store.version("s") == 1
    assert len({keepers(served, name)[0] for name in STORES}) > 1
    wait_until(lambda: not any(one.identity.name == "cluster" for one in _sessions(served)))


def _sessions(served: Served) -> list[Any]:
    return [session for server in served.servers for session in list(server.app.sessions)]


def test_tasks_use_the_homes_too(served: Served) -> None:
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


def test_an_address_without_the_home_leads_to_the_next_node_with_a_copy(served: Served) -> None:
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
    with pytest.raises(pyesdb.InvalidTarget, match="spread is on or off, not 'no'"):
        pyesdb.open(address(served, order, "?spread=no"))


def test_a_new_store_of_an_old_id_gets_its_own_home(served: Served) -> None:
    seen = set[int]()
    with pyesdb.open(address(served)) as db:
        while len(seen) < 2:
            assert append(served, db.create_store("shop")) == keepers(served, "shop")[:1]
            seen.add(keepers(served, "shop")[0])
            db.remove_store("shop")


def test_only_the_homes_of_stores_in_use_are_remembered_for_ever(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(homes, "STORES_MAX", 2)
    with pyesdb.open(address(served)) as db:
        store, home = away_from_the_first(served, db)
        assert append(served, store) == [home]
        for number in range(3):
            db.create_store(f"other-{number}").append("s", NewEvent("E"))
        assert set(db._backend.connection.homes._by_store) == {store.id, "other-2"}  # type: ignore[attr-defined]
        assert append(served, store) == [home]


def test_a_client_leaves_a_home_that_stops_and_comes_back(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(moving, "HOME_S", 0.01)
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
        app = served.servers[home].app
        app.ready = False
        for session in list(app.sessions):
            session._loop.call_soon_threadsafe(session.leave)
        wait_until(lambda: append(served, store) != [home])
        app.ready = True
        wait_until(lambda: append(served, store) == [home])
        last = store.append("s", NewEvent("Last"))
        follower.join(LONGEST_S)
        assert followed == [*range(1, last.position + 1)]
        assert last.version + 1 == last.position


def test_a_home_that_does_not_know_a_token_yet_is_passed_over_and_a_removed_token_ends_all(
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
            wait_until(lambda: all(link.ended for link in links))
            with pytest.raises(pyesdb.AccessDenied):
                mine.append("s", NewEvent("E"))


@pytest.mark.parametrize("how", ["backup", "copy"])
def test_a_backup_or_copy_on_a_late_node_has_what_the_home_has_acknowledged(
    served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    monkeypatch.setattr(service, "CATCH_UP_S", LONGEST_S)
    with pyesdb.open(address(served)) as db:
        db.create_store("shop").append("s", NewEvent("E", 0))
    late = keepers(served, "shop")[1]
    runtime: Any = node_of(served.nodes.databases[late]).runtime("shop")
    runtime.catch_up(LONGEST_S)
    deliver, catch_up, asked = runtime.applier.deliver, runtime.catch_up, threading.Event()
    monkeypatch.setattr(runtime.applier, "deliver", lambda e: asked.wait(LONGEST_S) and deliver(e))
    monkeypatch.setattr(runtime, "catch_up", lambda seconds: asked.set() or catch_up(seconds))
    try:
        with pyesdb.open(address(served, "abcde"[late:] + "abcde"[:late])) as db:
            db.store("shop").append("s", NewEvent("E", 1))
            if how == "backup":
                assert db.backup_store("shop", tmp_path / "backup").position == 2
            else:
                assert db.copy_store("shop", "again").version("s") == 1
    finally:
        asked.set()


def test_hosts_that_mean_nothing_are_refused(served: Served) -> None:
    with pyesdb.open(address(served)) as db:
        db.create_store("shop")
    with raw(served.servers[keepers(served, "shop")[0]], SECRET) as client:
        client.send(m.frame([HELLO, m.encode(m.Call(1, "find", "shop", None, 60_000, b"\x07"))]))
        answers: list[Any] = []
        while not any(isinstance(one, (m.Answer, m.Failed)) for one in answers):
            answers += m.from_server(client.recv(decode=False))
        assert answers[-1].code == "request_error"

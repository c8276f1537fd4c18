"""Calls for a store whose copy on the client's node is missing or has stopped."""

import asyncio
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import AccessDenied, NewEvent, StoreFailed, operations, select
from pyesdb.client.address import Address
from pyesdb.client.database import open_server
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.model import limits
from pyesdb.model.access import Secret
from pyesdb.model.calls import administration as a
from pyesdb.model.calls import queries as q
from pyesdb.server.access.rights import Identity
from pyesdb.server.calls import forwarding
from pyesdb.server.calls.forwarding import ForwardedCall, Forwarder, PeerTracker
from pyesdb.wire import codec
from pyesdb.wire import messages as m
from tests.support.cluster.copies import last_entry
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.served import PEER, SECRET, Served
from tests.support.server import tools
from tests.support.server.raw_client import HELLO, raw
from tests.support.waiting import reaches, until

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

LONGEST_S = 60


@pytest.fixture
def served(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> Iterator[Served]:
    monkeypatch.setattr(forwarding, "CONNECT_S", LONGEST_S)  # else a busy machine skips a node
    with ExitStack() as stack:
        yield Served(nodes, stack)


def test_all_calls_work_on_a_node_whose_replica_has_stopped(served: Served, tmp_path: Path) -> None:
    with pyesdb.open(served.url(0)) as db, pyesdb.open(served.url(1)) as other:
        store = db.create_store("shop")
        store.append("s", NewEvent("E", 0))
        served.halt(0)
        store.append("s", NewEvent("E", 1))
        other.store("shop").append("s", NewEvent("E", 2))
        found = store.read("s", consistency="linearizable")
        assert [event.json() for event in found] == [0, 1, 2]
        assert store.verify().ok
        store.record_snapshot("totals", "s", 2, {"total": 3})
        assert store.stats().events == 3
        db.backup_store("shop", tmp_path / "backup")
        assert db.restore_backup(tmp_path / "backup", as_="again").read("s").first().json() == 0
        with pytest.raises(pyesdb.WrongExpectedVersion):
            store.append("s", NewEvent("E"), expected=7)


def test_backups_and_copies_include_the_events_that_a_stopped_replica_lacks(
    served: Served, tmp_path: Path
) -> None:
    with pyesdb.open(served.url(0)) as db, pyesdb.open(served.url(1)) as other:
        store = db.create_store("shop")
        store.append("s", NewEvent("E", 0))
        until(lambda: reaches(other.store("shop").version("s"), 0))
        for node in (0, 1):
            served.halt(node)
        store.append("s", NewEvent("E", 1))
        db.backup_store("shop", tmp_path / "backup")
        served.nodes.databases[0].backup_store("shop", tmp_path / "own")
        db.copy_store("shop", "copied")
        restored = [db.restore_backup(tmp_path / name, as_=name) for name in ("backup", "own")]
        for made in (*restored, db.store("copied")):
            assert [event.json() for event in made.read("s")] == [0, 1]


def test_followers_and_consumers_continue_with_another_replica(served: Served) -> None:
    with pyesdb.open(served.url(0)) as db, pyesdb.open(served.url(1)) as other:
        store = db.create_store("shop")
        store.save_subscription("all", select.event_type("E"))
        written = other.store("shop")
        followed: list[Any] = []
        consumed: list[Any] = []

        def follow() -> None:
            for event in store.follow():
                followed.append(event.json())
                if len(followed) == 3:
                    return

        def consume() -> None:
            with store.consume("all") as consumer:
                for event in consumer:
                    consumed.append(event.json())
                    consumer.ack(event)
                    if len(consumed) == 3:
                        return

        threads = [threading.Thread(target=work, daemon=True) for work in (follow, consume)]
        for thread in threads:
            thread.start()
        written.append("s", NewEvent("E", 0))
        until(lambda: followed and consumed)
        assert followed == [0] == consumed
        served.halt(0)
        for number in (1, 2):
            written.append("s", NewEvent("E", number))
            until(lambda: min(len(followed), len(consumed)) > number)  # noqa: B023
        for thread in threads:
            thread.join(LONGEST_S)
        assert followed == consumed == [0, 1, 2]


def test_a_command_that_is_forwarded_twice_is_stored_once(served: Served) -> None:
    """The first node has stored it, and its answer was lost. So another one is asked."""
    with pyesdb.open(served.url(0)) as db:
        store = db.create_store("shop")
        served.halt(0)
        store.append("s", NewEvent("E", 0))
        for way in served.ways:
            way.losing = True
        for number in range(1, 5):
            assert store.append("s", NewEvent("E", number)).version == number
        assert sum(way.lost for way in served.ways) > 1
        assert [event.json() for event in store.read("s")] == [*range(5)]


def test_no_call_is_forwarded_twice(served: Served) -> None:
    with pyesdb.open(served.url(0)) as db:
        store = db.create_store("shop")
        for number in range(3):
            until(lambda: "shop" in served.nodes.databases[number].list_stores())  # noqa: B023
            served.halt(number)
        with pytest.raises(StoreFailed, match="entry 7 cannot be applied"):
            store.append("s", NewEvent("E"))
        assert served.calls("append") == [1, 1, 1]


def test_a_forwarded_call_keeps_the_rights_and_name_of_its_caller(served: Served) -> None:
    with pyesdb.open(served.url(0)) as db:
        for name in ("tenant-1", "tenant-2"):
            db.create_store(name).append("s", NewEvent("E"))
            last_entry(served.nodes, name)  # a new client reads what the other nodes have
            served.halt(0, name)
        token = operations.add_token(db, "ada", stores=["tenant-1"], may=["manage"])
        with pyesdb.open(served.servers[0].url(token)) as own:
            assert own.store("tenant-1").read("s").first().type == "E"
            with pytest.raises(AccessDenied, match="The token 'ada' may not read"):
                own.store("tenant-2").read("s").first()
            own.freeze_store("tenant-1")
        (event,) = tools.events(db, "StoreFrozen")
        assert event.metadata["actor"]["user"] == "ada"


def test_only_nodes_may_forward_calls_for_a_client(served: Served) -> None:
    caller = m.ForwardedClient("root", ("*",), ("admin",), "", None)
    with pyesdb.open(served.url(0)) as db:
        token = operations.add_token(db, "ada", stores=["tenant-1"], may=["read"])
    address = Address(
        (("127.0.0.1", served.servers[0].port),), Secret(token), None, tls=False, tls_ca=None
    )
    from pyesdb.client import database

    real = database.RemoteConnection
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(database, "RemoteConnection", lambda *args: real(*args, caller))
        with pytest.raises(AccessDenied, match="only the nodes of a cluster"):
            open_server(address, 15, read_only=False)


def test_calls_are_forwarded_until_the_node_has_copied_the_store(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    copying = threading.Event()
    real = replica_files._fetch_replica

    def fetch(node: Any, *args: Any, **options: Any) -> None:
        if node is node_of(served.nodes.databases[2]):
            assert copying.wait(LONGEST_S)
        real(node, *args, **options)

    with pyesdb.open(served.url(0)) as db, pyesdb.open(served.url(2)) as there:
        db.create_store("shop").append("s", NewEvent("E"))
        monkeypatch.setattr(replica_files, "_fetch_replica", fetch)
        db.copy_store("shop", "again")
        served.nodes.catch_up()  # a node that learns of the store by a call makes its copy for it
        again = there.store("again")
        again.append("s", NewEvent("E"))
        assert len(list(again.read("s"))) == 2
        copying.set()


def test_deadlines_apply_while_another_node_is_unresponsive(served: Served) -> None:
    with pyesdb.open(served.url(0)) as db:
        store = db.create_store("shop")
        served.halt(0)
        store.append("s", NewEvent("E", 0))
        for way in served.ways:
            way.hold()
        began, event = time.monotonic(), NewEvent("E", 1)
        with pytest.raises(pyesdb.OutcomeUnknown) as caught:
            store.append("s", event, timeout=0.5)
        assert time.monotonic() < began + 10
        for way in served.ways:
            way.release()
        # the other node gets the call together with its withdrawal, so it may or may not store it
        assert store.append("s", event, command_id=caught.value.command_id).version == 1
        assert store.outcome(caught.value.command_id)
        assert [event.json() for event in store.read("s", consistency="linearizable")] == [0, 1]


def test_other_nodes_store_events_while_the_disk_of_one_is_full(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(import_module("pyesdb.server.calls.service"), "_CHECK_S", 0.1)
    with pyesdb.open(served.url(0)) as db:
        store = db.create_store("shop")
        store.append("s", NewEvent("E", 0))
        applier: Any = node_of(served.nodes.databases[0]).runtime("shop").applier
        real, refused = applier.deliver, threading.Event()

        def full(entry: Any) -> Any:
            refused.set()
            raise pyesdb.DiskFull("no space is left")

        monkeypatch.setattr(applier, "deliver", full)
        for number in range(1, 4):
            assert store.append("s", NewEvent("E", number)).version == number
        assert refused.wait(LONGEST_S)
        assert [event.json() for event in store.read("s")] == [*range(4)]
        monkeypatch.setattr(applier, "deliver", real)
        here = served.nodes.databases[0].store("shop")
        until(lambda: reaches(here.version("s"), 3))


def test_other_nodes_wake_a_store_while_the_catalog_of_one_cannot_be_written(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first append halts the catalog, and the later calls find it halted."""
    with pyesdb.open(served.url(0), timeout=LONGEST_S) as db, monkeypatch.context() as patch:
        first, second = db.create_store("first"), db.create_store("second")
        assert not first.exists("s")
        served.nodes.catch_up()

        def full(_: object) -> None:
            raise pyesdb.DiskFull("no space is left")

        patch.setattr(node_of(served.nodes.databases[0]).system.applier, "deliver", full)
        assert first.append("s", NewEvent("E", 1)).version == 0
        assert second.append("s", NewEvent("E", 2)).version == 0
        assert second.read("s", consistency="linearizable").first().json() == 2

        served.halt(1, "second")  # node 0 must send its forwarded call back
        monkeypatch.setattr(forwarding.PeerTracker, "order_nodes", by_port_of(served, 0))
        with pyesdb.open(served.url(1), timeout=LONGEST_S) as other:
            assert other.store("second").append("s", NewEvent("E", 3)).version == 1


def test_an_unwritable_store_occupies_no_thread(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a full disk, a node has more such stores than threads that apply entries."""
    monkeypatch.setattr(nodes.replications[0], "_pool", ThreadPoolExecutor(1))
    here, there, _ = nodes.databases
    for name in "full", "shop":
        here.create_store(name).append("s", NewEvent("E"))
    runtime = node_of(here).runtime("full")

    def full(*_: object) -> None:
        raise pyesdb.DiskFull("no space is left")

    with monkeypatch.context() as patch:
        patch.setattr(runtime.applier, "deliver", full)
        patch.setattr(runtime.applier, "begin", full)
        nodes.catch_up()
        there.store("full").append("s", NewEvent("E"))
        until(lambda: runtime.health.is_halted)
        assert here.store("shop").append("s", NewEvent("E"), timeout=LONGEST_S).version == 1
    until(lambda: not runtime.health.is_halted and reaches(here.store("full").version("s"), 1))


def halt_catalog(served: Served, node: int, patch: pytest.MonkeyPatch) -> None:
    def full(_: object) -> None:
        raise pyesdb.DiskFull("no space is left")

    system = node_of(served.nodes.databases[node]).system
    patch.setattr(system.applier, "deliver", full)
    served.nodes.databases[node - 1].create_store("halting")
    until(lambda: system.health.is_halted)


def test_a_node_with_a_halted_catalog_answers_for_a_store_that_only_it_hosts(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pyesdb.open(served.url(0), timeout=LONGEST_S) as db:
        db.create_store("shop", replicas=1).append("s", NewEvent("E", 0))
        incarnation = node_of(served.nodes.databases[0]).catalog.get("shop").incarnation
    served.nodes.catch_up()
    (host,) = [n for n, one in enumerate(served.nodes.replications) if one.keeps(incarnation)]
    with pyesdb.open(served.url(host - 1), timeout=LONGEST_S) as db, monkeypatch.context() as patch:
        store = db.store("shop")
        halt_catalog(served, host, patch)
        assert store.append("s", NewEvent("E", 1)).version == 1
        assert [event.json() for event in store.read("s")] == [0, 1]


def by_port_of(served: Served, first: int) -> Any:
    """`PeerTracker.order_nodes`, with one node before all others."""
    real, port = forwarding.PeerTracker.order_nodes, served.ways[first].port
    return lambda *given: sorted(real(*given), key=lambda one: one.hosts[0][1] != port)


def test_a_client_that_does_not_read_gets_a_limited_number_of_answers(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Those of 500 queries would be 50 MB."""
    monkeypatch.setattr(limits, "CLIENT_UNREAD_BYTES_MAX", 1 << 20)
    with pyesdb.open(served.url(0)) as db:
        store = db.create_store("shop")
        store.append("s", [NewEvent("E", {"text": "x" * 1000}) for _ in range(1000)])
        last_entry(served.nodes, "shop")  # a late copy would give small answers
        served.halt(0)
        number = node_of(served.nodes.databases[0]).runtime("shop").incarnation
        query = codec.encode_query(q.ReadAll())
        calls = [m.Call(n, "query", "shop", number, 60_000, query) for n in range(1, 501)]
        with raw(served.servers[0], SECRET, max_queue=1) as client:
            client.send(m.frame([HELLO]))
            client.send(m.frame([m.encode(call) for call in calls]))

            def is_waiting() -> bool:
                """That may end again, until the buffers of the sockets are full."""
                found = [
                    (one.sender, one.caller._router.forwarder)
                    for one in served.servers[0].sessions
                    if one.caller._router
                ]
                waiting = [(out, other) for out, other in found if other._queries and out.is_slow]
                assert all(out._unread_bytes < 10 << 20 for out, _ in waiting)
                return any(not other._in_flight for _, other in waiting)

            until(is_waiting)
            answered: set[int] = set()
            while len(answered) < len(calls):
                found = m.from_server(client.recv(decode=False))
                answered |= {each.n for each in found if isinstance(each, m.Answer)}


def test_forwarding_stops_when_its_client_disconnects() -> None:
    def silent(_: int | None) -> list[Address]:
        return [Address((("127.0.0.1", 1),), Secret(PEER), None, tls=False, tls_ca=None)]

    async def leave() -> None:
        forwarder = Forwarder(PeerTracker(silent), Identity("ada"))
        ended = asyncio.get_running_loop().create_future()
        found = ForwardedCall(
            forwarder,
            silent(5),
            m.Call(1, "command", "shop", 5, 600_000, b""),
            600,
            lambda *answer: ended.set_result(answer),
            lambda *_: None,
            patient=True,
        )
        found.start()
        forwarder.close()
        _, _, error = await asyncio.wait_for(ended, LONGEST_S / 2)
        assert isinstance(error, pyesdb.Unavailable)

    asyncio.run(leave())


def test_requests_about_the_files_of_one_node_are_not_forwarded() -> None:
    assert a.RemoveStore("shop", missing_ok=True, purge=False).may_be_forwarded()
    assert not a.SetCopyAside("shop", 5).may_be_forwarded()
    assert not a.RecoverLogs().may_be_forwarded()

"""The state of a lagging or halted replica does not pass for the current state."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import Any
from unittest.mock import AsyncMock, patch
from uuid import uuid4

import pytest

import pyesdb
from pyesdb import Decider, NewEvent, select
from pyesdb.cluster.members import Member, cluster_of
from pyesdb.cluster.peers import Peers
from pyesdb.embedded.database import node_of
from pyesdb.model.access import Secret
from pyesdb.server.calls import forwarding
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.placement import LONGEST_S
from tests.support.cluster.served import PEER, Served

pytestmark = pytest.mark.slow

BALANCE = Decider(initial=int, evolve=lambda balance, event: balance + event.json())


@pytest.fixture
def served(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> Iterator[Served]:
    monkeypatch.setattr(forwarding, "CONNECT_S", LONGEST_S)
    nodes.databases[2].create_store("shop").append("s", NewEvent("E", 0))
    for database in nodes.databases:
        node_of(database).runtime("shop").catch_up(LONGEST_S)
    with ExitStack() as stack:
        yield Served(nodes, stack)


@contextmanager
def lagging(replica: Any) -> Iterator[None]:
    """Let a replica apply no entry until it proposes one itself."""
    replica.catch_up(LONGEST_S)
    deliver, propose, proposed = (
        replica.applier.deliver,
        replica.queue.follower.log.propose,
        threading.Event(),
    )
    with (
        patch.object(replica.applier, "deliver", lambda entry: proposed.wait() and deliver(entry)),
        patch.object(
            replica.queue.follower.log, "propose", lambda batch: proposed.set() or propose(batch)
        ),
    ):
        try:
            yield
        finally:
            proposed.set()


def handle_sync(url: str, *arguments: Any, **options: Any) -> Any:
    with pyesdb.open(url, timeout=LONGEST_S) as db:
        return db.store("shop").handle(BALANCE, *arguments, **options)


def handle_async(url: str, *arguments: Any, **options: Any) -> Any:
    async def handle() -> Any:
        async with pyesdb.open_async(url, timeout=LONGEST_S) as db:
            return await db.store("shop").handle(BALANCE, *arguments, **options)

    return asyncio.run(handle())


@pytest.mark.parametrize("run", [handle_sync, handle_async])
def test_a_decision_on_a_lagging_node_is_about_the_current_state(served: Served, run: Any) -> None:
    store = served.nodes.databases[2].store("shop")
    replica = node_of(served.nodes.databases[0]).runtime("shop")
    handle = partial(run, served.url(0))
    states: list[int] = []

    def withdraw(balance: int) -> NewEvent:
        states.append(balance)
        if balance < 100:
            raise ValueError(f"the balance is {balance}")
        return NewEvent("E", -100, tags=["t"])

    def withdraw_or_pass(balance: int) -> NewEvent | None:
        return withdraw(balance) if balance else states.append(balance)

    for target in "s", select.tags("t"):
        for decide in withdraw, withdraw_or_pass:
            with lagging(replica):
                store.append("s", NewEvent("E", 100, tags=["t"]))
                assert handle(target, decide).result.count == 1
    assert states == [0, 100] * 4

    with lagging(replica):  # the node has not seen the first call with this id
        store.append("repeated", NewEvent("E", 100))
        store.handle(BALANCE, "repeated", withdraw, command_id=(command_id := uuid4()))
        assert handle("repeated", withdraw, command_id=command_id).result.duplicate

    with lagging(replica):  # the client has its version from another node
        version = store.append("matched", NewEvent("E", 100)).version
        assert handle("matched", withdraw, expected=version).result.count == 1
    with lagging(replica):
        store.append("matched", NewEvent("E", 100))
        with pytest.raises(pyesdb.WrongExpectedVersion) as refused:
            handle("matched", withdraw, expected=0)
    assert refused.value.actual == 2

    states.clear()
    store.append("deleted", NewEvent("E", 7))
    with lagging(replica):  # a deletion keeps the version
        store.delete_stream("deleted")
        for _ in range(2):
            with pytest.raises(ValueError, match="the balance is 0"):
                handle("deleted", withdraw, retries=0)
    assert states == [7, 0, 0]

    outage = AsyncMock(side_effect=pyesdb.LeaderUnavailable("no majority"))
    with patch.object(type(replica), "catch_up_async", outage):
        assert handle("new", lambda _: NewEvent("E", 1)).state == 1
        outage.assert_not_called()
        with pytest.raises(pyesdb.Unavailable):
            handle("new", withdraw)


def test_reads_of_a_halted_replica_are_marked_stale_and_used_only_as_a_last_resort(
    served: Served,
) -> None:
    urls = [f"{served.url(node)}?consistency=local" for node in (0, 1)]
    with pyesdb.open(urls[0]) as first, pyesdb.open(urls[1]) as second:
        stores = first.store("shop"), second.store("shop")
        for node, store in enumerate(stores):
            assert (store.version("s"), store.info().stale_since) == (0, None)
            served.halt(node)
            assert store.info().stale_since is not None
        assert first.list_stores()["default"].stale_since is None
        served.nodes.databases[2].store("shop").append("s", NewEvent("E", 1))
        placement = served.nodes.replications[0].placement
        with patch.object(placement, "hosts", lambda _: tuple("abc")):  # it asks the second next
            assert stores[0].version("s") == 1
        served.halt(2)
        assert stores[1].version("s") == 0  # the last resort is the replica that is marked


def test_another_node_confirms_the_last_entry_of_a_store_only_after_a_barrier(
    served: Served,
) -> None:
    members = [
        Member(name, "127.0.0.1", server.port, 10 + number)
        for number, (name, server) in enumerate(zip("abc", served.servers, strict=True))
    ]
    cluster = cluster_of("shop", "a", members, "a secret of tests")
    replica = node_of(served.nodes.databases[2]).runtime("shop")
    last = replica.applier.newest_entry
    with closing(Peers(cluster, served.nodes.replications[0].placement)) as peers:
        peers._token = Secret(PEER)
        assert (peers.confirm("shop", replica.incarnation, LONGEST_S) or 0) > last
        outage = AsyncMock(side_effect=pyesdb.LeaderUnavailable("no majority"))
        with patch.object(type(replica), "catch_up_async", outage):
            assert peers.confirm("shop", replica.incarnation, LONGEST_S) is None


def test_a_long_load_on_a_lagging_node_stores_no_deleted_state(served: Served) -> None:
    store = served.nodes.databases[2].store("shop")
    store.append("s", [NewEvent("E", 100) for _ in range(5)])
    with lagging(node_of(served.nodes.databases[0]).runtime("shop")):
        store.delete_stream("s")
        store.append("s", NewEvent("E", 1))
        assert handle_sync(served.url(0), "s", lambda _: None, snapshot_every=2).state == 1

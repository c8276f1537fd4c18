"""A node that cannot follow the catalog serves no client, because it may have removed tokens."""

import os
import urllib.error
import urllib.request
from collections.abc import Iterator
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import pytest

import pyesdb
from pyesdb import DiskFull, NewerFormat, NewEvent, PyesdbError, StoreFailed, Unavailable
from pyesdb.cluster.admin.erasure import Erasure
from pyesdb.cluster.members import Member
from pyesdb.cluster.upkeep import catalog_periods, catalog_watch, sleeping
from pyesdb.cluster.upkeep.catalog_periods import CatalogPeriods
from pyesdb.cluster.upkeep.catalog_watch import CatalogWatch
from pyesdb.embedded.database import node_of
from pyesdb.engine.log.contract import State
from pyesdb.operations.access import add_token, remove_token
from pyesdb.server import health
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.peers import with_others
from tests.support.purging import begin_purge
from tests.support.server import tools
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow
SECRET = "secret-of-the-cluster"


class Watched:
    """Node c, its server, and the token of a client."""

    def __init__(self, nodes: Nodes, server: tools.Serving, terminated: list[int]) -> None:
        self.node = node_of(nodes.databases[2])
        self.server = server
        self.terminated = terminated
        self.token = add_token(nodes.databases[0], "app", stores=["*"], may=["read", "write"])
        nodes.catch_up()
        others = [Member(name, "127.0.0.1", 1, 2) for name in "ab"]
        self.watch = CatalogWatch(self.node, with_others(nodes, others))
        self.queue: Any = self.node.system.queue

    def status(self, path: str, token: str = "") -> int:
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.server.port}{path}",
            headers={"Authorization": f"Bearer {token}"},
        )
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with direct.open(request, timeout=60) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    def check_refuses(self) -> None:
        with pytest.raises(Unavailable, match="cannot follow the catalog"):
            pyesdb.open(self.server.url(self.token), timeout=5)
        assert self.status("/metrics", "a token that this node has missed") == 503
        assert self.status("/health/ready") == 503
        assert self.status("/metrics", SECRET) == 200


@pytest.fixture
def watched(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> Iterator[Watched]:
    monkeypatch.setattr(health, "CACHE_S", 0.0)
    monkeypatch.setattr(import_module("pyesdb.server.calls.service"), "_CHECK_S", 0.05)
    terminated: list[int] = []
    monkeypatch.setattr(catalog_watch, "terminate", terminated.append)
    with tools.serving(nodes.databases[2], cluster=SECRET) as server:
        yield Watched(nodes, server, terminated)


@pytest.mark.parametrize(
    ("error", "state", "said"),
    [
        (StoreFailed("other entries"), State.DIVERGED, "another history than its log"),
        (NewerFormat("an entry that cannot be decoded"), State.OPEN, "cannot be decoded"),
        (StoreFailed("entry 7 cannot be applied"), None, "cannot be applied"),
    ],
)
def test_a_node_exits_if_its_catalog_keeps_failing(
    watched: Watched, error: PyesdbError, state: State | None, said: str
) -> None:
    watched.watch.check()
    assert not watched.terminated
    if state is None:
        watched.queue.follower._stop(error)
    else:
        log = watched.queue.follower.log._stream
        log._connection.call_soon(log._fail, error, state)
    until(lambda: watched.node.system.health.is_halted)
    assert watched.status("/metrics", watched.token) == 503  # also before the next check
    for _ in range(2):
        watched.watch.check()
    assert watched.terminated == [os.getpid()]
    with pytest.raises(type(error), match=said):
        watched.watch.raise_fatal_error()
    with pytest.raises(type(error), match=said), watched.watch.running(has_log=True):
        pytest.fail("the node has started")


def test_clients_are_refused_while_the_catalog_cannot_be_written(
    nodes: Nodes, watched: Watched
) -> None:
    def full(_: object) -> None:
        raise DiskFull

    with pyesdb.open(watched.server.url(watched.token), timeout=60) as connected:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(type(watched.queue._applier), "deliver", only(watched, full))
            remove_token(nodes.databases[0], "app")
            until(lambda: not watched.server.sessions)
            watched.check_refuses()
            watched.watch.check()
        until(lambda: equals(watched.status("/metrics", watched.token), 401))
        with pytest.raises(pyesdb.Unauthenticated):
            connected.store().append("s", NewEvent("E"), timeout=60)
    assert (watched.status("/health/ready"), watched.terminated) == (200, [])


def only(watched: Watched, instead: Any) -> Any:
    """`Applier.deliver`, replaced for the catalog of the watched node."""
    applier = watched.queue._applier
    real = type(applier).deliver
    return lambda self, entry: instead(entry) if self is applier else real(self, entry)


def test_a_node_cut_off_from_the_catalog_log_serves_clients_until_a_token_is_removed(
    nodes: Nodes, watched: Watched
) -> None:
    def follows_after_a_check() -> bool:
        watched.watch.check()
        return watched.node.follows_catalog

    log = watched.queue.follower.log._stream
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(log, "_dispatch", lambda: None)  # no entry is delivered
        patch.setattr(catalog_watch, "ASK_S", 0.5)
        patch.setattr("pyesdb.engine.store.writing.proposer.GRACE_S", 0.0)
        add_token(nodes.databases[0], "new", stores=["*"], may=["read"])
        assert all(follows_after_a_check() for _ in range(3))
        remove_token(nodes.databases[0], "app")
        until(lambda: not follows_after_a_check())
        watched.check_refuses()
        patch.setattr(watched.watch._peers, "others", tuple)  # they fall silent
        assert not any(follows_after_a_check() for _ in range(2))
    log._connection.call_soon(log._dispatch)
    until(follows_after_a_check)
    assert (watched.status("/metrics", watched.token), watched.terminated) == (401, [])


def periods_of(nodes: Nodes, name: str) -> CatalogPeriods:
    """The periods as one node sees them. It asks only node b whether it has synced a `Close`."""
    number, others = nodes.names.index(name), [Member("b", "127.0.0.1", 1, 2)]
    node = node_of(nodes.databases[number])
    return CatalogPeriods(node, nodes.replications[number], with_others(nodes, others))


def purge_a_tenant(nodes: Nodes) -> None:
    nodes.databases[0].create_store("tenant", description="Some tenant")
    begin_purge(nodes.databases[0], "tenant")


def test_a_node_exits_if_the_others_have_deleted_its_stream(
    nodes: Nodes, watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    database, periods = nodes.databases[0], periods_of(nodes, "a")
    purge_a_tenant(nodes)
    nodes.catch_up()
    # no entry is delivered
    monkeypatch.setattr(watched.queue.follower.log._stream, "_dispatch", lambda: None)
    monkeypatch.setattr(watched.watch, "_differs_from", lambda _: False)
    until(
        lambda: (
            periods.drop_erased_texts() or node_of(database).system.applier.known.last_close.entry
        )
    )
    for _ in range(3):
        assert not periods.drop_erased_texts()
        watched.watch.check()
    assert not watched.terminated

    monkeypatch.setattr(sleeping, "AWAY_S", 0.0)
    until(periods.drop_erased_texts)
    until(lambda: watched.watch.check() or watched.terminated)
    with pytest.raises(Unavailable, match="too old: restart the node"):
        watched.watch.raise_fatal_error()

    monkeypatch.setattr(catalog_watch, "START_S", 0.0)
    starting = CatalogWatch(watched.node, with_others(nodes, ()))
    with pytest.raises(Unavailable, match="too old"), starting.running(has_log=True):
        pytest.fail("the node serves clients with the tokens of its old catalog")

    # If all logs are lost, the next start must copy the catalog, or recovery would lack this node.
    for stream in periods.names():
        periods.delete(stream)
    end = node_of(database).system.applier.known.last_close
    assert end.entry in nodes.replications[2].catalog_closes(0)


def test_a_node_that_cannot_follow_the_catalog_creates_no_stream(
    nodes: Nodes, watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    purge_a_tenant(nodes)
    nodes.catch_up()
    periods = periods_of(nodes, "c")
    # no entry is delivered
    monkeypatch.setattr(watched.queue.follower.log._stream, "_dispatch", lambda: None)
    monkeypatch.setattr(catalog_periods, "_ASK_S", 0.1)
    monkeypatch.setattr("pyesdb.engine.store.writing.proposer.GRACE_S", 0.0)
    for _ in range(2):
        with pytest.raises(Unavailable):
            periods.drop_erased_texts()
    assert periods.names() == [""]


def test_a_node_confirms_a_purge_only_after_it_has_applied_the_purge(
    nodes: Nodes, watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    others = [Member(name, "127.0.0.1", 1, 2) for name in "ab"]
    server: Any = SimpleNamespace(cluster=SimpleNamespace(others=others))
    erasure = Erasure(watched.node, server, nodes.replications[2], with_others(nodes, others))
    for step in "_require_all_nodes", "_erase_everywhere":  # they do not examine the catalog's log
        monkeypatch.setattr(erasure, step, lambda *_: None)
    log = watched.queue.follower.log._stream
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(log, "_dispatch", lambda: None)  # no entry is delivered
        patch.setattr("pyesdb.cluster.admin.erasure.WAIT_S", 0.1)
        patch.setattr("pyesdb.engine.store.writing.proposer.GRACE_S", 0.0)
        purge_a_tenant(nodes)
        assert not erasure.finish_purge("tenant")
    log._connection.call_soon(log._dispatch)
    until(lambda: erasure.finish_purge("tenant"))
    assert "" not in periods_of(nodes, "a").names()

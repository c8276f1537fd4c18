"""A client of a node that does not keep its store, while that node or the others come and go."""

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.model.members import NodeHealth
from pyesdb.server.calls import forwarding
from pyesdb.server.calls.forwarding import CallRouter
from tests.support.cluster.served import Served
from tests.support.cluster.store_elsewhere import shop
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@contextmanager
def unreachable(served: Served, nodes: list[int]) -> Iterator[None]:
    """Other nodes cannot connect to these."""
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        for node in nodes:
            served.ways[node].target = deaf.getsockname()[1]
        yield
        for node in nodes:
            served.ways[node].target = served.servers[node].port


def test_a_call_continues_elsewhere_when_its_node_begins_to_stop(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, (first, second) = shop(served)
    stopped, real = served.servers[first].app.service, CallRouter.forward

    def forward(router: CallRouter, *args: Any) -> None:
        if router._client.shared is stopped.shared:
            stopped.shared.health.is_stopping = True
            for caller in stopped.callers:
                caller.observer.leave()
        real(router, *args)

    monkeypatch.setattr(CallRouter, "forward", forward)
    both = f"{served.url(first).rstrip('/')},127.0.0.1:{served.servers[second].port}"
    with pyesdb.open(both, timeout=60) as db:
        assert db.store("shop").append("s", NewEvent("E", 1)).version == 1
    assert stopped.shared.health.is_stopping


def test_a_call_waits_for_an_unreachable_host_instead_of_failing_on_another_node(
    served: Served,
) -> None:
    keeping, (own, _) = shop(served)
    way = served.ways[keeping[0]]
    with pyesdb.open(served.url(own), timeout=60) as db, ThreadPoolExecutor(1) as pool:
        with unreachable(served, keeping):
            before = way.connections
            call = pool.submit(lambda: db.store("shop").append("s", NewEvent("E", 1)))
            until(lambda: way.connections >= before + 2 or call.done())  # a second round
        assert call.result().version == 1


def test_a_call_whose_hosts_are_unreachable_fails_with_a_retryable_error(served: Served) -> None:
    keeping, (own, _) = shop(served)
    late = pytest.raises((pyesdb.LeaderUnavailable, pyesdb.DeadlineExceeded))
    with pyesdb.open(served.url(own)) as db, unreachable(served, keeping), late:
        db.store("shop").append("s", NewEvent("E", 1), timeout=0.5)


def test_a_backup_fails_early_when_no_node_with_a_replica_answers(
    served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding, "PATIENCE_S", 0.2)
    keeping, (own, _) = shop(served)
    refused = pytest.raises(pyesdb.LeaderUnavailable, match="has a replica of the store can")
    with pyesdb.open(served.url(own)) as db, unreachable(served, keeping), refused:
        db.backup_store("shop", tmp_path / "backup")


def test_forwarded_calls_avoid_a_node_that_has_an_outage(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    def append() -> int:
        """Return the node that has stored the event, once the follower has it too."""
        before = served.calls("append")
        position = store.append("s", NewEvent("E")).position
        assert next(follower).position == position
        until(lambda: any(served.calls("append")[node] > before[node] for node in keeping))
        return next(node for node in keeping if served.calls("append")[node] > before[node])

    monkeypatch.setattr(forwarding, "CONNECT_S", 60)
    keeping, (own, _) = shop(served)
    with (
        pyesdb.open(served.url(own), timeout=60) as db,
        (store := db.store("shop")).follow(after=1) as follower,
    ):
        first = append()
        service = served.servers[first].app.service
        callers = set(service.callers)
        service.report_health(NodeHealth(is_disk_stalled=True))
        until(lambda: not callers & service.callers)
        assert first not in [append() for _ in range(10)]  # also after the reconnect
        for node in keeping:
            served.servers[node].app.service.report_health(NodeHealth(is_cut_off=True))
        assert store.version("s") == 11

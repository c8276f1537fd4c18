"""A restore or a copy is sent again, to a node that finds it in the catalog."""

import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from pyesdb import Unavailable
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.engine.store.reading import answers
from pyesdb.model.calls import administration as a
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.placement import having, hosts
from tests.support.cluster.restored_store import shop
from tests.support.server.repeated_requests import answer, carrying_out
from tests.support.waiting import until

pytestmark = pytest.mark.slow

POLLS = 10
"""A thread that has checked so often whether a node has a copy is waiting for one."""


class SlowCopies:
    """Nodes get no copy from another one until `go` is set."""

    def __init__(self, nodes: Nodes, patch: pytest.MonkeyPatch) -> None:
        self.nodes = nodes
        self.go = threading.Event()
        self.pool = ThreadPoolExecutor(2)
        self._polls: Counter[int] = Counter()
        fetch, is_here = nodes.fetch, replica_files.is_here

        def slow(*args: Any, **options: bool) -> None:
            assert self.go.wait(60)
            fetch(*args, **options)

        def counted(*args: Any) -> bool:
            self._polls[threading.get_ident()] += 1
            return is_here(*args)

        patch.setattr(nodes, "fetch", slow)
        patch.setattr(replica_files, "is_here", counted)

    def send_twice(self, request: a.Request[Any]) -> Future[set[str]]:
        """Send a request to the two nodes that would not keep the only copy of its store.

        Returns when the second one waits or has answered. Its result: the nodes that have the store
        at that answer.
        """
        nodes = self.nodes
        nodes.catch_up()
        incarnation = node_of(nodes.databases[0]).system.ask(answers.head) + 1
        _, *names = nodes.replications[0].placement.pick_log_hosts(incarnation, 3)
        first, second = [nodes.databases[nodes.names.index(name)] for name in names]
        self.pool.submit(carrying_out(first, request))
        catalogs = node_of(first).catalog, node_of(second).catalog
        until(lambda: all(getattr(catalog.get("new"), "ready", False) for catalog in catalogs))
        threads: list[int] = []

        def again() -> set[str]:
            threads.append(threading.get_ident())
            answer(second, request, carrying_out(second, request), again=True)
            return having(nodes, "new")

        found = self.pool.submit(again)
        until(lambda: found.done() or any(self._polls[one] >= POLLS for one in threads))
        return found


@pytest.fixture
def slow(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> Iterator[SlowCopies]:
    made = SlowCopies(nodes, monkeypatch)
    with made.pool:
        yield made
        made.go.set()


def test_a_repeated_copy_request_is_answered_only_after_a_majority_has_the_copy(
    nodes: Nodes, slow: SlowCopies
) -> None:
    shop(nodes, 3)
    answered = slow.send_twice(a.CopyStore("shop", "new", None, None))
    slow.go.set()
    assert len(answered.result(60)) >= 2


def test_a_repeated_restore_is_answered_only_after_the_hosts_have_the_store(
    nodes: Nodes, slow: SlowCopies, tmp_path: Path
) -> None:
    shop(nodes, 1).backup_store("shop", tmp_path / "backup")
    answered = slow.send_twice(a.RestoreBackup(tmp_path / "backup", "new"))
    slow.go.set()
    assert answered.result(60) >= hosts(nodes, "new")


def test_a_copy_that_exists_on_only_one_node_is_not_reported_as_done(
    nodes: Nodes, slow: SlowCopies, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_files, "REPLICAS_S", 0.0)
    shop(nodes, 3)
    with pytest.raises(Unavailable, match="too few nodes have a replica"):
        slow.send_twice(a.CopyStore("shop", "new", None, None)).result(60)


def test_a_copy_does_not_wait_for_replicas_of_a_store_removed_meanwhile(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    database = shop(nodes, 3)

    def removed_meanwhile(*_: Any) -> None:
        database.remove_store("new")
        raise Unavailable("the other nodes have no copy")

    monkeypatch.setattr(nodes, "wait_for_replicas", removed_meanwhile)
    database._backend.administer(a.CopyStore("shop", "new", None, None))
    assert "new" not in database.list_stores()

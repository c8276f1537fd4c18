"""A majority of the nodes makes logs, and these get their other replicas later."""

import shutil
from contextlib import closing, suppress
from functools import partial
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, Unavailable
from pyesdb.cluster.logs import new_streams
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.nats.connection import NO_SERVERS, NO_STREAM, StreamError
from pyesdb.cluster.nats.replies import StreamInfo
from pyesdb.cluster.placement import Placement
from pyesdb.cluster.upkeep.moving_logs import pick_drained_server, plan_next_change
from pyesdb.operations.cluster import describe
from tests.support.cluster.answers import Answers
from tests.support.cluster.moving import moving
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.cluster.zones import log, placed
from tests.support.waiting import until


class Servers(Answers):
    """JetStream with so many servers that can get a replica."""

    def __init__(self, count: int) -> None:
        super().__init__()
        self.count = count
        self.made: list[int] = []
        """The number of replicas of each stream."""

    async def ask(self, what: str, body: Any = None, timeout_s: float = 0) -> dict[str, Any]:
        del timeout_s
        if what.startswith("STREAM.INFO"):
            raise StreamError("stream not found", number=NO_STREAM)
        if body["num_replicas"] > self.count or body.get("placement"):
            raise StreamError("no suitable peers for placement", number=NO_SERVERS)
        self.made.append(body["num_replicas"])
        return {"config": body}


def make(logs: Replication, servers: Servers, replicas: int) -> None:
    """One attempt to make a log."""
    wanted = {"name": "pyesdb-3", "description": "the log of store shop", "num_replicas": replicas}
    servers.call(logs._new_streams._find_or_create("pyesdb-3", wanted), 60)


@pytest.mark.parametrize(
    ("zones", "replicas", "known"),
    [("   ", 3, 2), ("xyz", 3, 2), ("   ", 1, 2), ("     ", 5, 3), ("xxyyz", 5, 4)],
)
def test_a_new_log_gets_one_replica_on_each_available_server(
    zones: str, replicas: int, known: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(new_streams, "_SERVERS_S", 0.0)
    servers: Any = Servers(known)
    with closing(Replication(servers, placed(zones, replicas), servers)) as logs:
        logs.create("shop", 3)
    assert servers.made == [known]


@pytest.mark.parametrize(("replicas", "known"), [(3, 1), (5, 2)])
def test_no_log_is_created_on_a_minority(
    replicas: int, known: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(new_streams, "_SERVERS_S", 0.0)
    servers: Any = Servers(known)
    logs = Replication(servers, Placement("abcde", "a", replicas), servers)
    with closing(logs), pytest.raises(Unavailable, match=f"shop, which needs {known + 1} that"):
        make(logs, servers, replicas)
    assert servers.made == []


def test_only_the_first_log_waits_for_a_server_that_may_be_starting() -> None:
    servers: Any = Servers(2)
    with closing(Replication(servers, placed("   "), servers)) as logs:
        for _ in range(2):
            servers.count = 2
            with pytest.raises(Unavailable):
                make(logs, servers, 3)
            refusals = logs._new_streams._refusals
            refusals[3] = refusals[3]._replace(first=refusals[3].first - 60)
            make(logs, servers, 3)
            make(logs, servers, 3)
            servers.count = 3
            make(logs, servers, 3)
    assert servers.made == [2, 2, 3] * 2


def test_a_log_gains_replicas_as_nodes_return() -> None:
    def grown(stream: StreamInfo, placement: Placement, running: str) -> int | None:
        return (plan_next_change(stream, placement, running) or {}).get("num_replicas")

    for zones in "   ", "xyz":
        assert plan_next_change(log("ab", 2), placed(zones), "ab") is None
        assert grown(log("ab", 2), placed(zones), "abc") == 3
    five = placed("     ", 5)
    assert [grown(log("abc"), five, up) for up in ("abc", "abcd", "abcde")] == [None, 4, 5]
    assert grown(log("ab", 2), placed("     ", drained="de"), "abde") is None
    assert grown(log("abc"), placed("   "), "a") is None  # it never shrinks for missing nodes


def test_a_missing_replica_is_requested_only_after_its_node_returns() -> None:
    duty, node, asked = moving(placed("   "), lambda **_: [log("ab", 2)])
    server: Any = duty._server
    server.group.list_connected = lambda: {"b-1"}
    duty.move()
    assert (asked.call_count, node.system.catch_up.call_count) == (0, 0)
    server.group.list_connected = lambda: {"b-1", "c-1"}
    duty.move()
    assert asked.call_args.args[2]["num_replicas"] == 3


def test_a_log_with_only_two_replicas_is_not_moved_off_a_drained_node() -> None:
    for stream in log("ab", 2), log("ab", 3):
        stream.group.replicas[0].current = True
        assert pick_drained_server(stream, {"b"}) is None


# -- real nodes


class Running:
    """Nodes whose stores get numbered events."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.nodes = cluster.start()

    def stop(self, names: str) -> None:
        for name in names:
            self.nodes[name].stop()

    def start(self, names: str) -> None:
        self.nodes |= {name: self.cluster.begin(name) for name in names}
        for name in names:
            self.nodes[name].wait_until_ready()

    def append(self, node: str, store_id: str, number: int, **settings: Any) -> None:
        """Create the store if necessary, and append the event with this number."""
        with pyesdb.open(self.cluster.url(node), timeout=60) as db:

            def is_stored() -> bool:
                with suppress(Unavailable):
                    store = db.create_store(store_id, exist_ok=True, **settings)
                    store.append("s", NewEvent("E", number))
                    return True
                return False

            until(is_stored)
            events = db.store(store_id).read("s", consistency="linearizable")
            assert [event.json() for event in events] == [*range(number + 1)]

    def says(self, node: str, store_id: str, words: str) -> bool:
        """Whether the status of the cluster has these words about a store."""
        with pyesdb.open(self.cluster.url(node), timeout=60) as db:
            return any(words in store.problem for store in describe(db, store_id).stores)


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_store_that_is_created_without_one_node_survives_the_loss_of_another(
    cluster: Cluster,
) -> None:
    running = Running(cluster)
    wait_until_healthy(cluster.url("a"))
    until(lambda: len(list(cluster.folder.glob("*/log/**/streams/*-m*r3"))) >= 3)
    running.stop("c")
    running.append("a", "shop", 0)
    running.stop("b")
    running.start("c")
    running.append("c", "shop", 1)

    running.start("b")
    wait_until_healthy(cluster.url("a"))
    running.append("b", "shop", 2)


@pytest.mark.long
@pytest.mark.timeout(280)
def test_a_store_that_two_nodes_have_created_gets_its_third_replica(cluster: Cluster) -> None:
    running = Running(cluster)
    running.stop("cba")
    running.start("ab")
    running.append("a", "shop", 0, raft_group="own")
    until(lambda: running.says("a", "shop", "should have: start the nodes that are down"))

    running.start("c")
    wait_until_healthy(cluster.url("a"))
    running.stop("a")
    running.append("c", "shop", 1)


@pytest.mark.long
@pytest.mark.timeout(280)
def test_a_node_that_never_had_a_log_waits_for_the_stopped_node_that_has_it(
    cluster: Cluster,
) -> None:
    """That node may come back without its directory: the other one has every event."""
    running = Running(cluster)
    running.stop("c")
    running.append("a", "three-replicas", 0, raft_group="own")
    running.stop("ab")
    running.start("ab")
    running.append("a", "two-replicas", 0, raft_group="own")
    running.stop("ab")
    running.start("bc")
    running.append("c", "default", 0)
    for store_id in "three-replicas", "two-replicas":
        words = "no leader at the moment: if that lasts, start the nodes that are down"
        until(partial(running.says, "b", store_id, words))

    shutil.rmtree(cluster.folder / "a")
    running.start("a")
    for store_id in "three-replicas", "two-replicas":
        running.append("c", store_id, 1)
    wait_until_healthy(cluster.url("a"))

"""Copies and logs that are spread over zones."""

import dataclasses
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from pyesdb import NewEvent, RequestError, Unavailable
from pyesdb.cluster.admin.drain import count_stores_left
from pyesdb.cluster.logs.comparison import compare_replicas
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.logs.streams import get_incarnation, get_nodes, get_stream_key, is_moving
from pyesdb.cluster.nats.connection import NO_SERVERS, NO_STREAM, StreamError
from pyesdb.cluster.nats.replies import StreamInfo
from pyesdb.cluster.nats.supervisor import LogServer
from pyesdb.cluster.placement import Placement
from pyesdb.cluster.upkeep.moving_logs import LogMover, plan_next_change
from pyesdb.cluster.upkeep.zones import ZoneRecorder
from pyesdb.embedded.database import node_of
from pyesdb.engine.log.sharing import build_shared_key, is_shared, parse_replicas
from pyesdb.engine.node.lifecycle.nodes import set_drained, set_zone
from pyesdb.engine.node.replicas import reconciler
from pyesdb.model.calls.administration import CreateStore, DrainNode
from tests.support.cli.fixtures import run_here
from tests.support.cluster.answers import Answers
from tests.support.cluster.copies import are_equal
from tests.support.cluster.nodes import Nodes, start_log_servers
from tests.support.cluster.placement import FIVE, having, hosts
from tests.support.cluster.served import Served, overview
from tests.support.cluster.tenants import share
from tests.support.cluster.zones import excluding, log, placed
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow

STORES = range(1, 301)
Logs = dict[int, frozenset[str]]


def survives(nodes: Iterable[str], placement: Placement) -> bool:
    """Whether most of these nodes are left after the loss of any zone."""
    counts = Counter(placement.rules.zones[node] for node in nodes)
    return 2 * max(counts.values()) < counts.total()


# -- copies


def test_without_zones_the_placement_is_fixed() -> None:
    """The stored replicas are on these nodes, and all nodes must compute the same placement."""
    for zones in "     ", "vwxyz":
        found = ["".join(placed(zones).hosts(number)) for number in range(1, 9)]
        assert found == ["bce", "deb", "ead", "dac", "dcb", "bac", "bda", "cba"]


@pytest.mark.parametrize("zones", ["xyz", "xxyyz", "xxxyyzz", "xxxyyyz", "wwxxyyz", "xxxyyyzzz"])
def test_the_loss_of_a_zone_leaves_a_majority_of_replicas(zones: str) -> None:
    for copies in (3, 5) if len(zones) > 3 else (3,):
        placement = placed(zones, copies)
        assert placement.warnings() == ()
        assert survives(placement.pick_log_hosts(0, copies), placement)
        for number in STORES:
            assert len(set(placement.hosts(number))) == copies
            assert survives(placement.hosts(number), placement)


def test_the_replicas_of_a_zone_are_spread_over_its_nodes() -> None:
    placement = placed("xxyyz")
    counts = Counter(node for number in STORES for node in placement.hosts(number))
    assert counts["e"] == len(STORES)
    assert all(120 < counts[node] < 180 for node in "abcd")


def test_a_drained_node_moves_its_replicas_within_its_zone() -> None:
    before, after = placed("xxyyz"), placed("xxyyz", drained="a")
    for number in STORES:
        assert set(after.hosts(number)) == {*before.hosts(number), "b"} - {"a"}


@pytest.mark.parametrize(
    ("placement", "said"),
    [
        (placed("   "), ""),
        (placed("xxyyz", drained="ac"), ""),
        (placed("xxy"), "the loss of zone x, which has 2 of its 3 nodes"),
        (placed("xyyyz"), "the loss of zone y, which has 3 of its 5 nodes"),
        (placed("xyyyz", drained="bc"), "the loss of zone y, which has 3 of its 5 nodes"),
        (placed("xxyyz", drained="e"), "stores with 3 replicas do not survive"),
        (placed("xxxyyzz", 5, drained="df"), "stores with 5 replicas do not survive"),
        (placed("xyz", 1), "stores with one replica do not survive"),
        (placed("xxyyz", own=1), "stores with one replica do not survive"),
        (placed("xx y "), "no zone is known for c, e"),
    ],
)
def test_a_layout_that_would_not_survive_the_loss_of_a_zone_is_reported(
    placement: Placement, said: str
) -> None:
    assert [said in warning for warning in placement.warnings()] == [True] * bool(said)


# -- logs


def test_a_log_is_moved_only_if_the_zone_layout_requires_it() -> None:
    zones, drained = placed("xxyyz"), placed("xxyyz", drained="a")
    for nodes in "ace", "bde":
        assert plan_next_change(log(nodes), zones, FIVE) is None
    assert plan_next_change(log("abc"), zones, FIVE) in (excluding("ad"), excluding("bd"))
    assert plan_next_change(log("ace"), drained, FIVE) == excluding("ad")
    assert plan_next_change(log("ae", without="bd"), zones, "ade") == excluding("bc")
    assert plan_next_change(log("abc", desired={}), zones, FIVE) is None
    assert plan_next_change(log("abc"), placed("     "), FIVE) is None


def test_a_log_does_not_move_to_a_node_that_is_down() -> None:
    assert plan_next_change(log("abc"), placed("xxyyz"), "abcd") is None


def test_obsolete_placement_tags_are_removed() -> None:
    zones, cleared = placed("xxyyz", drained="a"), {"placement": None}
    assert plan_next_change(log("ace", without="ad"), zones, FIVE) == cleared
    assert plan_next_change(log("ace", without="bd"), placed("     "), FIVE) == cleared
    found = plan_next_change(log("ace", without="bd"), placed("xxyyz", 5), FIVE)
    assert found == {"num_replicas": 5, **cleared}


def test_the_status_reports_a_problem_until_a_log_is_spread_over_zones() -> None:
    rest: Any = None
    with closing(Replication(rest, placed("xxyyz"), rest)) as logs:
        found = logs.streams.list_sizes([log("ace"), log("abc"), log("abcde", 5)])
    said = [
        compare_replicas(("shop", 3), {}, [], one, "").problem.partition(":")[0] for one in found
    ]
    assert said == ["", "its log is not spread over the zones yet", ""]


def test_a_new_log_is_placed_on_its_hosts_or_elsewhere_if_they_are_down() -> None:
    answers: Any = Answers(
        StreamError("stream not found", number=NO_STREAM),
        StreamError("no suitable peers for placement", number=NO_SERVERS),
        {"config": {}},
    )
    placement = placed("xxyyz")
    Replication(answers, placement, answers).create("shop", 3)
    others = "".join(sorted(set(FIVE).difference(placement.hosts(3))))
    sent = [body["placement"] for body in answers.bodies[1:]]
    assert sent == [excluding(others)["placement"], None]


def shared_log(nodes: str, wanted: int) -> StreamInfo:
    stream = log(nodes, len(nodes))
    stream.whole_config["name"] = f"pyesdb-{build_shared_key('1', wanted)}"
    return stream


def test_a_shared_stream_gets_its_configured_replica_count_if_enough_nodes_exist() -> None:
    assert plan_next_change(shared_log("ace", 3), placed("xxyyz", own=5), FIVE) is None
    more = plan_next_change(shared_log("ace", 5), placed("xxyyz"), FIVE)
    fewer = plan_next_change(shared_log(FIVE, 5), placed("xxyyz", drained="a"), FIVE)
    assert [more, fewer] == [{"num_replicas": count, "placement": None} for count in (5, 3)]


def test_a_drain_waits_for_a_shared_stream_without_open_periods() -> None:
    node, logs = Mock(), Mock()
    node.catalog.records.return_value = {}
    node.catalog.nodes.return_value = {"d": Mock(drained=True)}
    node.periods.records.shared_streams.return_value = {build_shared_key("1", 3)}
    logs.streams.fetch_infos.side_effect = [
        [shared_log("abd", 3)],
        [],
        Unavailable(),
        [shared_log("abc", 3)],
    ]
    for count in 1, 1, 1, 0:
        assert count_stores_left(node, logs, {"d": []}, {0: Mock(nodes="abc")}, ()) == {"d": count}


def test_a_drain_waits_for_an_unresponsive_log_but_not_for_a_newly_created_store() -> None:
    node, logs = Mock(periods=None), {0: Mock(nodes="abc")}
    node.catalog.records.return_value = {"shop": Mock(incarnation=7, ready=True)}
    node.catalog.nodes.return_value = {"d": Mock(drained=True)}
    replication = Mock()
    replication.placement.hosts.return_value = "abc"
    assert count_stores_left(node, replication, {"d": []}, logs, {7}) == {"d": 1}
    assert count_stores_left(node, replication, {"d": []}, logs, ()) == {"d": 0}


@pytest.mark.parametrize(("drained_at", "left"), [(9, 2), (8, 1), (6, 0)])
def test_a_drain_of_a_stopped_node_does_not_count_stores_created_after_the_drain(
    drained_at: int, left: int
) -> None:
    node, replication = Mock(periods=None), Mock()
    node.catalog.records.return_value = {"shop": Mock(incarnation=7, ready=True)}
    node.catalog.nodes.return_value = {"d": Mock(drained=True, position=drained_at)}
    replication.placement.hosts.return_value = "abc"
    logs = dict.fromkeys([0, 7], Mock(nodes="abc"))
    assert count_stores_left(node, replication, {}, logs, {7}, trash={8}) == {"d": left}


# -- nodes


@pytest.fixture(scope="module")
def servers(program: Path) -> Iterator[list[LogServer]]:
    del program  # nats-server, which it skips without
    with ExitStack() as stack:
        yield start_log_servers(FIVE, stack)


class Five:
    """Five nodes, each with a log server of its own."""

    def __init__(self, nodes: Nodes, servers: list[LogServer]) -> None:
        self.nodes = nodes
        self.all = [node_of(database) for database in nodes.databases]
        self.placement: Placement = nodes.replications[0].placement
        self._moving = [
            LogMover(server, replication, node)
            for server, replication, node in zip(servers, nodes.replications, self.all, strict=True)
        ]

    def logs(self) -> Logs:
        """The nodes of each log that answers; none for one that is moving or has no leader."""
        try:
            streams = self.nodes.replications[0].streams.fetch_infos()
        except Unavailable:  # during an election the list takes nearly all the time that it has
            return {}
        return {
            get_incarnation(one): get_nodes(one)
            if one.group.leader and not is_moving(one)
            else frozenset()
            for one in streams
        }

    def logs_when(self, true: Callable[[Logs], bool], *, move: bool = False) -> Logs:
        """All logs, once they are as wanted. A later list may lack one that elects a leader."""
        logs: Logs = {}

        def are_as_wanted() -> bool:
            nonlocal logs
            if move:
                time.sleep(0.1)  # each round is work for all servers
                for moving in self._moving:
                    moving.move()
            logs = self.logs()
            return len(logs) == 1 + len(self.all[0].catalog.records()) and true(logs)

        until(are_as_wanted)
        return logs

    def move_until(self, true: Callable[[Logs], bool]) -> Logs:
        """Do the duty of all nodes until the logs are as wanted."""
        return self.logs_when(true, move=True)

    def move_shared_until(self, true: Callable[[Logs], bool]) -> Logs:
        """Like `move_until`, for the shared streams, by the replica counts in their keys."""
        while True:
            time.sleep(0.1)
            for moving in self._moving:
                moving.move()
            with suppress(Unavailable):
                streams = self.nodes.replications[0].streams.fetch_infos(whole=True)
                nodes = {get_stream_key(stream): get_nodes(stream) for stream in streams}
                logs = {parse_replicas(key): nodes[key] for key in filter(is_shared, nodes)}
                if not any(map(is_moving, streams)) and true(logs):
                    return logs

    def wake(self, store_id: str) -> None:
        """Write to a store, because a new store has no stream."""
        self.nodes.catch_up()
        host = self.nodes.databases[FIVE.index(min(hosts(self.nodes, store_id)))]
        host.store(store_id).append("wake", NewEvent("E"), timeout=60)

    def wait_for_replicas(self, *store_ids: str) -> None:
        until(lambda: all(equals(having(self.nodes, s), hosts(self.nodes, s)) for s in store_ids))


@pytest.fixture
def five(
    data_dir: Path, servers: list[LogServer], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Five]:
    monkeypatch.setattr(reconciler, "_RETRY_S", 0.1)
    nodes = Nodes(data_dir, FIVE, servers)
    nodes.open()
    cluster = Five(nodes, servers)
    cluster.wake("default")
    yield cluster
    nodes.discard()
    for server in servers:
        server.set_draining(yes=False)


def test_replicas_and_logs_follow_the_zones(five: Five, servers: list[LogServer]) -> None:
    def spread(logs: Logs) -> bool:
        return all(sorted(zones[node] for node in nodes) == [*"xyz"] for nodes in logs.values())

    def append(number: int) -> None:
        for name in names:
            host = five.nodes.databases[FIVE.index(min(hosts(five.nodes, name)))]
            assert host.store(name).append("s", NewEvent("E", number)).version == number

    first, names = five.nodes.databases[0], [f"shop-{number}" for number in range(2)]
    for name in names:
        first._backend.administer(CreateStore(name, {}))
    append(0)
    at_first = five.move_until(lambda logs: all(logs.values()))
    # two replicas of the catalog's log get into one zone
    order = sorted(FIVE, key=at_first[0].__contains__, reverse=True)
    zones = dict(zip(order, "xxyyz", strict=True))
    for server, node in zip(servers, five.all, strict=True):
        cluster = dataclasses.replace(server.cluster, zone=zones[server.cluster.node])
        ZoneRecorder(cluster, five.placement, node).record()
    five.nodes.catch_up()
    before = five.move_until(spread)
    five.wait_for_replicas(*names)
    assert all(survives(having(five.nodes, name), five.placement) for name in names)
    append(1)

    # No log is moved here: these streams are created in the right place.
    first._backend.administer(CreateStore("new", {}))
    five.wake("new")
    source = five.nodes.databases[FIVE.index(min(hosts(five.nodes, "default")))]
    source.copy_store("default", "copy")
    five.nodes.catch_up()
    after = five.logs_when(lambda logs: len(logs) == len(before) + 2 and all(logs.values()))
    assert spread(after)
    copy = five.all[0].catalog.records()["copy"].incarnation
    assert after[copy] == set(five.placement.hosts(copy))  # a first stream follows its store

    gone = min(node for node in before[0] if zones[node] == "x")
    set_drained(five.all[0], gone, drained=True)
    five.move_until(lambda logs: spread(logs) and not any(gone in one for one in logs.values()))
    five.wait_for_replicas(*names)
    append(2)


def test_changing_the_replicas_setting_moves_the_replicas_and_the_log(five: Five) -> None:
    def arrive(count: int) -> None:
        """Wait until copies and log are on so many nodes, then append."""
        five.nodes.catch_up()
        assert db.get_store_config("shop").replicas == count
        five.move_until(
            lambda logs: (
                len(logs[incarnation]) == len(logs[0]) == max(3, count)
                and equals(len({zones[node] for node in logs[incarnation]}), 3)
            )
        )
        five.wait_for_replicas("shop")
        assert len(having(five.nodes, "shop")) == count
        db.store("shop").append("s", NewEvent("E", count))

    zones, db = dict(zip(FIVE, "xxyyz", strict=True)), five.nodes.databases[0]
    for name, zone in zones.items():
        set_zone(five.all[0], name, zone)
    db.save_template("t", replicas=1)
    db._backend.administer(CreateStore("shop", {}, template="t"))
    incarnation = five.all[0].catalog.records()["shop"].incarnation
    (home,) = five.placement.hosts(incarnation)
    db = five.nodes.databases[FIVE.index(home)]
    five.wake("shop")
    arrive(1)
    db.save_template("t", replicas=5)
    arrive(5)
    with pytest.raises(RequestError, match=r"'shop' has 5 replicas.*lower its setting replicas"):
        overview(five.nodes).drain(DrainNode("a", drained=True))
    assert db.update_store("shop", replicas=3).origin("replicas") == "store"
    arrive(3)
    until(lambda: are_equal(five.nodes, "shop"))
    assert [event.json() for event in db.store("shop").read("s")] == [1, 5, 3]


@pytest.mark.parametrize("has_zones", [True, pytest.param(False, marks=pytest.mark.long)])
def test_shared_streams_follow_replica_counts_zones_and_a_drain(
    five: Five, has_zones: bool
) -> None:
    def append(number: int) -> None:
        five.nodes.catch_up()
        five.wait_for_replicas(*counts)
        for name in counts:
            store = five.nodes.databases[FIVE.index(min(hosts(five.nodes, name)))].store(name)
            assert store.append("s", NewEvent("E", number), timeout=60).version == number

    share(five.nodes)
    counts, backend = {"bank": 5, "shop": 3, "mill": 3}, five.nodes.databases[0]._backend
    for name, count in counts.items():
        backend.administer(CreateStore(name, {"replicas": count}))
    append(0)
    logs = five.move_shared_until(
        lambda logs: equals([len(logs.get(n, ())) for n in (3, 5)], [3, 5])
    )
    zones = dict(zip(sorted(FIVE, key=logs[3].__contains__, reverse=True), "xxyyz", strict=True))
    if has_zones:
        for name, zone in zones.items():
            set_zone(five.all[0], name, zone)
        logs = five.move_shared_until(
            lambda logs: equals(sorted(zones[n] for n in logs[3]), [*"xyz"])
        )
    append(1)
    five.nodes.databases[0].update_store("bank", replicas=3)
    gone = min(node for node in logs[3] if zones[node] == "x")
    set_drained(five.all[0], gone, drained=True)
    five.move_shared_until(
        lambda logs: all(len(on - {gone}) == len(on) == 3 for on in logs.values())
    )
    append(2)
    until(lambda: all(are_equal(five.nodes, name) for name in counts))


def test_the_status_shows_zones_and_their_warnings(
    five: Five, monkeypatch: pytest.MonkeyPatch
) -> None:
    def status(*more: str) -> Any:
        return run_here("cluster", "status", "--url", url, "--store", "none", *more)

    zones, last = dict(zip(FIVE, "xxyyz", strict=True)), "e"
    monkeypatch.setattr("pyesdb.cli.commands.cluster_members.POLL_S", 0.05)
    with ExitStack() as stack:
        url = Served(five.nodes, stack).url(0)
        assert "zone" not in status().out.lower()
        for name, zone in (*zones.items(), (last, "z")):
            set_zone(five.all[0], name, zone)
        (found,) = status("--json").documents
        assert {one["node"]: one["zone"] for one in found["nodes"]} == zones
        assert found["warnings"] == []
        drained = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            moved = pool.submit(five.move_until, lambda _: drained.is_set())
            answer = run_here("cluster", "drain", last, "--url", url)
            drained.set()
        moved.result()
        assert "stores with 3 replicas do not survive the loss of a zone" in answer.err
        set_zone(five.all[0], last, "")
        answer = status()
    assert f"warning: no zone is known for {last}" in answer.out
    assert (answer.code, answer.out.splitlines()[2].split()[-1]) == (0, "ZONE")
    events = [one for one in five.nodes.databases[0].audit() if one.stream == f"$zone-{last}"]
    assert [event.json() for event in events] == [{"zone": "z"}, {"zone": ""}]


@pytest.mark.parametrize("zone", ["EU", "a,b", "a=x", "-a", "x" * 64, ""])
def test_a_bad_zone_is_refused(zone: str, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("a secret of these tests")
    answer = run_here(
        *("serve", "--data", str(tmp_path / "a"), "--cluster", "shop", "--node", "a"),
        *("--nodes", "a=127.0.0.1", "--cluster-secret-file", str(tmp_path / "secret")),
        f"--zone={zone}",
    )
    assert answer.code == 2
    assert ("The name of a zone must match" if zone else "The value is empty") in answer.err
    assert not (tmp_path / "a").exists()

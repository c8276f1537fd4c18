"""Logs and their leaders spread over added nodes, against a model of JetStream."""

from collections import Counter
from itertools import chain, repeat
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from pyesdb.cluster.admin import status
from pyesdb.cluster.logs.comparison import compare_replicas
from pyesdb.cluster.logs.streams import LogSize, get_nodes
from pyesdb.cluster.nats.replies import StreamInfo
from pyesdb.cluster.placement import Placement
from pyesdb.cluster.upkeep import balancing
from pyesdb.cluster.upkeep.moving_logs import plan_next_change
from pyesdb.engine.log.periods import FIRST, LogRecord, Period
from pyesdb.engine.log.sharing import SharedList, build_shared_key
from tests.support.cluster.moving import moving
from tests.support.cluster.zones import excluding, log, placed


class JetStream:
    """Logs that move at once. Each is the names of its nodes, beginning with the leader."""

    def __init__(self, placement: Placement, logs: list[str], patch: pytest.MonkeyPatch) -> None:
        self.logs = {f"pyesdb-{number}": nodes for number, nodes in enumerate(logs)}
        self.placement, self.is_healthy, self.now, self.steps = placement, True, 0.0, 0
        self.first: StreamInfo | None = None
        """Replaces the description of the first log."""
        this: Any = self
        self.streams = self
        self.full: set[str] = set()
        self.full_servers = SimpleNamespace(nodes=lambda: self.full)
        self.records = SimpleNamespace(listed=SharedList())
        self.obeys = True
        patch.setattr(balancing, "time", SimpleNamespace(monotonic=lambda: self.now))
        self._balancer = balancing.LogBalancer(this, lambda: self.is_healthy)

    def run(self, seconds: int) -> int:
        """Return the number of steps so far."""
        for _ in range(seconds):
            self._balancer.balance()
            self.now += 1
        return self.steps

    def fetch_infos(self, *, whole: bool) -> list[StreamInfo]:
        assert whole
        infos = [log(nodes, len(nodes)) for nodes in self.logs.values()]
        for info, name in zip(infos, self.logs, strict=True):
            info.whole_config["name"] = name
        return [self.first or infos[0], *infos[1:]]

    def call_api(self, _verb: str, name: str, body: dict[str, Any]) -> None:
        self.steps += 1
        if not self.obeys:
            return
        old, wish = self.logs[name], body["placement"]
        if "preferred" in wish:
            leader, nodes = wish["preferred"][0], set(old)
        else:
            leader, nodes = old[0], set(self.placement.nodes) - {tag[-1] for tag in wish["tags"]}
        assert leader in nodes
        assert len(nodes) == len(old) <= len(nodes & set(old)) + 1
        self.logs[name] = leader + "".join(sorted(nodes - {leader}))


def on_three(count: int, seed: int = 0) -> list[str]:
    random = Random(seed)
    return ["".join(random.sample("abc", 3)) for _ in range(count)]


@pytest.mark.parametrize(("size", "count"), [(5, 25), (5, 32), (5, 34), (7, 50)])
@pytest.mark.parametrize("seed", range(4))
def test_replicas_and_leaders_end_within_a_fifth_of_even(
    monkeypatch: pytest.MonkeyPatch, size: int, count: int, seed: int
) -> None:
    cluster = JetStream(placed(" " * size), on_three(count, seed), monkeypatch)
    catalog = cluster.logs["pyesdb-0"]
    assert cluster.run(100) == cluster.run(70)
    logs = cluster.logs.values()
    for counts in Counter("".join(logs)), Counter(nodes[0] for nodes in logs):
        average = counts.total() / size
        assert all(abs(counts[node] - average) <= average / 5 for node in cluster.placement.nodes)
    assert cluster.logs["pyesdb-0"] == catalog


def test_logs_spread_only_within_their_zones(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = JetStream(placed("xyzxy"), on_three(30), monkeypatch)
    cluster.run(100)
    zones = cluster.placement.rules.zones
    assert all({zones[node] for node in nodes} == set("xyz") for nodes in cluster.logs.values())
    assert min(Counter("".join(cluster.logs.values())).values()) >= 13


def test_a_drained_node_gets_no_log(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = JetStream(placed("     ", drained="d"), on_three(20), monkeypatch)
    cluster.run(100)
    assert set("".join(cluster.logs.values())) == set("abce")


def test_nothing_moves_until_all_nodes_have_been_healthy_for_a_while(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = JetStream(placed("     "), on_three(20), monkeypatch)
    cluster.is_healthy = False
    assert cluster.run(100) == 0
    cluster.is_healthy = True
    assert cluster.run(int(balancing.STABLE_S)) == 0
    assert cluster.run(1) == balancing.STEPS_MAX


def test_nothing_moves_while_a_log_server_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = JetStream(placed("     "), on_three(20), monkeypatch)
    cluster.full = {"e"}
    assert cluster.run(40) == 0


def test_steps_without_effect_are_repeated_only_after_a_pause(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = JetStream(placed("     "), on_three(20), monkeypatch)
    cluster.obeys = False
    assert cluster.run(int(balancing.STABLE_S + balancing.BALANCED_S)) == balancing.STEPS_MAX
    assert cluster.run(5) == 2 * balancing.STEPS_MAX


def test_no_log_moves_to_offset_shared_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = JetStream(placed("     "), ["abc", "bcd", "cde", "dea", "eab"], monkeypatch)
    cluster.logs |= {f"pyesdb-{build_shared_key(str(number), 3)}": "abc" for number in range(9)}
    assert cluster.run(40) == 0


WELL = LogSize("shop", 3, first=1, last=5, bytes=0, began=0, leader="a")


def describe(
    patch: pytest.MonkeyPatch, *listings: list[LogSize], period: Period = FIRST
) -> tuple[list[str], float]:
    """The problems of the logs 3 and 4 in a status, and how long it has waited.

    JetStream gives these listings in turn, and repeats the last.
    """
    pauses = list[float]()
    patch.setattr(
        status, "time", SimpleNamespace(monotonic=lambda: sum(pauses), sleep=pauses.append)
    )
    streams = Mock(get_record=lambda _: LogRecord(periods=(period,), last=None))
    streams.list_sizes.side_effect = chain(listings, repeat(listings[-1]))
    logs = status.list_settled_logs(streams, {3: period, 4: period}, status.SETTLE_S)
    stores = [compare_replicas(("", n), {}, [], logs.get(n), "it has no log") for n in (3, 4)]
    return [store.problem for store in stores], sum(pauses)


@pytest.mark.parametrize(
    "step",
    [{"is_moving": True, "is_crowded": True}, {"leader": ""}, {"late": {"d"}}, {"incarnation": 9}],
)
def test_the_status_waits_for_a_step_of_balancing_but_not_forever(
    monkeypatch: pytest.MonkeyPatch, step: dict[str, Any]
) -> None:
    other = WELL._replace(incarnation=4)
    first, second = [WELL._replace(**step), other], [WELL, other._replace(**step)]
    assert describe(monkeypatch, first, first, second) == (["", ""], 2 * status.RETRY_S)
    problems, waited_s = describe(monkeypatch, first)
    assert (list(map(bool, problems)), waited_s) == ([True, False], status.SETTLE_S)


def test_the_status_waits_for_a_step_of_a_shared_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    settled = [WELL._replace(incarnation=store, is_shared=True) for store in (3, 4)]
    electing = [size._replace(leader="") for size in settled]
    period = Period(build_shared_key("1", 3), 0)
    assert describe(monkeypatch, electing, settled, period=period) == (["", ""], status.RETRY_S)


def test_the_status_reports_a_full_log_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    full = WELL._replace(leader="", full=frozenset("a"))
    (problem, _), waited_s = describe(monkeypatch, [full, WELL._replace(incarnation=4)])
    assert ("is full" in problem, waited_s) == (True, 0)


def lagging() -> StreamInfo:
    stream = log("abc")
    stream.group.replicas[0].lag = 1000
    return stream


@pytest.mark.parametrize(
    "stream", [lagging(), log("abc", desired={}), log("ab", 2), log("ab"), log("abz")]
)
def test_nothing_moves_while_a_log_lacks_a_current_replica(
    monkeypatch: pytest.MonkeyPatch, stream: StreamInfo
) -> None:
    cluster = JetStream(placed("     "), on_three(20), monkeypatch)
    cluster.first = stream
    assert cluster.run(40) == 0


@pytest.mark.parametrize("placement", [placed("   "), Placement("abcde", "b", 3)])
def test_only_the_first_of_more_than_three_nodes_balances(
    monkeypatch: pytest.MonkeyPatch, placement: Placement
) -> None:
    assert JetStream(placement, ["abc"] * 20, monkeypatch).run(40) == 0


def test_shared_streams_that_age_stay_until_they_are_retired(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = JetStream(placed("     "), [], monkeypatch)
    cluster.logs = {f"pyesdb-{build_shared_key(str(number), 3)}": "abc" for number in range(9)}
    assert cluster.run(40) == 0


def test_lasting_shared_streams_are_spread_apart_from_the_other_logs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    own = ["abc", "bcd", "cde", "dea", "eab"]
    cluster = JetStream(placed("     "), own, monkeypatch)
    keys = tuple(build_shared_key(str(number), 3) for number in range(5))
    cluster.logs |= {f"pyesdb-{key}": "abc" for key in keys}
    cluster.records.listed = SharedList(1, keys, dict.fromkeys(keys))
    cluster.run(40)
    logs = list(cluster.logs.values())
    assert logs[:5] == own
    assert Counter("".join(logs[5:])) == dict.fromkeys("abcde", 3)
    assert sorted(nodes[0] for nodes in logs[5:]) == list("abcde")


def test_a_move_keeps_its_tags_until_it_has_ended() -> None:
    under_way, moved = log("abcd", without="ce", desired={}), log("abd", without="ce")
    assert plan_next_change(under_way, placed("     "), "abcde") is None
    assert plan_next_change(moved, placed("     "), get_nodes(moved)) == {"placement": None}


def desired(nodes: str, offline: str = "", **origin: Any) -> dict[str, Any]:
    peers = [{"name": f"{node}-1", "offline": node in offline} for node in nodes]
    return {"replicas": peers, "origin": origin}


@pytest.mark.parametrize(
    ("stream", "stopped", "is_cancelled"),
    [
        (log("abc", without="ce", desired=desired("abd")), "d", True),
        (log("abcd", without="ce", desired=desired("abd")), "d", True),
        (log("abcd", without="ce", desired=desired("abd", offline="d")), "", True),  # replaced
        (log("abcd", without="ce", desired=desired("abd")), "", False),
        (log("abcd", without="ce", desired=desired("abd")), "c", False),
        (log("abd", without="ce", desired=desired("abd")), "d", False),  # c has left already
        (log("abcd", desired=desired("abc")), "c", False),  # it was cancelled before
        (log("abcd", without="de", desired=desired("abc", **excluding("de"))), "c", False),
    ],
)
def test_a_move_is_cancelled_if_its_target_stops(
    stream: StreamInfo, stopped: str, *, is_cancelled: bool
) -> None:
    mover, _, call_api = moving(placed("     "), lambda **_: [stream])
    server: Any = mover._server
    server.group.list_connected = lambda: {f"{node}-1" for node in "bcde" if node != stopped}
    mover.move()
    assert [call.args for call in call_api.mock_calls] == [
        ("CANCEL_MOVE", "pyesdb-3")
    ] * is_cancelled

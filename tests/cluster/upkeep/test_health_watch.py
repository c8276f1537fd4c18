"""What nodes conclude from their heartbeats and disks. The test triggers each heartbeat."""

import asyncio
import errno
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from pyesdb import LeaderUnavailable
from pyesdb.cluster.members import cluster_of
from pyesdb.cluster.upkeep import health_watch, heartbeats
from pyesdb.cluster.upkeep.health_watch import CUT_OFF_BEATS, SLOW_BEATS, STALLED_BEATS, HealthWatch
from pyesdb.cluster.upkeep.heartbeats import MISSED_MAX
from pyesdb.model.members import NodeHealth
from tests.support.cluster.fixtures import SECRET, three

LONG = 3 * STALLED_BEATS


class Network:
    """Three watches. Nodes in `isolated` hear only themselves."""

    def __init__(self, folder: Path, runner: asyncio.Runner) -> None:
        self.isolated = self.full = ""
        self.health: dict[str, NodeHealth] = {}
        self.watches: dict[str, HealthWatch] = {}
        self._runner = runner
        self._handlers: dict[tuple[str, str], Any] = {}
        members = three()
        for name in "abc":
            connection: Any = Mock(
                publish=partial(self._publish, name),
                subscribe=partial(self._subscribe, name),
                start=lambda beating: beating.close(),
            )
            cluster = cluster_of("shop", name, members, SECRET)
            watch = HealthWatch(connection, cluster, [folder], lambda name=name: name in self.full)
            watch.heartbeats.start()
            watch.report_to(partial(self.health.__setitem__, name))
            self.watches[name] = watch

    def _subscribe(self, name: str, subject: str, handler: Any) -> None:
        self._handlers[name, subject] = handler

    async def _publish(self, sender: str, subject: str, data: bytes, _timeout_s: float) -> None:
        for name in "abc":
            if name == sender or not {name, sender} & set(self.isolated):
                await self._handlers[name, subject](SimpleNamespace(data=data))

    def beat(self, count: int) -> str:
        """Send heartbeats. Return the nodes that are then not ready."""
        for watch in [*self.watches.values()] * count:
            with suppress(EOFError):
                self._runner.run(watch.heartbeats._beat())
        return "".join(name for name, health in self.health.items() if health.problem)

    def sync(self, names: str, beats: int) -> str:
        """Let a sync of these nodes last some beats. Return the result of the last beat."""
        if not names:
            return self.beat(beats)
        unready: list[str] = []
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                health_watch, "write_synced", lambda *_: unready.append(self.sync(names[1:], beats))
            )
            self.watches[names[0]]._disk.probe()
        return unready[0]


@pytest.fixture
def network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Network]:
    monkeypatch.setattr(heartbeats, "asyncio", Mock(sleep=Mock(side_effect=EOFError)))
    with asyncio.Runner() as runner:
        network = Network(tmp_path, runner)
        assert (network.beat(0), network.beat(1)) == ("abc", "")
        yield network


def test_a_node_becomes_unready_only_after_it_stays_without_a_majority(network: Network) -> None:
    network.isolated = "c"
    assert network.beat(MISSED_MAX + 2) == ""
    assert [health.penalty for health in network.health.values()] == [1, 1, 2]
    assert network.beat(CUT_OFF_BEATS) == network.beat(LONG) == "c"
    network.isolated = ""
    assert network.beat(1) == ""


def test_a_node_whose_log_still_commits_is_not_cut_off(network: Network) -> None:
    network.isolated, check = "c", network.watches["c"]._check
    network.beat(LONG)
    with pytest.raises(LeaderUnavailable):
        check(Mock(), Mock(side_effect=LeaderUnavailable))
    assert network.beat(1) == "c"
    check(Mock(), Mock())
    assert network.beat(1) == ""


@pytest.mark.parametrize("absence", ["cut off", "unheard", "stalled", "paused"])
def test_a_node_that_returns_is_ready_after_it_has_compared_its_replicas(
    network: Network, monkeypatch: pytest.MonkeyPatch, absence: str
) -> None:
    comparison = Mock(is_finished=True)
    comparison.restart = lambda: setattr(comparison, "is_finished", False)
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(health_watch, "time", clock)
    network.watches["c"]._comparison = comparison
    assert network.beat(LONG) == ""
    if absence == "paused":
        clock.monotonic = lambda: MISSED_MAX + 1.0
    elif absence == "stalled":
        network.sync("c", STALLED_BEATS)
        network.sync("c", 0)
    else:
        network.isolated = "c"
        network.beat(LONG if absence == "cut off" else MISSED_MAX + 2)
        network.isolated = ""
    assert network.beat(1) == network.beat(LONG) == "c"
    assert network.health["c"].problem.endswith("comparing its stores with their logs")
    comparison.is_finished = True
    assert network.beat(1) == ""


def test_a_disk_counts_as_stalled_after_a_long_sync_until_the_next_quick_one(
    network: Network,
) -> None:
    assert network.sync("a", STALLED_BEATS - 1) == ""
    assert network.sync("a", STALLED_BEATS) == "a"
    assert [health.penalty for health in network.health.values()] == [1, 0, 0]
    assert network.sync("a", SLOW_BEATS) == network.beat(1) == "a"
    network.sync("a", 0)
    assert network.beat(1) == ""


@pytest.mark.parametrize("names", ["ab", "abc"])
def test_no_node_becomes_unready_if_the_disks_of_most_nodes_are_slow(
    network: Network, names: str
) -> None:
    assert network.sync(names, STALLED_BEATS) == network.sync(names, LONG) == ""
    network.sync("bc", 0)
    assert network.beat(LONG) == "a"


def test_a_node_with_a_stalled_disk_stays_ready_if_the_majority_needs_it(network: Network) -> None:
    network.isolated = "c"
    assert network.sync("a", LONG) == "c"


def test_a_full_disk_or_a_wrong_clock_lowers_the_priority_of_a_node_but_keeps_it_ready(
    network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health_watch, "write_synced", Mock(side_effect=OSError(errno.ENOSPC, "")))
    network.watches["a"]._disk.probe()
    network.full, network.watches["b"].is_clock_wrong = "a", True
    assert network.beat(LONG) == ""
    assert [health.penalty for health in network.health.values()] == [1, 1, 0]

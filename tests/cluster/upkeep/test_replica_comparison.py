"""When a node has compared its replicas with their logs. Its store "shop" has entry 5."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from pyesdb import LeaderUnavailable
from pyesdb.cluster.nats.replies import StreamInfo
from pyesdb.cluster.upkeep import replica_comparison
from pyesdb.cluster.upkeep.replica_comparison import LEADER_S, ReplicaComparison
from pyesdb.engine.log.periods import LogRecord, Period
from pyesdb.engine.log.sharing import build_shared_key
from tests.support.cluster.answers import to_info


class Setting:
    def __init__(self, period: Period) -> None:
        self.now, self.entry, self.last = 0.0, 5, 4
        self.has_leader = self.is_indexed = True
        self.runtime: Any = None
        self.record = LogRecord(1, (period,), None)
        self.node = Mock(running=lambda _: self.runtime)
        self.node.catalog.get.return_value = Mock(incarnation=7)
        self.node.periods.with_streams.return_value = {0: None, 7: None}
        self.node.replica_keys.missing = set()
        self.logs = Mock()
        self.logs.streams = Mock(
            fetch_infos=self._infos, get_record=lambda _: self.record, to_name=lambda *_: "stream"
        )
        self.logs.shared = Mock(
            is_indexed_under=lambda *_: self.is_indexed,
            is_unusable=lambda _: False,
            last_entry=lambda *_: self.last,
        )

    def _infos(self) -> list[StreamInfo]:
        info = {"config": {"name": "stream"}, "state": {"last_seq": self.last - 2}}
        return [to_info(info | {"cluster": {"leader": "a" if self.has_leader else ""}})]

    def start(self) -> None:
        self.comparison = ReplicaComparison(self.node, self.logs)

    def is_finished(self) -> bool:
        self.comparison.check()
        return self.comparison.is_finished


@pytest.fixture(params=["own", build_shared_key("1x1", 3)])
def setting(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Setting:
    setting = Setting(Period(request.param, 2))
    monkeypatch.setattr(replica_comparison, "time", SimpleNamespace(monotonic=lambda: setting.now))
    monkeypatch.setattr(
        replica_comparison,
        "read_idle_state",
        lambda *_: Mock(received=setting.entry) if setting.entry else None,
    )
    setting.start()
    assert not setting.comparison.is_finished
    return setting


def test_a_replica_that_is_ahead_of_its_log_keeps_the_comparison_open_until_it_halts(
    setting: Setting,
) -> None:
    assert not setting.is_finished()
    setting.now = 100 * LEADER_S
    setting.runtime = Mock(health=Mock(is_halted=False, problem=None), received_entry=5)
    assert not setting.is_finished()
    setting.runtime.health.is_halted = True
    assert setting.is_finished()


def test_a_busy_replica_is_compared_at_the_entry_that_it_had_when_the_check_began(
    setting: Setting,
) -> None:
    assert not setting.is_finished()
    setting.entry, setting.last = 9, 5
    assert setting.is_finished()
    setting.logs.report_reconnects.call_args.args[0]()
    assert not setting.is_finished()
    assert setting.node.system.catch_up.call_count == 1
    assert setting.logs.announce_return.call_count == 2


def test_the_index_of_a_previous_leader_does_not_count(setting: Setting) -> None:
    setting.last, setting.is_indexed = 5, False
    assert setting.is_finished() is (setting.record.periods[0].stream == "own")


def test_an_unreadable_replica_is_not_awaited(setting: Setting) -> None:
    setting.entry = 0
    assert setting.is_finished()


def test_the_comparison_waits_for_a_leaderless_log_only_as_long_as_an_election_takes(
    setting: Setting,
) -> None:
    setting.has_leader, setting.last = False, 5
    assert not setting.is_finished()
    setting.node.system.catch_up.side_effect = LeaderUnavailable("no leader")
    setting.comparison.restart()
    with pytest.raises(LeaderUnavailable):
        setting.is_finished()
    setting.now = LEADER_S
    assert not setting.is_finished()
    setting.now = 2 * LEADER_S
    assert setting.is_finished()


def test_one_check_without_a_leader_does_not_end_a_long_comparison(setting: Setting) -> None:
    assert not setting.is_finished()
    setting.now, setting.has_leader = 100 * LEADER_S, False
    assert not setting.is_finished()


def test_a_replica_without_its_key_is_not_awaited(setting: Setting) -> None:
    setting.node.replica_keys.missing = {7}
    assert setting.is_finished()

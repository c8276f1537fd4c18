"""Seeded schedules for a lost shared stream, with silent nodes and replicas that apply late."""

import random
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from pyesdb.cluster.admin import lost_shared_streams
from pyesdb.cluster.admin.lost_logs import has_same_end
from pyesdb.cluster.admin.lost_shared_streams import SharedStreamRecovery, drop_lost_stream
from pyesdb.cluster.placement import Placement
from pyesdb.engine.log.contract import LogStatus, State
from pyesdb.engine.log.parts import PartIndex
from pyesdb.engine.log.periods import LogRecord, Period
from pyesdb.engine.log.sharing import SharedList, build_shared_key
from pyesdb.engine.node.replicas import abandoned_streams
from pyesdb.model.calls.administration import ListCopies
from pyesdb.model.errors import Unavailable
from pyesdb.model.results import CopyState
from tests.support.cluster.peers import with_others

KEY = build_shared_key("1", 3)
STUCK = 1
"""Node c cannot report on this store."""


def copy(entry: int) -> CopyState:
    return CopyState("shop", 1, entry, "00", marks={entry: b"\0"})


class World:
    """The catalog and the log servers, as node a sees them, and the files of three nodes."""

    def __init__(self, patch: pytest.MonkeyPatch, stores: int, seed: int = 0) -> None:
        self.random, self.silence, self.requests = random.Random(seed), 0.0, 0
        self.exists, self.is_damaged, self.state = False, False, State.NO_LEADER
        self.listed = SharedList(1, (KEY,))
        self.logs = dict.fromkeys(range(1, stores + 1), LogRecord(1, (Period(KEY, 0),), None))
        self.abandoned: set[str] = set()
        self.streams = self.shared = self
        self.placement = Placement("abc", "a", 3)
        self.nodes: list[Any] = [self._node(name) for name in "abc"]
        patch.setattr(abandoned_streams, "_state_of", self._state_of)
        patch.setattr(lost_shared_streams, "gather_answers", self._answers_of)
        patch.setattr(lost_shared_streams, "list_replicas", lambda *_: ())
        world: Any = self
        self.upkeep = SharedStreamRecovery(self.nodes[0], world, with_others(world, self.nodes[1:]))

    def _node(self, name: str) -> SimpleNamespace:
        records = self if name == "a" else SimpleNamespace(abandoned=set())
        return SimpleNamespace(
            name=name,
            files=dict.fromkeys(self.logs, 0),
            periods=SimpleNamespace(records=records),
            catalog=SimpleNamespace(id_of=str, erased_among=lambda _: ()),
            system=SimpleNamespace(
                catch_up=lambda _: None, health=SimpleNamespace(log_state=State.OPEN)
            ),
        )

    def run(self, rounds: int) -> None:
        for _ in range(rounds):
            self.upkeep.run()
            for store in self.logs:
                self._apply(store)

    def _apply(self, store: int) -> None:
        """A node applies an entry from its index, or restarts and reads the stream again."""
        node = self.random.choice(self.nodes)
        node.files[store] += self.exists or KEY not in node.periods.records.abandoned

    def _state_of(self, node: Any, _: str, store: int) -> CopyState:
        if (node.name, store) == ("c", STUCK):
            raise Unavailable("the copy cannot be read")
        self._apply(store)
        return copy(node.files[store])

    def _answers_of(self, _: Any, others: Any, request: Any, __: float) -> dict[str, Any]:
        self.requests += 1
        nodes = [node for node in others if self.random.random() >= self.silence]
        if isinstance(request, ListCopies):
            return {node.name: [] for node in nodes}
        return {node.name: abandoned_streams.abandon_shared_stream(node, request) for node in nodes}

    # -- as `LogRecords`

    def of(self, store: int) -> LogRecord:
        return self.logs[store]

    def stores_in(self, _: str) -> set[int]:
        return {store for store, record in self.logs.items() if record.periods}

    def count_stores(self, key: str) -> int:
        return len(self.stores_in(key))

    def shared_streams(self) -> set[str]:
        return {KEY} if self.listed.streams or self.stores_in(KEY) else set()

    def now(self) -> int:
        return 0

    def retire(self, _: Any, on_done: Any) -> None:
        if self.random.random() >= self.silence:
            self.listed = SharedList(2)
        on_done(not self.listed.streams)

    def write(self, store: int, record: LogRecord, on_done: Any, _: int) -> None:
        assert not self.listed.streams, "the store would wake into the lost stream"
        if self.random.random() >= self.silence:
            self.logs[store] = record
        on_done(self.logs[store] is record)

    # -- as `SharedStreams` and `StreamManager`

    def status(self, _: str) -> LogStatus:
        return LogStatus(self.state)

    def is_unusable(self, _: str) -> bool:
        return self.exists and self.is_damaged

    def list_keys(self) -> list[str]:
        return [KEY] if self.exists else []

    def has_vanished(self, _: str) -> bool:
        return not self.exists

    def read_parts(self, _: str) -> PartIndex:
        return PartIndex()

    def delete_stream(self, _: str) -> None:
        self.exists = False


@pytest.mark.parametrize("exists", [False, True], ids=["vanished", "unusable"])
def test_each_period_ends_at_the_last_entry_that_any_node_applies(
    monkeypatch: pytest.MonkeyPatch, exists: bool
) -> None:
    monkeypatch.setattr(lost_shared_streams, "STORES_MAX", 3)
    for seed in range(20):
        world = World(monkeypatch, 8, seed)
        world.exists, world.is_damaged, world.silence = exists, True, 0.2
        world.run(5)
        world.silence = 0.0
        world.run(2)
        assert world.stores_in(KEY) == {STUCK}
        for store in world.logs.keys() - {STUCK}:
            assert world.logs[store].last == max(node.files[store] for node in world.nodes), seed


def test_five_requests_end_the_periods_of_a_thousand_stores(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(abandoned_streams, "_SYNCING_S", 3600.0)
    world = World(monkeypatch, 1000)
    world.run(2)
    assert (world.stores_in(KEY), world.requests) == ({STUCK}, 5)


def test_an_unused_stream_is_retired_after_two_checks_find_it_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World(monkeypatch, 0)
    world.run(1)
    assert world.listed.streams
    world.run(1)
    assert (world.listed.streams, world.requests) == ((), 0)


def test_a_damaged_stream_stays_usable_while_a_node_is_down(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World(monkeypatch, 2)
    world.exists, world.is_damaged, world.silence, world.listed = True, True, 1.0, SharedList()
    world.run(5)
    assert world.exists
    assert not world.abandoned


def test_a_stream_that_stays_without_a_leader_is_retired_but_not_deleted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World(monkeypatch, 2)
    world.exists, world.nodes[0].system.health.log_state = True, State.NO_LEADER
    world.run(lost_shared_streams.LEADERLESS_ROUNDS)
    world.nodes[0].system.health.log_state = State.OPEN
    world.run(lost_shared_streams.LEADERLESS_ROUNDS - 1)
    assert world.listed.streams
    world.run(1)
    assert (world.listed.streams, world.requests, world.exists) == ((), 0, True)


def test_ended_periods_are_removed_from_the_record_only_if_a_replica_has_their_entries() -> None:
    later = Period("own", 7)
    record = LogRecord(3, (Period("older", 0), Period(KEY, 2), Period(KEY, 4), later), None)
    assert drop_lost_stream(record, KEY, {"a": copy(6), "b": copy(3)}) is None
    assert drop_lost_stream(record, KEY, {}) is None
    rest = drop_lost_stream(record, KEY, {"a": copy(7), "b": copy(3)})
    assert rest == replace(record, periods=(later,))


def test_a_recovery_retries_only_if_the_record_still_ends_with_the_lost_period() -> None:
    period = Period(KEY, 5)
    lost = LogRecord(3, (Period("older", 0), period), None)
    assert has_same_end(lost, LogRecord(4, (period,), None), 7)
    assert has_same_end(lost, LogRecord(4, (period,), 7), 7)
    assert not has_same_end(lost, LogRecord(4, (period,), 8), 7)
    assert not has_same_end(lost, LogRecord(4, (period, Period("new", 7)), None), 7)
    assert not has_same_end(lost, LogRecord(4, (), 7), 7)

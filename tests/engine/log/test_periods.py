"""Seeded schedules of a store that sleeps and wakes, while nodes crash and lose power."""

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from pyesdb.cluster.upkeep import sleeping
from pyesdb.engine.log.contract import LogStatus, State
from pyesdb.engine.log.periods import End, LogRecord, Period
from pyesdb.engine.node.cluster.periods import StorePeriodSource, log_of
from pyesdb.engine.store.reading import progress
from pyesdb.engine.store.writing.known_state import parse_last_close
from pyesdb.model import commands as c
from pyesdb.model.calls.outcomes import Appended, Done
from pyesdb.model.errors import DeadlineExceeded, OutcomeUnknown, PyesdbError, Unavailable
from pyesdb.model.results import CopyState
from pyesdb.model.versions import ANY
from tests.support.options import chosen
from tests.support.replicated.members import FAULTS, Call
from tests.support.replicated.periods import STORE, SimulatedCluster, SimulatedNode

SEED = int(chosen.seed or 0)
SCHEDULES = 15


@pytest.fixture(autouse=True)
def simulated(monkeypatch: pytest.MonkeyPatch, unrecorded: None) -> None:
    monkeypatch.setattr(sleeping, "TURN_S", 0.0)
    monkeypatch.setattr(sleeping, "EMPTY_S", 0.0)
    monkeypatch.setattr(sleeping, "list_replicas", SimulatedNode.copies)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SimulatedCluster]:
    with closing(SimulatedCluster(tmp_path, 1, FAULTS[0], is_streamless=True)) as made:
        yield made


def append(number: int) -> c.AppendEvents:
    event = ("T", number.to_bytes(16), None, None, b"{}", b"", ())
    return c.append_events(number.to_bytes(16), [c.stream_append("s", ANY, [event])])


def read(node: SimulatedNode, stale: list[str]) -> Call:
    """Begin a linearizable read. It must see every entry that any node has applied before."""
    call, least = Call(node.store.queue.barrier()), len(node.cluster.entries)
    answered = call.posted.on_done

    def on_done(posted: Any) -> None:
        if posted.error is None and node.entry < least:
            stale.append(f"node {node.name} has read at entry {node.entry}, after entry {least}")
        answered(posted)

    call.posted.on_done = on_done
    node.calls.append(call)
    node.store.post(call.posted)
    return call


def act(cluster: SimulatedCluster, appends: list[Call], stale: list[str]) -> None:
    random = cluster.random
    node = random.choice(cluster.nodes)
    match random.randrange(20):
        case 0 | 1 | 2:
            appends.append(node.post(append(len(appends) + 1)))
        case 3 | 4 | 5:
            read(node, stale)
        case 6:  # a power cut
            catalog = random.randint(0, node.system.applier.newest_entry)
            node.restart(catalog, random.choice((node.synced, node.entry)))
        case 7:
            cluster.away = random.choice(("", "", node.name))
        case 8 | 9:
            cluster.change_settings()
        case 10:
            cluster.copy_if_behind()
        case _:
            cluster.upkeep(node)


def run(folder: Path, seed: int) -> int:
    """Run one schedule; returns the number of its periods."""
    rates, is_streamless = FAULTS[seed % len(FAULTS)], seed % 2 == 0
    appends: list[Call] = []
    stale: list[str] = []
    with closing(SimulatedCluster(folder, seed, rates, is_streamless=is_streamless)) as cluster:
        for _ in range(150):
            act(cluster, appends, stale)
            for _ in range(cluster.random.choice((0, 1, 3, 10, 40))):
                cluster.step()
        cluster.away = ""
        cluster.fall_asleep()
        assert not stale
        check(cluster, appends)
        return len(cluster.deleted)


def check(cluster: SimulatedCluster, appends: list[Call]) -> None:
    assert not cluster.streams
    assert {node.entry for node in cluster.nodes} == {len(cluster.entries)}
    assert all(len(call.answers) == 1 for node in cluster.nodes for call in node.calls)
    stored = cluster.nodes[0].store.peek(
        lambda reader: dict(reader.connection.execute("SELECT id, position FROM event").fetchall())
    )
    assert sorted(stored.values()) == list(range(1, len(stored) + 1))  # each at most once
    for call in appends:
        if isinstance(call.answer, Appended):
            assert stored[call.command.id] == call.answer.results[0][3]
        elif isinstance(call.answer, PyesdbError) and not isinstance(call.answer, OutcomeUnknown):
            assert call.command.id not in stored
    revision = 0
    for entry in cluster.entries:
        wanted = max([one.revision for one in cluster.revisions if one.after < entry.seq] or [0])
        for command in entry.commands:
            if isinstance(command, c.Configure):
                revision = max(revision, command.revision)
            assert revision >= wanted or not isinstance(command, c.AppendEvents), "old settings"


@pytest.mark.slow
@pytest.mark.parametrize(
    "part", [0, *(pytest.param(part, marks=pytest.mark.long) for part in range(1, 10))]
)
@pytest.mark.parametrize(
    "waiting", [pytest.param(0, marks=pytest.mark.long), 200], ids=["majority", "all"]
)
@pytest.mark.timeout(600)
def test_no_entry_is_lost_or_diverges_in_random_schedules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, waiting: int, part: int
) -> None:
    monkeypatch.setattr(sleeping, "WAITING_MAX", waiting)
    periods = 0
    for seed in range(SEED + part * SCHEDULES, SEED + (part + 1) * SCHEDULES):
        try:
            periods += run(tmp_path, seed)
        except BaseException as error:
            error.add_note(f"schedule {seed}")
            raise
    assert periods > 2 * SCHEDULES


def test_a_replica_does_not_follow_a_period_that_it_has_already_closed() -> None:
    """After a power cut, the catalog may still name that period as the open one."""
    period = Period("s", 3)
    older = LogRecord(periods=(period,), last=None)
    assert older.find_next_period(7, closed=3) == period
    assert older.find_next_period(7, closed=7) is None


def test_a_read_does_not_wake_a_store_and_a_write_does(cluster: SimulatedCluster) -> None:
    first, second, _ = cluster.nodes
    for number in 1, 2:
        reading = read(second, [])
        cluster.settle()
        assert (reading.answer, cluster.streams) == (Done(), {})
        writing = first.post(append(number))
        cluster.settle()
        assert isinstance(writing.answer, Appended)
        assert len(cluster.streams) == 1
        cluster.fall_asleep()
        assert second.periods.records.of(STORE).last == 2 * number  # the append, and `Close`


def test_a_read_waits_for_a_period_that_its_node_has_not_heard_of(
    cluster: SimulatedCluster,
) -> None:
    first, late, _ = cluster.nodes
    queue: Any = late.system.queue
    log = queue.follower.log
    deliver, log.deliver = log.deliver, None  # its catalog gets no entries
    first.post(append(1))
    while not cluster.entries:
        cluster.step()
    stale: list[str] = []
    reading = read(late, stale)
    for _ in range(200):
        cluster.step()
    assert reading.answer is None
    log.deliver = deliver
    cluster.settle()
    assert (reading.answer, stale) == (Done(), [])


def test_a_period_does_not_end_before_the_call_that_opened_it_is_stored(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sleeping, "EMPTY_S", 600.0)
    first, second, _ = cluster.nodes
    queue: Any = first.system.queue
    log = queue.follower.log
    deliver, log.deliver = log.deliver, None  # it learns of its own period late
    writing = first.post(append(1))
    while not second.periods.records.of(STORE).current:
        cluster.step()
    second.sleeping.run()
    assert log_of(second.store)._close_batch is None
    log.deliver = deliver
    cluster.settle()
    assert isinstance(writing.answer, Appended)
    cluster.fall_asleep()
    assert second.periods.records.of(STORE).last == 2


def test_the_upkeep_is_rate_limited_if_there_are_many_logs(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = cluster.nodes[0]
    node.post(append(1))
    cluster.settle()
    monkeypatch.setattr(sleeping, "CALM_S", 3600.0)
    monkeypatch.setattr(sleeping, "_VISITED_PER_S", 1e-6)
    for waits in False, True:
        node.sleeping._changed.set()
        node.sleeping._run_if_due()
        assert node.sleeping._changed.is_set() == waits


def test_deleting_a_stream_waits_a_limited_time_for_a_node_that_is_down(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.away = "c"
    cluster.nodes[0].post(append(1))
    for _ in range(5):
        cluster.settle()
        cluster.upkeep(cluster.nodes[0])
    assert len(cluster.streams) == 1
    monkeypatch.setattr(sleeping, "AWAY_S", 0.0)
    cluster.fall_asleep()
    assert not cluster.streams


@pytest.mark.parametrize(
    ("copies", "of_all", "of_most"),
    [
        ({"a": (5, b"x"), "b": (5, b"x"), "c": (6, b"y")}, True, True),
        ({"a": (5, b"x"), "b": (5, b"x"), "c": (4, b"w")}, False, True),
        ({"a": (5, b"x"), "b": (5, b"x"), "c": (5, b"y")}, False, True),
        ({"a": (5, b"x"), "b": (5, b"y"), "d": (5, b"x")}, False, False),
    ],
)
def test_a_stream_is_deleted_only_if_the_hosts_of_its_store_have_equal_replicas(
    copies: dict[str, tuple[int, bytes]], of_all: bool, of_most: bool
) -> None:
    found = {
        node: CopyState("shop", STORE, entry, chain.hex(), marks={entry: chain})
        for node, (entry, chain) in copies.items()
    }
    assert sleeping.is_durable(5, "abc", found, needs_all=True) is of_all
    assert sleeping.is_durable(5, "abc", found, needs_all=False) is of_most


@pytest.mark.parametrize("wakes", [False, True])
def test_the_majority_corrects_a_hash_chain_that_a_diverged_replica_has_recorded(
    cluster: SimulatedCluster, wakes: bool
) -> None:
    first, second, third = cluster.nodes
    first.post(append(1))
    cluster.settle()
    log_of(first.store).end_period()
    cluster.settle()
    record, right = (
        first.periods.records.of(STORE),
        first.store.peek(progress.read_last_state).chain,
    )
    periods = (*record.periods, Period("next", 2, b"other")) if wakes else record.periods
    wrong = LogRecord(record.version, periods, *((None, b"") if wakes else (2, b"other")))
    third.copies = lambda wanted: [CopyState("shop", STORE, 2, b"other".hex(), marks={2: b"other"})]
    first.periods.records.write(STORE, wrong, lambda _: None)
    cluster.settle()
    assert second.store.health.is_halted

    cluster.upkeep(first)
    cluster.settle()
    found = second.periods.records.of(STORE)
    assert (found.contradicts(2, right), found.contradicts(2, b"other")) == (False, True)
    writing = second.post(append(2))
    cluster.settle()
    assert isinstance(writing.answer, Appended)


def test_one_replica_does_not_change_a_recorded_chain() -> None:
    record = LogRecord(1, (Period("s", 0),), 5, b"x")
    other = CopyState("shop", STORE, 5, b"y".hex(), marks={5: b"y"})
    assert sleeping.correct_chains(record, "abc", {"a": other, "d": other}) == record


def test_a_stream_is_not_recorded_after_it_has_expired(cluster: SimulatedCluster) -> None:
    """Another node may have deleted it."""
    records, answers = cluster.nodes[0].periods.records, list[Any]()
    records.write(STORE, LogRecord(0, (Period("late", 0),), None), answers.append, until=1)
    cluster.settle()
    assert [type(answer) for answer in answers] == [DeadlineExceeded]
    assert not records.of(STORE).periods


def test_a_node_follows_a_period_although_its_catalog_was_unreadable_at_first(
    cluster: SimulatedCluster,
) -> None:
    first, second, _ = cluster.nodes
    source, errors = log_of(second.store)._source, [Unavailable("too many open files")]

    def follow(period: Period, follow: Any = source.follow) -> Any:
        if errors:
            raise errors.pop()
        return follow(period)

    source.follow = follow
    first.post(append(1))
    cluster.settle()
    assert (errors, second.entry) == ([], 1)


@pytest.mark.parametrize("is_awake", [True, False], ids=["awake", "asleep"])
@pytest.mark.parametrize("state", [State.NO_LEADER, State.UNCONFIRMED, State.FULL, State.GONE])
def test_a_replica_that_starts_during_an_outage_of_the_catalog_follows_its_log(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch, state: State, *, is_awake: bool
) -> None:
    writer, late = cluster.nodes[:2]
    writer.post(append(1))
    cluster.settle()
    if not is_awake:
        cluster.fall_asleep()
    with monkeypatch.context() as outage:
        outage.setattr(StorePeriodSource, "status", LogStatus(state, time.monotonic() - 3600))
        late.restart(late.system.applier.newest_entry, late.entry)
        assert late.store.health.log_state is (State.OPEN if is_awake else state)
    writer.post(append(2))
    cluster.settle()
    assert late.entry == writer.entry >= 2


def test_calls_to_a_sealed_sleeping_store_are_refused(cluster: SimulatedCluster) -> None:
    first, second, _ = cluster.nodes
    first.post(c.catalog_command(c.Seal, ("lab", STORE), 1, sealed=True, revision=1))
    cluster.fall_asleep()
    calls = [second.post(append(1)), second.post(append(2)), read(second, [])]
    calls.append(second.post(c.catalog_command(c.Seal, ("lab", STORE), 1, sealed=True, revision=1)))
    cluster.settle()
    assert [getattr(call.answer, "code", None) for call in calls] == ["store_removed"] * 4
    assert not cluster.streams

    second.post(c.catalog_command(c.Seal, ("lab", STORE), 2, sealed=False, revision=2))
    cluster.fall_asleep()
    found = [type(command) for entry in cluster.entries for command in entry.commands]
    assert found == [c.Seal, c.Close] * 2


@pytest.mark.parametrize("is_sealed", [False, True])
def test_a_store_gets_a_new_period_after_a_rotation_unless_it_is_sealed(
    cluster: SimulatedCluster, is_sealed: bool
) -> None:
    """The replicas of a sealed store move to the trash, where they would miss a new period."""
    first = cluster.nodes[0]
    first.post(append(1))
    cluster.settle()
    if is_sealed:
        first.post(c.catalog_command(c.Seal, ("lab", STORE), 1, sealed=True, revision=1))
        cluster.settle()
    log_of(first.store).end_period(stay_awake=True)
    cluster.settle()
    assert isinstance(cluster.entries[-1].commands[-1], c.Close)
    assert len(cluster.streams) == (1 if is_sealed else 2)


def test_a_copy_with_another_identity_ignores_the_close_entry_of_its_source(
    cluster: SimulatedCluster,
) -> None:
    """An earlier release restores a backup of machine version 2, and keeps the rows of `Close`."""
    node = cluster.nodes[0]
    node.post(append(1))
    cluster.fall_asleep()
    meta = node.store.peek(lambda reader: dict(reader.all("meta")))
    assert parse_last_close(meta) == End(2)
    assert (
        parse_last_close(meta | {"incarnation": STORE + 1})
        == parse_last_close(meta | {"database": "x"})
        == End()
    )

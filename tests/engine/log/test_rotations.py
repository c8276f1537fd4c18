"""Seeded schedules of stores that share streams, while streams retire and nodes lose power."""

from collections.abc import Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from pyesdb.cluster.upkeep import ready_streams, rotation, sleeping
from pyesdb.cluster.upkeep.unused_streams import unused_streams
from pyesdb.engine.log import sharing
from pyesdb.engine.log.periods import LogRecord
from pyesdb.engine.log.sharing import (
    LASTING_SINCE,
    READY_SINCE,
    SharedList,
    is_shared,
    parse_replicas,
)
from pyesdb.engine.node.catalog.nodes import PlacementRules
from pyesdb.engine.node.cluster.periods import log_of
from pyesdb.model import commands as c
from pyesdb.model.calls.outcomes import Appended
from pyesdb.model.errors import OutcomeUnknown, PyesdbError
from pyesdb.model.versions import ANY
from pyesdb.runtime.telemetry.clock import now_us
from tests.support.options import chosen
from tests.support.replicated.members import FAULTS, Call
from tests.support.replicated.periods import nothing
from tests.support.replicated.rotations import STORES, SharingCluster, SharingNode
from tests.support.waiting import equals

SEED = int(chosen.seed or 0)
SCHEDULES = 9
_numbers = count(1)


@pytest.fixture(autouse=True)
def simulated(monkeypatch: pytest.MonkeyPatch, unrecorded: None) -> None:
    for name in "TURN_S", "EMPTY_S", "IDLE_S", "SURVEY_S", "CLOSE_RETRY_S", "RETURNED_S":
        monkeypatch.setattr(sleeping, name, 0.0)
    monkeypatch.setattr(sleeping, "list_replicas", SharingNode.copies)
    monkeypatch.setattr(rotation, "STALLED_S", 3600.0)
    monkeypatch.setattr(ready_streams, "RETRY_S", 0.0)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SharingCluster]:
    with closing(SharingCluster(tmp_path, 1, FAULTS[0])) as simulation:
        yield simulation


def append() -> c.AppendEvents:
    identity = next(_numbers).to_bytes(16)
    event = ("T", identity, None, None, b"{}", b"", ())
    return c.append_events(identity, [c.stream_append("s", ANY, [event])])


def write(cluster: SharingCluster, *stores: int) -> list[str]:
    """Append to one store after the other; returns the streams of their periods."""
    node = cluster.nodes[0]
    for store in stores:
        call = node.post(store, append())
        cluster.settle()
        assert isinstance(call.answer, Appended)
    return [node.records.of(store).periods[-1].stream for store in stores]


def read(node: SharingNode, store: int) -> None:
    """Begin a linearizable read. It must see every entry that any node has applied before."""
    call, least = Call(node.stores[store].queue.barrier()), len(node.cluster.entries[store])
    answered = call.posted.on_done

    def on_done(posted: Any) -> None:
        if posted.error is None and node.entries()[store] < least:
            node.cluster.violations.append("a read is stale")
        answered(posted)

    call.posted.on_done = on_done
    node.calls.append(call)
    node.stores[store].post(call.posted)


def sweep(node: Any) -> None:
    """Delete the unused streams that have messages, as an erasure does."""
    written = [key for key, stream in node.cluster.streams.items() if stream.entries]
    for key in unused_streams(node, written, were_recorded=True):
        node.delete_stream(key)


def act(cluster: SharingCluster, appends: list[tuple[int, Call]]) -> None:
    random = cluster.random
    node, store = random.choice(cluster.nodes), random.choice(STORES)
    match random.randrange(33):
        case 0 | 1 | 2 | 3 | 4 | 5 | 6:
            appends.append((store, node.post(store, append())))
        case 7 | 8 | 9:
            read(node, store)
        case 10:  # a power cut
            kept = {s: random.choice((node.synced[s], last)) for s, last in node.entries().items()}
            node.restart(random.randint(1, node.system.applier.newest_entry), kept)
        case 11:
            cluster.away = random.choice(("", "", node.name))
        case 12:
            cluster.raft_groups = {store: random.choice(("own", "shared"))}
            cluster.changes += 1
        case 13 | 14:
            node.records.retire(node.records.listed.streams[:1], nothing)
        case 15 | 16 | 17:
            log_of(node.stores[store]).end_period(stay_awake=random.random() < 0.5)
        case 18 | 19:
            sweep(node)
        case 20:
            cluster.copy_if_behind()
        case 21:  # a small cluster borrows streams while nodes are missing
            cluster.count = random.choice((3, 201))
            cluster.running = random.choice((2, 3))
            cluster.changes += 1
        case 22 | 23:
            cluster.nodes[0].ready.run()
        case _:
            node.upkeep()


def run(folder: Path, seed: int) -> int:
    """Run one schedule; returns how many streams it has retired."""
    appends: list[tuple[int, Call]] = []
    with closing(SharingCluster(folder, seed, FAULTS[seed % len(FAULTS)])) as cluster:
        for _ in range(200):
            act(cluster, appends)
            for _ in range(cluster.random.choice((0, 1, 3, 10, 40, 100))):
                cluster.step()
        cluster.away, cluster.raft_groups = "", {}
        cluster.count = 201
        cluster.running = 3
        cluster.changes += 1
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(rotation, "AGE_S", 0.0)
            patch.setattr(rotation, "LASTING_MAX", 0)
            cluster.upkeep_until(lambda: not cluster.named)
        sweep(cluster.nodes[0])
        check(cluster, appends)
        return len(cluster.retired)


def check(cluster: SharingCluster, appends: list[tuple[int, Call]]) -> None:
    assert not any(stream.entries for stream in cluster.streams.values())
    lengths = {store: len(entries) for store, entries in cluster.entries.items()}
    assert [node.entries() for node in cluster.nodes] == [lengths] * 3
    assert all(len(call.answers) == 1 for node in cluster.nodes for call in node.calls)
    for store, runtime in cluster.nodes[0].stores.items():
        rows = runtime.peek(lambda r: list(r.connection.execute("SELECT id, position FROM event")))
        stored = dict(rows)
        calls = {call.command.id: call.answer for target, call in appends if target == store}
        assert len(stored) == len(rows)
        assert stored.keys() <= calls.keys()
        for identity, answer in calls.items():
            if isinstance(answer, Appended):
                assert stored[identity] == answer.results[0][3]
            elif isinstance(answer, PyesdbError) and not isinstance(answer, OutcomeUnknown):
                assert identity not in stored


@pytest.mark.slow
@pytest.mark.parametrize(
    "part", [0, *(pytest.param(part, marks=pytest.mark.long) for part in range(1, 10))]
)
@pytest.mark.parametrize(
    "waiting", [0, pytest.param(200, marks=pytest.mark.long)], ids=["majority", "all"]
)
@pytest.mark.timeout(600)
def test_no_invariant_breaks_in_random_schedules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, waiting: int, part: int
) -> None:
    monkeypatch.setattr(sleeping, "WAITING_MAX", waiting)
    monkeypatch.setattr(sharing, "PERIODS_MAX", 2)
    monkeypatch.setattr(rotation, "MESSAGES_MAX", 20)
    retired = 0
    for seed in range(SEED + part * SCHEDULES, SEED + (part + 1) * SCHEDULES):
        try:
            retired += run(tmp_path, seed)
        except BaseException as error:
            error.add_note(f"schedule {seed}")
            raise
    assert retired > 2 * SCHEDULES


@pytest.mark.parametrize(
    ("stores", "awake_max", "shares"), [(200, 0, False), (201, 200, True), (300, 300, False)]
)
def test_only_the_raft_group_auto_depends_on_the_number_of_stores(
    cluster: SharingCluster, stores: int, awake_max: int, shares: bool
) -> None:
    cluster.count, cluster.raft_groups = stores, {2: "own", 3: "shared"}
    cluster.nodes[0].periods.awake_max = awake_max
    assert list(map(is_shared, write(cluster, *STORES))) == [shares, False, True]


def test_a_store_leaves_a_stream_of_the_wrong_kind_or_replica_count(
    cluster: SharingCluster,
) -> None:
    first, records = write(cluster, *STORES)[0], cluster.nodes[0].records
    assert cluster.nodes[0].periods.due_for_upkeep() == {}
    cluster.raft_groups, cluster.replicas, cluster.count = {1: "own", 2: "shared"}, {2: 5}, 3
    cluster.upkeep_until(lambda: equals(records.stores_in(first), {3}))
    own, larger, same = write(cluster, *STORES)
    assert (is_shared(own), parse_replicas(larger), same) == (False, 5, first)
    cluster.raft_groups = {1: "shared"}
    cluster.upkeep_until(lambda: own not in cluster.streams)
    assert write(cluster, 1) == [first]


def test_only_active_stores_move_to_the_next_stream_without_a_call(
    cluster: SharingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    records = cluster.nodes[0].records

    def rotate() -> set[int]:
        (key,) = records.listed.streams
        records.retire([key], nothing)
        cluster.upkeep_until(lambda: key not in cluster.streams)
        return {store for store in STORES if records.of(store).current}

    monkeypatch.setattr(sleeping, "ACTIVE_S", 3600.0)
    write(cluster, 1, 1, 2)
    assert rotate() == {1}
    assert rotate() == set(), "a period without entries is not continued"
    write(cluster, 1, 1)
    monkeypatch.setattr(sleeping, "ACTIVE_S", 0.0)
    assert rotate() == set()


def test_old_streams_retire_one_at_a_time(
    cluster: SharingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sharing, "PERIODS_MAX", 1)
    keys = write(cluster, *STORES)
    cluster.age_all(now_us())
    monkeypatch.setattr(rotation, "AGE_S", 0.0)
    for node in cluster.nodes:
        node.sleeping.rotation.run()
        cluster.settle()
    assert cluster.retired == {keys[0]}
    monkeypatch.setattr(rotation, "STALLED_S", 0.0)  # as if its store were stuck
    cluster.nodes[0].sleeping.rotation.run()
    cluster.settle()
    assert cluster.retired == set(keys[:2])
    cluster.upkeep_until(lambda: not cluster.streams)


@pytest.mark.parametrize(
    ("stores_per_age", "age_s", "is_retired"),
    [
        (1000, 599, False),
        (1000, 600, True),
        (1, 1199, False),
        (1, 1200, True),
        (0.01, 3600, True),
        (1, -600, True),
    ],
)
def test_the_age_limit_grows_with_the_awake_stores_up_to_an_hour(
    cluster: SharingCluster,
    monkeypatch: pytest.MonkeyPatch,
    *,
    stores_per_age: float,
    age_s: int,
    is_retired: bool,
) -> None:
    node = cluster.nodes[0]
    write(cluster, 1, 2)
    requested = node.records.now() - age_s * 10**6
    cluster.age_all(requested)
    with monkeypatch.context() as patch:
        patch.setattr(rotation, "STORES_PER_AGE", stores_per_age)
        patch.setattr(node.records, "now", lambda: requested + age_s * 10**6)
        node.sleeping.rotation.run()
    cluster.settle()
    assert bool(cluster.retired) == is_retired


def run_upkeep(cluster: SharingCluster, later_s: float = 0) -> None:
    """Let each node run a few rounds, some time from now."""
    for node in cluster.nodes * 3:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(node.records, "now", lambda: now_us() + int(later_s * 1e6))
            node.upkeep()
        cluster.settle()


def restart_all(cluster: SharingCluster) -> None:
    for node in cluster.nodes:
        node.restart(node.system.applier.newest_entry, node.entries())
    cluster.settle()


def test_an_idle_day_writes_no_log_record(cluster: SharingCluster) -> None:
    write(cluster, *STORES)
    before = cluster.catalog.last
    run_upkeep(cluster, 86_400)
    restart_all(cluster)
    run_upkeep(cluster, 86_400)
    assert cluster.catalog.last == before


@pytest.mark.parametrize("cause", ["removal", "purge", "shrinking", "own group", "replicas"])
def test_a_change_of_the_catalog_makes_a_stream_age_even_if_all_nodes_restart(
    cluster: SharingCluster, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    monkeypatch.setattr(sharing, "PERIODS_MAX", 2)
    cluster.raft_groups = {3: "shared"}
    key, _, neighbour = write(cluster, *STORES)
    match cause:
        case "removal":
            cluster.removed.add(1)
        case "purge":
            cluster.erased.add(1)
        case "shrinking":
            cluster.count = 200
        case "own group":
            cluster.raft_groups[1] = "own"
        case _:
            cluster.replicas[1] = 5
    restart_all(cluster)
    run_upkeep(cluster)
    restart_all(cluster)
    run_upkeep(cluster, 500)
    assert cluster.retired == set()
    run_upkeep(cluster, 600)
    assert cluster.retired == {key}
    cluster.upkeep_until(lambda: key not in cluster.streams)
    assert cluster.nodes[0].records.listed.is_lasting(neighbour)
    assert (
        key
        not in cluster.nodes[0].records.traced | cluster.nodes[0].records.listed.aging_since.keys()
    )


def test_a_repeated_request_does_not_postpone_the_retirement() -> None:
    listed = SharedList().with_stream("m1r3", LASTING_SINCE).with_aging(["m1r3"], 5)
    assert listed.with_aging(["m1r3", "m2r3"], 9) == SharedList(0, ("m1r3",), {"m1r3": 5})


def test_a_stream_from_before_version_8_ages_from_its_creation(tmp_path: Path) -> None:
    with closing(SharingCluster(tmp_path, 1, FAULTS[0], LASTING_SINCE - 1)) as cluster:
        (old,) = write(cluster, 1)
        raising = c.catalog_command(c.RaiseMachine, ("lab", 0), LASTING_SINCE, LASTING_SINCE)
        cluster.nodes[0].system.post(Call(raising).posted)
        cluster.settle()
        cluster.replicas[2] = 5
        (new,) = write(cluster, 2)
        run_upkeep(cluster, 500)
        assert cluster.retired == set()
        run_upkeep(cluster, 600)
        assert cluster.retired == {old}
        assert cluster.nodes[0].records.listed.is_lasting(new)


def test_a_lasting_stream_retires_when_it_is_full(
    cluster: SharingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    (key,) = write(cluster, 1)
    monkeypatch.setattr(rotation, "MESSAGES_MAX", cluster.size(key)[0] + 1)
    run_upkeep(cluster)
    assert cluster.retired == set()
    write(cluster, 1)
    run_upkeep(cluster)
    assert cluster.retired == {key}


@pytest.mark.parametrize(("limit", "value"), [("LASTING_MAX", 2), ("LASTING_FULL_MAX", 1)])
def test_the_oldest_streams_age_if_too_many_or_too_much_would_last(
    cluster: SharingCluster, monkeypatch: pytest.MonkeyPatch, limit: str, value: int
) -> None:
    monkeypatch.setattr(sharing, "PERIODS_MAX", 1)
    keys = write(cluster, *STORES)
    for node in cluster.nodes:
        node.shared.size = lambda _: (0, rotation.BYTES_MAX // 2)
    monkeypatch.setattr(rotation, limit, value)
    run_upkeep(cluster)
    run_upkeep(cluster, 600)
    assert cluster.retired == {keys[0]}
    assert cluster.nodes[0].records.listed.aging_since == dict.fromkeys(keys[1:])


def keep_ready(cluster: SharingCluster) -> tuple[str, ...]:
    """Let each node add the ready streams, and return all listed streams."""
    for node in cluster.nodes * 2:
        node.ready.run()
        cluster.settle()
    return cluster.nodes[0].records.listed.streams


@pytest.mark.parametrize(
    ("default", "settings", "counts", "running", "expected"),
    [
        ("auto", {}, {}, 3, [3]),
        ("auto", {}, {}, 2, []),
        ("auto", {}, {1: 1, 2: 5}, 5, [3, 5]),
        ("auto", {}, {2: 5}, 4, [3]),
        ("own", {1: "own"}, {}, 3, []),
        ("own", {1: "auto"}, {}, 3, [3]),
    ],
)
def test_one_stream_is_ready_for_each_number_of_replicas_that_may_share(
    cluster: SharingCluster,
    *,
    default: str,
    settings: dict[int, str],
    counts: dict[int, int],
    running: int,
    expected: list[int],
) -> None:
    cluster.running = running
    for node in cluster.nodes:
        node.periods.raft_group = default
        node.placement.set_nodes("abcde", 3, frozenset())
        node.placement.follow(PlacementRules(replicas=counts, raft_groups=settings))
    assert list(map(parse_replicas, keep_ready(cluster))) == expected
    assert len(cluster.streams) == len(expected)


def test_a_ready_stream_that_no_store_may_use_is_retired(cluster: SharingCluster) -> None:
    """The other nodes have another default, as in a rolling restart."""
    (key,) = keep_ready(cluster)
    cluster.nodes[0].periods.raft_group = "own"
    assert keep_ready(cluster) == (key,)
    run_upkeep(cluster, 600)
    assert keep_ready(cluster) == ()


def test_a_stream_gets_a_successor_when_it_ages_or_is_half_full(
    cluster: SharingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sharing, "PERIODS_MAX", 4)
    (first,) = keep_ready(cluster)
    assert write(cluster, 1, 2) == [first] * 2
    assert keep_ready(cluster) == (first,)
    assert write(cluster, 3) == [first]
    assert len(keep_ready(cluster)) == 2
    cluster.age_all(now_us())
    assert len(keep_ready(cluster)) == 3


@pytest.mark.parametrize("is_noticed", [True, False])
def test_a_store_borrows_the_ready_stream_until_the_nodes_are_back(
    cluster: SharingCluster, is_noticed: bool
) -> None:
    cluster.count, cluster.raft_groups = 3, {2: "own", 3: "shared"}
    (ready,) = keep_ready(cluster)
    cluster.running = 2 if is_noticed else 3
    cluster.refuses = True
    assert [key == ready for key in write(cluster, *STORES)] == [True, False, True]
    cluster.running = 2
    restart_all(cluster)
    run_upkeep(cluster)
    run_upkeep(cluster, 86_400)
    records = cluster.nodes[0].records
    assert records.stores_in(ready) == {1, 3}
    assert records.listed.is_lasting(ready)

    cluster.running = 3
    cluster.refuses = False
    cluster.upkeep_until(lambda: equals(records.stores_in(ready), {3}))
    assert not is_shared(write(cluster, 1)[0])
    assert records.streams_with_data(1) == {ready}
    run_upkeep(cluster)
    assert not records.listed.is_lasting(ready)


def test_a_store_keeps_a_borrowed_stream_while_one_of_five_nodes_is_down(
    cluster: SharingCluster,
) -> None:
    """With zones, JetStream may place each new log on the stopped server."""
    cluster.count = 3
    (ready,) = keep_ready(cluster)
    cluster.running = 4
    cluster.is_node_down = True
    cluster.refuses = True
    assert write(cluster, 1) == [ready]
    restart_all(cluster)
    run_upkeep(cluster)
    records = cluster.nodes[0].records
    assert records.of(1).current is not None
    assert records.listed.is_lasting(ready)

    cluster.running = 5
    cluster.is_node_down = False
    cluster.upkeep_until(lambda: not records.stores_in(ready))


def test_attempts_to_add_a_ready_stream_become_rare_while_they_fail(
    cluster: SharingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(now=0)
    monkeypatch.setattr(ready_streams, "RETRY_S", 2.0)
    monkeypatch.setattr(ready_streams, "time", SimpleNamespace(monotonic=lambda: clock.now))
    restart_all(cluster)
    cluster.refuses = True
    for second in range(122):
        clock.now = second
        cluster.nodes[0].ready.run()
        cluster.settle()
    assert len(cluster.streams) == 6  # after 0, 2, 6, 14, 30 and 62 s

    cluster.refuses = False
    clock.now = 122
    assert len(keep_ready(cluster)) == 1

    cluster.age_all(now_us())
    cluster.refuses = True
    assert len(keep_ready(cluster)) == 1
    cluster.refuses = False
    clock.now += 2
    assert len(keep_ready(cluster)) == 2


def test_a_store_keeps_a_borrowed_stream_if_the_cluster_has_grown_to_share(
    cluster: SharingCluster,
) -> None:
    cluster.count = 3
    (ready,) = keep_ready(cluster)
    cluster.running = 2
    write(cluster, 1)
    cluster.running = 3
    cluster.count = 201
    run_upkeep(cluster)
    assert cluster.nodes[0].records.stores_in(ready) == {1}


def test_while_a_node_is_down_the_last_stream_with_room_stays_for_the_longest_age(
    cluster: SharingCluster,
) -> None:
    (first,) = keep_ready(cluster)
    cluster.age_all(now_us())
    second = keep_ready(cluster)[1]
    cluster.age_all(now_us())
    cluster.running = 2
    run_upkeep(cluster, 3500)
    assert cluster.retired == {first}
    run_upkeep(cluster, 3600)
    assert cluster.retired == {first, second}


def test_a_full_stream_retires_while_a_node_is_down(
    cluster: SharingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    (ready,) = keep_ready(cluster)
    cluster.running = 2
    write(cluster, 1)
    monkeypatch.setattr(rotation, "MESSAGES_MAX", 1)
    run_upkeep(cluster)
    assert cluster.retired == {ready}


def test_before_version_8_no_stream_is_ready_or_borrowed(tmp_path: Path) -> None:
    with closing(SharingCluster(tmp_path, 1, FAULTS[0], READY_SINCE - 1)) as cluster:
        assert keep_ready(cluster) == ()
        cluster.count, cluster.raft_groups = 3, {1: "shared"}
        cluster.running = 2
        shared, own = write(cluster, 1, 2)
        assert not is_shared(own)
        run_upkeep(cluster, 600)
        assert cluster.retired == {shared}


@pytest.mark.slow
def test_only_the_newest_shared_streams_wait_for_a_node_that_is_down(
    cluster: SharingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sleeping, "SHARED_WAITING_MAX", 2)
    monkeypatch.setattr(sleeping, "_RETRY_MAX_S", 0.0)
    node, keys, cluster.away = cluster.nodes[0], list[str](), cluster.nodes[2].name
    for _ in range(4):
        keys += write(cluster, 1)
        node.records.retire(keys, nothing)
        for _ in range(6):
            cluster.settle()
            node.upkeep()
    assert list(cluster.streams) == keys[2:]


def test_a_stuck_store_keeps_a_retired_stream_while_the_other_stores_move_on(
    cluster: SharingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sleeping, "CLOSED_MAX", 1)
    monkeypatch.setattr(sleeping, "CLOSE_RETRY_S", 3600.0)
    key, node = write(cluster, *STORES)[0], cluster.nodes[0]
    stuck = min(STORES, key=node.sleeping._replication.placement.get_own_rank)
    log_of(node.stores[stuck]).close()
    node.records.retire([key], nothing)
    for _ in range(8):
        cluster.settle()
        node.upkeep()
    assert node.records.stores_in(key) == {stuck}
    assert key not in write(cluster, *set(STORES) - {stuck})


def test_a_record_keeps_the_trace_of_a_shared_stream_until_the_stream_is_deleted(
    cluster: SharingCluster,
) -> None:
    """A purge and a recovery write records without periods."""
    key, records = write(cluster, 1, 2)[0], cluster.nodes[0].records
    cluster.raft_groups = {1: "own"}
    cluster.upkeep_until(lambda: equals(records.stores_in(key), {2}))
    records.write(1, LogRecord(records.of(1).version, (), 2), nothing)
    cluster.settle()
    assert records.streams_with_data(1) == {key}
    records.retire([key], nothing)
    cluster.upkeep_until(lambda: not cluster.streams)
    write(cluster, 1)
    assert records.of(1).traces == ()


def test_a_stream_whose_listing_has_an_unknown_outcome_is_not_listed_again(
    cluster: SharingCluster,
) -> None:
    """Its node gets an error, although the stream was listed. Another node then retires it."""
    first, second, _ = cluster.nodes
    records, late = first.records, list[Any]()
    write_list = records.write_list

    def lose_answer(listed: SharedList, on_done: Any, until: int) -> None:
        del records.write_list
        write_list(listed, lambda _: late.append(on_done), until)

    records.write_list = lose_answer
    first.post(1, append())
    cluster.settle()
    second.records.retire(cluster.listed, nothing)
    cluster.settle()
    call = first.post(2, append())
    cluster.settle()
    late.pop()(OutcomeUnknown("the catalog did not answer"))
    cluster.settle()
    assert isinstance(call.answer, Appended)
    assert len(cluster.listed | cluster.retired) == 2


def test_a_node_with_an_old_catalog_deletes_no_stream_in_use(cluster: SharingCluster) -> None:
    (key,), late = write(cluster, 1), cluster.nodes[2]
    late.restart(1, late.synced)
    assert key not in late.records.shared_streams()
    sweep(late)
    assert key in cluster.streams

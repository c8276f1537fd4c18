"""Seeded schedules in which a shared stream changes its leader, or loses messages."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import wraps
from types import SimpleNamespace
from typing import Any

import pytest

from pyesdb.cluster.logs import (
    receiver,
    replication,
    roll_call,
    shared_check,
    shared_stream,
    stream_log,
)
from pyesdb.cluster.nats.connection import LOG_FULL, StreamMessage
from pyesdb.engine.log import parts
from pyesdb.engine.log.contract import State
from pyesdb.engine.log.periods import LogProgress
from pyesdb.model.commands import encode_entry
from pyesdb.model.errors import Unavailable
from tests.support.replicated.shared_stream import KEY, PERIOD, Cluster, Node
from tests.support.replicated.short_logs import SimulatedLoop, now_us
from tests.support.waiting import equals

seeded = pytest.mark.parametrize(
    "seed", [0, *[pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 12)]]
)


def simulated(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    @wraps(test)
    def run(**arguments: Any) -> None:
        with pytest.MonkeyPatch.context() as patch, asyncio.Runner(loop_factory=SimulatedLoop) as r:
            patch.setattr(replication, "now_us", now_us)
            for module in roll_call, receiver, shared_check, shared_stream, stream_log:
                patch.setattr(module, "time", SimpleNamespace(monotonic=r.get_loop().time))
                patch.setattr(module, "now_us", now_us, raising=False)
            patch.setattr(parts, "CACHED_BYTES", 0)
            r.run(test(**arguments))

    return run


async def lose_entries(cluster: Cluster, having: list[Node], *stores: int) -> None:
    """The stream loses entries that only the nodes `having` have applied. These are then down.

    Each node is either killed or cut off.
    """
    await cluster.write()
    await cluster.pass_time(3)
    last, others = cluster.stream.last, [node for node in cluster.nodes if node not in having]
    for node in others:
        node.connection.is_up = False
    await cluster.write(*stores)
    for node in having:
        node.connection.is_up = False
    del cluster.stream.messages[last:]
    cluster.stream.elected = None
    for node in others:
        bring_back(node)
    cluster.elect()


def bring_back(node: Node) -> None:
    if node.cluster.random.random() < 0.5:
        node.kill()
        node.start()
    else:
        node.connection.is_up = True
        node.logs._receiver.logs[f"pyesdb-{KEY}"].resend()


@seeded
@simulated
async def test_no_store_continues_on_a_stream_that_lacks_its_entries(seed: int) -> None:
    cluster = Cluster(seed)
    late, *others = cluster.random.sample(cluster.nodes, 3)
    await lose_entries(cluster, others, 1, 2)
    last = cluster.stream.last
    for replica in late.replicas.values():
        replica.append()
    await cluster.until(lambda: late.logs.stale_since(1))
    assert cluster.stream.last == last
    assert not cluster.is_unusable()

    bring_back(others[0])
    await cluster.until(lambda: others[0].replicas[1].state is State.SHORT)
    await cluster.until(cluster.is_unusable)
    await cluster.write(3)
    assert [bool(replica.calls) for replica in late.replicas.values()] == [True, True, False]
    assert all(map(cluster.has_one_history, cluster.stores))


@simulated
async def test_a_running_node_neither_resends_nor_applies_a_lost_entry_after_an_election() -> None:
    cluster = Cluster(0)
    late, *others = cluster.nodes
    await cluster.write()
    late.connection.is_up = False
    late.replicas[1].append()
    await cluster.write(1)
    for node in others:
        node.kill()
    before, lost = len(late.replicas[1].file), cluster.stream.messages.pop()
    late.connection.is_up = True
    cluster.elect()
    cluster.commit(lost.body)
    await cluster.pass_time(10)
    assert len(late.replicas[1].file) == before
    assert late.logs.last_entry(1) == before + 1


@seeded
@simulated
async def test_a_roll_call_includes_the_files_of_stores_that_are_not_open(seed: int) -> None:
    cluster = Cluster(seed)
    late, *others = cluster.nodes
    await lose_entries(cluster, others, 1)
    others[0].kill()
    others[0].start(with_stores=False)
    late.replicas[1].append()
    late.replicas[2].append()
    await cluster.until(lambda: not late.replicas[2].calls and cluster.is_unusable())
    assert late.replicas[1].calls


async def elect_while_only_files_have_entries(cluster: Cluster, ahead: Node) -> None:
    """The stream loses an entry of store 1. Only `ahead` has it, and runs none of its stores."""
    cluster.loses_requests = False
    await lose_entries(cluster, [ahead], 1)
    ahead.kill()
    ahead.start(with_stores=False)
    cluster.elect()


@pytest.mark.parametrize("names", ["abc", "abcde"])
@pytest.mark.parametrize("cause", ["slow file", "very slow file", "slow node"])
@simulated
async def test_a_roll_call_waits_for_the_running_node_with_the_entry(
    cause: str, names: str
) -> None:
    cluster = Cluster(0, names)
    ahead, writer, _ = cluster.replicas(1)
    node = ahead.node
    await elect_while_only_files_have_entries(cluster, node)
    if cause == "slow node":
        cluster.delays = dict.fromkeys(node.subjects, 1.5)
    else:
        node.disk.delays["store-1"] = 60.0 if cause == "very slow file" else 1.0
    last = len(writer.file)
    writer.append()
    await cluster.until(lambda: cluster.is_unusable() or not writer.calls)
    assert len(writer.file) == last


@seeded
@simulated
async def test_a_roll_call_that_missed_a_node_is_repeated_if_no_entry_has_followed(
    seed: int,
) -> None:
    cluster = Cluster(seed)
    ahead, writer, _ = cluster.nodes
    await lose_entries(cluster, [ahead], 1)
    await cluster.pass_time(10)
    await cluster.write(2)
    ahead.kill()
    ahead.start(with_stores=False)
    ahead.disk.delays = {"store-1": 5.0, "store-2": 1000.0}
    await ahead.logs._roll_call.announce_return()
    writer.replicas[1].append()
    writer.replicas[2].append()
    await cluster.until(lambda: not writer.replicas[2].calls)
    await cluster.until(lambda: cluster.is_unusable() or not writer.replicas[1].calls)
    assert cluster.has_one_history(1)


@simulated
async def test_stores_wait_a_limited_time_for_a_node_that_reported_a_loss_and_stopped() -> None:
    cluster = Cluster(0)
    ahead, writer, _ = cluster.nodes
    await lose_entries(cluster, [ahead], 1, 2)
    for node in cluster.nodes:
        node.kill()
        node.start(with_stores=False)
    ahead.replicas[1].start()
    await cluster.until(cluster.is_unusable)
    await cluster.pass_time(2)
    ahead.kill()
    writer.replicas[2].start()
    writer.replicas[2].append()
    await cluster.pass_time(30)
    assert writer.replicas[2].calls
    await cluster.until(lambda: not writer.replicas[2].calls)


@simulated
async def test_a_slow_file_delays_only_its_own_store() -> None:
    cluster = Cluster(0)
    ahead, writer, _ = cluster.nodes
    await elect_while_only_files_have_entries(cluster, ahead)
    ahead.disk.delays["store-1"] = 60.0
    writer.replicas[2].append()
    await asyncio.sleep(0.5)
    assert not writer.replicas[2].calls


@simulated
async def test_answers_of_slow_nodes_need_not_arrive_in_the_same_round() -> None:
    cluster = Cluster(0, "abcde", stores=8)
    await cluster.write()
    writer = cluster.replicas(1)[0]
    for number, node in enumerate(n for n in cluster.nodes if n is not writer.node):
        node.kill()
        node.start(with_stores=False)
        node.disk.delays["store-1"] = 1.0 + 1.7 * number
    cluster.loses_requests = False
    cluster.elect()
    writer.append()
    await cluster.pass_time(8)
    assert not writer.calls


@pytest.mark.parametrize("cause", ["damaged", "starting"])
@simulated
async def test_no_store_waits_for_a_replica_that_cannot_be_read(cause: str) -> None:
    cluster = Cluster(0)
    cluster.loses_requests = False
    await cluster.write()
    failed, writer, _ = cluster.nodes
    failed.kill()
    failed.start(with_stores=False)
    failed.unreadable.add(1)
    if cause == "starting":
        failed.logs._disk.read = None
    cluster.elect()
    writer.replicas[1].append()
    await asyncio.sleep(0.5)
    assert not writer.replicas[1].calls


@simulated
async def test_a_node_that_sends_heartbeats_and_never_answers_is_left_out() -> None:
    cluster = Cluster(0)
    await cluster.write()
    cluster.unanswered = cluster.nodes[2].subjects
    cluster.elect()
    cluster.nodes[0].replicas[1].append()
    await cluster.until(lambda: not cluster.nodes[0].replicas[1].calls)


@seeded
@simulated
async def test_in_a_cluster_of_five_only_the_hosts_of_a_store_confirm_its_log(seed: int) -> None:
    cluster = Cluster(seed, "abcde", stores=8)
    late, *having = cluster.random.sample(cluster.replicas(1), 3)
    await lose_entries(cluster, [replica.node for replica in having], 1)
    late.append()
    await cluster.write(*[store for store in cluster.stores if len(cluster.replicas(store)) > 1])
    await cluster.pass_time(5)
    assert late.state is State.UNCONFIRMED
    bring_back(having[0].node)
    await cluster.until(cluster.is_unusable)
    assert all(map(cluster.has_one_history, cluster.stores))


@seeded
@simulated
async def test_a_diverged_replica_stops_without_stopping_the_others(seed: int) -> None:
    cluster = Cluster(seed)
    ahead = cluster.random.choice(cluster.nodes)
    await lose_entries(cluster, [ahead], 1)
    file = list(ahead.replicas[1].file)
    await cluster.write(2)
    await cluster.write()
    bring_back(ahead)
    await cluster.until(lambda: ahead.replicas[1].state is State.DIVERGED)
    cluster.elect()
    await cluster.write(2, 3)
    writer = next(replica for replica in cluster.replicas(1) if replica.node is not ahead)
    writer.append()
    await cluster.until(lambda: not writer.calls)
    await cluster.pass_time(6)
    assert ahead.replicas[1].file == file
    assert not cluster.is_unusable()


@seeded
@simulated
async def test_an_entry_on_only_one_replica_survives_if_its_node_returns_before_a_new_write(
    seed: int,
) -> None:
    cluster = Cluster(seed)
    ahead, other, _ = cluster.nodes
    await lose_entries(cluster, [ahead], 1)
    await cluster.write(2)
    bring_back(ahead)
    await cluster.until(cluster.is_unusable)
    other.replicas[1].append()
    await cluster.pass_time(5)
    assert cluster.has_one_history(1)


@simulated
async def test_a_replica_is_copied_if_the_stream_has_lost_the_end_of_its_period() -> None:
    cluster = Cluster(0)
    late, second, third = cluster.nodes
    await lose_entries(cluster, [second, third], 1)
    second.kill()
    second.start(with_stores=False)
    entry, clock, _ = second.replicas[1].progress()
    second.replicas[1].progress = lambda: LogProgress(entry, clock, closed=entry)
    await cluster.until(lambda: late.replicas[1].state is State.BEHIND)
    assert not cluster.is_unusable()


@seeded
@simulated
async def test_stores_continue_if_nothing_is_lost_regardless_of_the_clocks(seed: int) -> None:
    cluster = Cluster(seed, "abcde" if seed % 2 else "abc")
    await cluster.write()
    for _ in range(4):
        node = cluster.random.choice(cluster.nodes)
        for store in cluster.stores:
            cluster.random.choice(cluster.replicas(store)).append()
        await asyncio.sleep(cluster.random.random() / 30)
        node.kill()
        cluster.skew_us = cluster.random.randrange(60_000_000)
        cluster.elect()
        await cluster.write()
        for replica in node.replicas.values():
            del replica.file[cluster.random.randint(0, len(replica.file)) :]
        node.start()
        await cluster.write()
        assert not cluster.is_unusable()


@pytest.mark.slow
@simulated
async def test_a_thousand_stores_resume_after_one_request_to_each_node() -> None:
    cluster = Cluster(0, stores=1000)
    cluster.loses_requests = False
    await cluster.write()
    assert cluster.questions == 0
    cluster.nodes[2].kill()
    cluster.elect()
    replicas = cluster.nodes[0].replicas.values()
    for replica in replicas:
        replica.append()
    await asyncio.sleep(0.5)
    assert not any(replica.calls for replica in replicas)
    assert cluster.questions == 4


@simulated
async def test_no_store_waits_for_a_node_that_hangs() -> None:
    cluster = Cluster(0)
    cluster.loses_requests = False
    await cluster.write()
    cluster.nodes[2].kill()
    cluster.unanswered.update(cluster.nodes[2].connection.subscriptions)
    for _ in range(2):  # the second election interrupts a roll call
        cluster.elect()
        await asyncio.sleep(0.1)
    cluster.nodes[0].replicas[1].append()
    await asyncio.sleep(0.5)
    assert not cluster.nodes[0].replicas[1].calls


@seeded
@simulated
async def test_old_messages_of_a_lagging_server_overwrite_no_entry(seed: int) -> None:
    cluster = Cluster(seed)
    late, *others = cluster.nodes
    await lose_entries(cluster, others, 1)
    late.kill()
    entry, stream = late.replicas[1].file[-1], cluster.stream
    body = parts.encode_message(0, [((1, 0), encode_entry(entry))] * 5)
    stream.messages.append(StreamMessage(stream.last + 1, stream.messages[-1].time + 1, body))
    files = [list(node.replicas[1].file) for node in cluster.nodes]
    for node in others:
        bring_back(node)
    await cluster.pass_time(15)
    late.start()
    await cluster.until(cluster.is_unusable)
    assert [node.replicas[1].file for node in cluster.nodes] == files


@simulated
async def test_a_lagging_store_ignores_a_message_that_only_a_follower_has() -> None:
    cluster = Cluster(0)
    late = cluster.nodes[0].replicas[1]
    for _ in range(3):
        await cluster.write(1)
    cluster.on_follower[1] = cluster.stream.messages[-1]._replace(number=1)
    late.file = []
    late.start()
    await cluster.until(lambda: late.file)
    assert cluster.has_one_history(1)


async def write_and_kill(cluster: Cluster, rounds: int) -> Node:
    """Write to stores 1 and 2 in turn. Then a node dies, and the stream gets a new leader."""
    cluster.loses_requests = False
    for store in [1, 2] * rounds:
        await cluster.write(store)
    cluster.nodes[0].kill()
    cluster.elect()
    await cluster.pass_time(1)
    return cluster.nodes[0]


@simulated
async def test_a_starting_node_asks_the_leader_for_few_messages() -> None:
    cluster = Cluster(0)
    node = await write_and_kill(cluster, 6)
    cluster.leader_reads = 0
    node.start()
    await cluster.until(lambda: node.logs.indexed_since(KEY))
    assert (node.logs.shared.size(KEY)[0], cluster.leader_reads) == (12, 2)


@pytest.mark.parametrize("kept", [[1], [2, 3], [5], [6], [3, 4, 5, 6]], ids=str)
@simulated
async def test_a_starting_node_indexes_no_message_that_only_a_follower_has(kept: list[int]) -> None:
    cluster, former = Cluster(0), parts.PartIndex()
    node = await write_and_kill(cluster, 3)
    for number, time, body in cluster.stream.messages:
        lost = StreamMessage(
            number, time - 1, parts.encode_message(0, [((3, 0), b"")], former.prefix())
        )
        cluster.on_follower[number] = lost if number in kept else StreamMessage(number, time, body)
        former.add(*cluster.on_follower[number][1:])
    node.start()
    await cluster.until(lambda: node.logs.indexed_since(KEY))
    assert list(map(node.logs.last_entry, cluster.stores)) == [3, 3, 0]


@simulated
async def test_a_lost_message_that_a_leader_still_has_does_not_renumber_entries() -> None:
    """Its message 2 has a part of store 1, but the nodes have applied a part of store 2."""
    cluster = Cluster(0)
    node = await write_and_kill(cluster, 3)
    first = cluster.stream.messages[0]
    cluster.stream.messages[1] = StreamMessage(2, first.time + 1, first.body)
    node.start()
    await cluster.pass_time(10)
    assert [len(replica.file) for replica in cluster.replicas(1)] == [3, 3, 3]
    assert cluster.is_unusable()


@simulated
async def test_a_sender_that_has_missed_an_election_stops_no_reader() -> None:
    cluster = Cluster(0)
    await cluster.write()
    for messages in -1, 1, 1000:
        cluster.commit(parts.encode_message(0, [], parts.Prefix(messages, 1, 1)))
    await cluster.write()
    assert not cluster.is_unusable()


@pytest.mark.parametrize("reader", ["index", "store"])
@simulated
async def test_a_stream_with_a_missing_message_is_marked_unusable(reader: str) -> None:
    cluster = Cluster(0)
    node = cluster.nodes[0]
    for _ in range(3):
        await cluster.write(1)
    cluster.stream.first, first = 2, cluster.stream.messages.pop(0)
    node.replicas[1].file = []
    if reader == "index":
        node.kill()
        node.start()
    else:
        node.replicas[1].start()
    await cluster.until(cluster.is_unusable)
    assert not node.replicas[1].file
    assert node.replicas[1].state is not State.BEHIND, "a new replica could not follow either"

    cluster.stream.first, cluster.stream.messages[:0] = 1, [first]
    await cluster.write()
    assert not cluster.is_unusable()


@pytest.mark.parametrize("body", [b"", b"text", b"\x92\x01\x91\x01", b"\x93\x01\x90\x01"])
@simulated
async def test_a_malformed_message_stops_the_stream(body: bytes) -> None:
    cluster = Cluster(0)
    await cluster.write()
    cluster.commit(body)
    await cluster.until(lambda: cluster.nodes[0].logs.shared.is_unusable(KEY))
    replica = cluster.nodes[0].replicas[1]
    replica.append()
    await cluster.pass_time(5)
    assert replica.calls
    assert replica.state is State.UNCONFIRMED


@simulated
async def test_a_node_without_a_replica_knows_the_last_entry() -> None:
    cluster, reported = Cluster(0, "abcde"), list[int]()
    node = next(node for node in cluster.nodes if 1 not in node.replicas)
    node.logs.report_entries(reported.append)
    await cluster.write(1)
    await cluster.until(lambda: equals(reported, [1]))
    assert [node.logs.last_entry(store) for store in (1, 2)] == [1, 0]
    assert node.logs.shared.size(KEY) == (1, len(cluster.stream.messages[0].body))


@simulated
async def test_all_stores_learn_that_the_stream_is_full_or_has_no_leader() -> None:
    cluster = Cluster(0)
    node = cluster.nodes[0]
    await cluster.write()
    cluster.refusal = b'{"error": {"err_code": %d}}' % LOG_FULL
    node.replicas[1].append()
    await cluster.until(lambda: node.replicas[2].state is State.FULL)
    cluster.refusal = b""
    await cluster.write()
    assert node.replicas[2].state is State.OPEN

    cluster.stream.elected = None
    await cluster.until(lambda: node.replicas[2].state is State.NO_LEADER)
    assert node.logs.stale_since(2)
    cluster.elect()
    await cluster.write()
    assert node.logs.stale_since(2) is None


@simulated
async def test_a_deleted_stream_is_followed_until_the_catalog_no_longer_names_it() -> None:
    cluster = Cluster(0)
    await cluster.write()
    cluster.stream = None
    cluster.nodes[0].kill()
    cluster.nodes[0].start()
    states = [State.GONE, State.NO_LEADER, State.NO_LEADER]
    await cluster.until(lambda: equals([replica.state for replica in cluster.replicas(1)], states))
    assert [node.logs.shared.status(KEY).state for node in cluster.nodes] == states

    cluster.named.clear()
    for listener in cluster.records.listeners:
        listener(set())
    await cluster.until(lambda: equals(len(asyncio.all_tasks()), 1))
    assert cluster.nodes[1].logs.shared.size(KEY) == (0, 0)
    with pytest.raises(Unavailable, match="no longer recorded"):
        cluster.nodes[1].logs.log("store-1", 1, PERIOD)

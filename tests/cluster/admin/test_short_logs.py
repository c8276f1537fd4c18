"""Seeded schedules in which a log loses its end while a node is late."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from pyesdb.cluster.logs import roll_call, stream_log
from pyesdb.engine.log.contract import State
from tests.support.cluster.fake_stream import stored
from tests.support.replicated.short_logs import Cluster, Node, SimulatedLoop, now_us

Run = Callable[[Coroutine[Any, Any, None]], None]
SEEDS = range(20)


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Iterator[Run]:
    with asyncio.Runner(loop_factory=SimulatedLoop) as runner:
        for module in roll_call, stream_log:
            monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=runner.get_loop().time))
        yield runner.run


async def write(cluster: Cluster) -> None:
    for _ in range(cluster.random.randint(1, 3)):
        cluster.random.choice(cluster.running()).append()
    await cluster.settle()


async def crash(cluster: Cluster, *, is_damaged: bool) -> list[Node]:
    """One node misses entries, then the others crash. Only the first, late node runs afterwards."""
    random, stream = cluster.random, cluster.stream
    assert stream is not None
    await write(cluster)
    late, *others = random.sample(cluster.nodes, 3)
    is_killed, left_at = random.random() < 0.5, now_us()
    late.connection.is_up = False
    if is_killed:
        late.kill()
    elif random.random() < 0.5:
        late.append()
    await write(cluster)
    for node in others:
        node.kill()
    stream.elected = None
    if is_damaged:
        last = random.randrange(len(late.file), len(cluster.applied))
        del stream.messages[last - stream.first + 1 :]
        if last == len(late.file):  # as a leader, the late server kept entries to itself
            time = random.choice([left_at, now_us()])
            stream.messages += [stored(last + n, time + n) for n in range(1, random.randint(1, 5))]
    if is_killed:
        late.start()
    late.connection.is_up = True
    await cluster.pass_time(random.randrange(3))
    return [late, *others]


@pytest.mark.parametrize("seed", SEEDS)
def test_replicas_keep_entries_that_the_log_has_lost(run: Run, seed: int) -> None:
    async def test() -> None:
        cluster = Cluster(seed)
        for count in range(3):
            late, second, third = await crash(cluster, is_damaged=True)
            cluster.elect()  # a log server starts before its node
            late.append()
            await cluster.pass_time(cluster.random.randrange(3))
            second.start()
            await cluster.pass_time(cluster.random.randrange(15))
            assert late.calls
            assert cluster.replaced == count
            third.start()
            await cluster.settle()
            await write(cluster)
            assert late.file == second.file == third.file
            assert cluster.replaced == count + 1

    run(test())


@pytest.mark.parametrize("is_late", [False, True], ids=["running", "returning"])
@pytest.mark.parametrize("delay_s", [0.5, 5.0, 60.0])
def test_a_roll_call_waits_for_the_slow_file_that_has_the_entry(
    run: Run, delay_s: float, is_late: bool
) -> None:
    async def test() -> None:
        cluster = Cluster(0)
        await write(cluster)
        *others, ahead = cluster.nodes
        for node in others:
            node.kill()
        await write(cluster)
        ahead.kill()
        assert cluster.stream is not None
        del cluster.stream.messages[len(others[0].file) :]
        ahead.disk.delays["shop"] = delay_s
        for node in others:
            node.start()
        cluster.elect()
        if is_late:
            await cluster.pass_time(10)
        ahead.start(with_store=False)
        if is_late:
            await ahead.logs._roll_call.announce_return()
        others[0].append()
        await cluster.pass_time(70)
        assert others[0].calls

    run(test())


@pytest.mark.parametrize("seed", SEEDS)
def test_two_nodes_continue_if_nothing_is_lost_regardless_of_the_clocks(
    run: Run, seed: int
) -> None:
    async def test() -> None:
        cluster = Cluster(seed)
        for _ in range(3):
            _, second, third = await crash(cluster, is_damaged=False)
            second.start()
            cluster.skew_us = cluster.random.randrange(60_000_000)
            cluster.elect()
            await write(cluster)
            third.start()
        await cluster.settle()
        assert cluster.replaced == 0

    run(test())


@pytest.mark.parametrize("seed", SEEDS[:5])
def test_an_entry_on_only_one_replica_survives_if_its_node_returns_before_a_new_write(
    run: Run, seed: int
) -> None:
    async def test() -> None:
        cluster = Cluster(seed)
        late, second, third = await crash(cluster, is_damaged=False)
        assert cluster.stream is not None
        late.kill()
        assert len(late.file) < len(third.file)
        del cluster.stream.messages[len(late.file) :], second.file[len(late.file) :]
        late.start()
        second.start()
        cluster.elect()
        await cluster.pass_time(10)
        assert late.log.status.state is State.OPEN
        third.start()
        while late.log.status.state is not State.UNCONFIRMED:
            assert cluster.replaced == 0
            await cluster.pass_time(1)
        late.append()
        await cluster.settle()
        assert late.file == second.file == third.file

    run(test())


@pytest.mark.parametrize("seed", SEEDS)
def test_no_entry_changes_if_a_lagging_server_becomes_leader_before_its_node_runs(
    run: Run, seed: int
) -> None:
    async def test() -> None:
        cluster = Cluster(seed)
        late, second, third = await crash(cluster, is_damaged=True)
        late.kill()
        second.start()
        third.start()
        cluster.elect(late)
        second.append()
        await cluster.pass_time(10)
        late.start()
        await cluster.settle()
        assert late.file == second.file == third.file

    run(test())

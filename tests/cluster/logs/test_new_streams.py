"""The creation of streams for periods, against a JetStream that the test controls."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from pyesdb.cluster.logs import new_streams
from pyesdb.cluster.logs.new_streams import (
    CREATING_MAX,
    LIFE_US,
    STUCK_REQUESTS_MAX,
    StreamCreator,
    parse_deadline,
)
from pyesdb.cluster.nats.connection import NO_SERVERS, StreamError
from pyesdb.cluster.placement import Placement
from pyesdb.engine.log.sharing import is_shared, parse_replicas
from pyesdb.engine.node.cluster.replication import NewStream
from pyesdb.model.errors import Unavailable
from tests.support.cluster.fake_stream import until


class JetStream:
    def __init__(self) -> None:
        self.requests: asyncio.Queue[tuple[str, asyncio.Future[None]]] = asyncio.Queue()
        self.deleted: asyncio.Queue[str] = asyncio.Queue()
        existing = Mock(prefix="pyesdb", request_deletion=self.deleted.put)
        self.streams = StreamCreator(Mock(ask=self._create), Placement("abc", "a", 3), existing)
        self.streams.is_running = "abc".__contains__

    async def _create(self, subject: str, config: dict[str, Any]) -> dict[str, Any]:
        answer = asyncio.get_running_loop().create_future()
        self.requests.put_nowait((subject.removeprefix("STREAM.CREATE.pyesdb-"), answer))
        await answer
        return {"config": config}

    def wake(self) -> asyncio.Task[NewStream]:
        return asyncio.create_task(self.streams.create(lambda: 0, 3, is_shared=False))


@pytest.mark.parametrize("shares", [False, True])
def test_a_stream_key_encodes_the_kind_and_the_expiry_of_its_stream(shares: bool) -> None:
    stream = new_streams.choose_stream_key(5_000_000, 5, is_shared=shares)
    assert parse_deadline(stream.key) == stream.until == 5_000_000 + LIFE_US
    assert is_shared(stream.key) is shares
    assert not shares or parse_replicas(stream.key) == 5
    assert [parse_deadline(key) for key in ("7", "c3xab", "m")] == [None] * 3


def test_a_key_is_requested_once_even_if_the_answer_is_lost() -> None:
    async def run() -> None:
        servers = JetStream()
        failing = servers.wake()
        key, answer = await servers.requests.get()
        answer.set_exception(Unavailable("no answer"))
        with pytest.raises(Unavailable):
            await failing
        assert await servers.deleted.get() == key
        repeated = servers.wake()
        (await servers.requests.get())[1].set_result(None)
        assert (await repeated).key != key

    asyncio.run(run())


@pytest.mark.parametrize("are_stuck", [False, True])
def test_concurrent_stream_creations_are_limited_unless_they_are_stuck(
    monkeypatch: pytest.MonkeyPatch, are_stuck: bool
) -> None:
    monkeypatch.setattr(new_streams, "STUCK_S", 0.0 if are_stuck else 3600.0)

    async def run() -> None:
        servers = JetStream()
        waking = [servers.wake() for _ in range(CREATING_MAX + 1)]
        requests = [await servers.requests.get() for _ in range(CREATING_MAX)]
        if not are_stuck:
            assert servers.requests.empty()
            requests[0][1].set_result(None)
        key, answer = await servers.requests.get()
        answer.set_result(None)
        assert (await waking[-1]).key == key

    asyncio.run(run())


def describe_new_stream(replicas: int, *current: bool) -> dict[str, Any]:
    followers = [{"current": each, "active": int(each)} for each in current]
    group = {"leader": "a-1", "replicas": followers}
    return {"config": {"num_replicas": replicas}, "state": {"last_seq": 0}, "cluster": group}


@pytest.mark.parametrize(
    ("answers", "wait_s", "is_kept"),
    [
        ([describe_new_stream(3, True, True)], 0.0, True),
        ([describe_new_stream(3, True, False), describe_new_stream(3, True, True)], 60.0, True),
        ([describe_new_stream(3, True, False)], 0.0, False),
        ([describe_new_stream(2, True)], 60.0, False),
    ],
)
def test_a_stream_that_needs_all_replicas_is_deleted_unless_all_hold_it(
    monkeypatch: pytest.MonkeyPatch, answers: list[Any], wait_s: float, is_kept: bool
) -> None:
    monkeypatch.setattr(new_streams, "_REPLICAS_S", wait_s)

    async def run() -> None:
        servers = JetStream()
        servers.streams._connection = Mock(ask=(ask := AsyncMock(side_effect=answers)))
        creation = servers.streams.create(lambda: 0, 3, is_shared=False, needs_all=True)
        if is_kept:
            await creation
        else:
            with pytest.raises(Unavailable, match="Fewer than 3 servers"):
                await creation
            await servers.deleted.get()
        assert ask.call_count == len(answers)

    asyncio.run(run())


def test_a_stuck_request_for_all_replicas_ends_when_a_node_is_found_down(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(new_streams, "STUCK_S", 0.0)

    async def run() -> None:
        servers = JetStream()
        creation = servers.streams.create(lambda: 0, 3, is_shared=False, needs_all=True)
        waking = asyncio.create_task(creation)
        await servers.requests.get()
        servers.streams.is_running = "ab".__contains__
        with pytest.raises(Unavailable, match="Fewer than 3 nodes"):
            await waking

    asyncio.run(run())


def test_a_stuck_request_is_overtaken_while_a_node_is_down(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(new_streams, "STUCK_S", 0.0)

    async def run() -> None:
        servers = JetStream()
        servers.streams.is_running = "ab".__contains__
        waking = servers.wake()
        requests = dict([await servers.requests.get() for _ in range(STUCK_REQUESTS_MAX)])
        *stuck, last = requests
        requests[last].set_result(None)
        assert (await waking).key == last
        assert servers.requests.empty()
        requests[stuck[0]].set_exception(Unavailable("no answer"))
        for key in stuck[1:]:
            requests[key].set_result(None)
        assert {await servers.deleted.get() for _ in stuck} == set(stuck)
        assert servers.deleted.empty()

    asyncio.run(run())


def test_a_creation_ends_if_all_its_requests_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a majority, each request times out while later ones are still waiting."""
    monkeypatch.setattr(new_streams, "STUCK_S", 0.0)

    async def run() -> None:
        servers = JetStream()
        servers.streams.is_running = "a".__contains__
        waking = servers.wake()
        requests = dict([await servers.requests.get() for _ in range(STUCK_REQUESTS_MAX)])
        for key, answer in requests.items():
            answer.set_exception(Unavailable("no answer"))
            assert await servers.deleted.get() == key
        await until(lambda: waking.done() or not servers.requests.empty())
        assert servers.requests.empty()
        assert isinstance(waking.exception(), Unavailable)

    asyncio.run(run())


def test_a_slow_request_is_not_repeated_while_all_nodes_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(new_streams, "STUCK_S", 0.0)

    async def run() -> None:
        servers = JetStream()
        servers.streams.is_running = is_running = Mock(return_value=True)
        waking = servers.wake()
        key, answer = await servers.requests.get()
        await until(lambda: is_running.call_count > 100)
        answer.set_result(None)
        assert (await waking).key == key
        assert servers.requests.empty()

    asyncio.run(run())


@pytest.mark.parametrize(
    "steps",
    [
        [(0, "ab", None), (1, "ab", None), (2, "ab", 2), (600, "ab", 2)],
        [(0, "ab", None), (2, "ab", 2), (3, "abc", None), (6, "abc", None)],
        [(0, "abc", None), (600, "abc", None), (603, "abc", None)],
        [(0, "abc", None), (5, "abc", None), (10, "abc", 2), (600, "abc", 2)],
    ],
    ids=["node is down", "node has returned", "old refusal", "server has no space"],
)
def test_a_stream_gets_fewer_replicas_only_if_jetstream_keeps_refusing_a_running_node(
    monkeypatch: pytest.MonkeyPatch, steps: list[tuple[int, str, int | None]]
) -> None:
    """Each step has a time, the running nodes, and the replicas of the stream that is created."""

    async def ask(_: str, config: dict[str, Any]) -> dict[str, Any]:
        if config["num_replicas"] == 3:
            raise StreamError("no suitable peers", number=NO_SERVERS)
        created.append(config["num_replicas"])
        return {"config": config}

    async def create() -> None:
        with suppress(Unavailable):
            await streams.create(lambda: 0, 3, is_shared=True)

    existing = Mock(prefix="pyesdb", request_deletion=AsyncMock())
    streams = StreamCreator(Mock(ask=ask), Placement("abc", "a", 3), existing)
    for now, running, replicas in steps:
        monkeypatch.setattr(new_streams, "time", SimpleNamespace(monotonic=lambda now=now: now))
        streams.is_running, created = running.__contains__, list[int]()
        asyncio.run(create())
        assert created == ([replicas] if replicas else [])

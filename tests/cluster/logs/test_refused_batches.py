"""Why the log of a store takes no batch: it is full, or its leader is the only replica."""

import sys
from collections.abc import Iterable
from contextlib import closing
from itertools import chain, cycle, repeat
from math import inf
from typing import Any
from unittest.mock import Mock
from uuid import uuid4

import msgspec
import pytest

import pyesdb
from pyesdb import LeaderUnavailable, NewEvent, OutcomeUnknown, Unavailable
from pyesdb.cluster.logs import stream_log
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.nats import data
from pyesdb.cluster.nats.connection import (
    LOG_FULL,
    NO_MESSAGE,
    NO_SERVERS,
    NO_STREAM,
    NatsConnection,
    StreamError,
)
from pyesdb.engine.log.contract import State
from pyesdb.operations.cluster import describe
from tests.support import waiting
from tests.support.cluster.answers import Answers
from tests.support.cluster.fake_stream import Server, proposing, run, stored, until
from tests.support.cluster.fixtures import Make
from tests.support.cluster.log_servers import one
from tests.support.cluster.nodes import log_servers
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.cluster.zones import log as log_on
from tests.support.cluster.zones import placed
from tests.support.waiting import equals

NO_LEADER, STORED = -1, 0
STORE_CLOSED, TOO_MANY_REQUESTS = 10077, 10167


class Scripted(Server):
    """Answers the batches with these error codes."""

    def __init__(self, codes: Iterable[int]) -> None:
        super().__init__(10)
        self.codes = iter(codes)
        self.sent = self.asked = 0
        self.info: dict[str, Any] = {}

    async def ask(self, _: str) -> dict[str, Any]:
        self.asked += 1
        return await super().ask(_) | self.info

    async def request(self, _: str, __: bytes, ___: float) -> bytes:
        self.sent += 1
        code = next(self.codes)
        if code == NO_LEADER:
            raise LeaderUnavailable("no leader")
        return b'{"error": {"err_code": %d}}' % code if code else b'{"seq": 1}'


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream_log, "_RETRY_S", 0.0)


@pytest.mark.parametrize(
    ("codes", "state"),
    [
        (repeat(LOG_FULL), State.FULL),
        (chain([LOG_FULL, NO_LEADER] * 3, repeat(NO_LEADER)), State.FULL),  # each leader steps down
        (chain([LOG_FULL], repeat(NO_LEADER)), State.NO_LEADER),  # the next one may have space
        (cycle([STORE_CLOSED, TOO_MANY_REQUESTS]), State.NO_LEADER),
    ],
)
def test_a_log_counts_as_full_after_repeated_refusals_by_its_leaders(
    codes: Iterable[int], state: State
) -> None:
    async def test() -> None:
        server = Scripted(codes)
        log, _ = await proposing(server)
        await until(lambda: server.sent > 10)
        assert log.status.state is state

    run(test)


def test_a_log_that_has_taken_an_entry_is_no_longer_full(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each refusal restarts the confirmation, so the entry is read in a pause between two."""
    monkeypatch.setattr(stream_log, "_RETRY_S", 0.001)

    async def test() -> None:
        server = Scripted(chain([LOG_FULL] * 3, repeat(NO_LEADER)))
        log, _ = await proposing(server)
        await until(lambda: log.status.state is State.FULL)
        server.stored.append(stored(2, 20))
        log.on_message(server.stored[-1])
        await until(lambda: log.status.state is State.NO_LEADER)

    run(test)


def info(count: int, *active: int, **group: Any) -> dict[str, Any]:
    """A stream whose leader has heard the other replicas so long ago; 0 for never."""
    others = [{"active": nanoseconds} for nanoseconds in active]
    return {
        "config": {"num_replicas": count},
        "cluster": {"leader": "a", "leader_since": "2026-02-01T00:00Z", "replicas": others} | group,
        "created": "1970-01-01T00:00Z",
    }


@pytest.mark.parametrize(
    "alone", [info(2), info(2, 0), info(2, 5, 5, leader=""), info(3, 0, 0, desired={})]
)
def test_no_batch_is_sent_to_a_leader_that_is_the_only_replica(alone: dict[str, Any]) -> None:
    async def test() -> None:
        server = Scripted([STORED])
        server.info = alone | {"cluster": alone["cluster"] | {"leader": "a"}}
        log, _ = await proposing(server)
        server.info = alone
        await until(lambda: server.asked > 5 or server.sent > 0)
        assert (server.sent, log.status.state) == (0, State.NO_LEADER)
        server.info = info(2, 5)
        await until(lambda: log.status.state is State.OPEN)
        assert server.sent == 1

    run(test)


@pytest.mark.parametrize("whole", [info(3, 5, 5), info(1)])
def test_a_log_with_all_its_replicas_is_not_checked_for_each_batch(whole: dict[str, Any]) -> None:
    async def test() -> None:
        server = Scripted([TOO_MANY_REQUESTS, STORED])
        server.info = whole
        await proposing(server)
        await until(lambda: equals(server.sent, 2))
        assert server.asked == 1

    run(test)


def code_of(connection: NatsConnection, what: str, body: dict[str, Any] | None = None) -> int:
    with pytest.raises(StreamError) as raised:
        connection.call(connection.ask(what, body, 60), 60)
    return raised.value.number


@pytest.mark.slow
def test_the_error_code_constants_match_a_real_nats_server(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = log_servers()[0]
    with closing(NatsConnection(member.url, member.user, member.password)) as connection:
        connection.open(60)
        five = {"name": "five", "num_replicas": 5}
        assert code_of(connection, "STREAM.CREATE.five", five) == NO_SERVERS

    usual = data.render_configuration
    monkeypatch.setattr(
        data,
        "render_configuration",
        lambda *given: usual(*given).replace(f"max_file: {given[1].max_file}", "max_file: 1MB"),
    )
    server = make(one())
    server.start()
    server.wait_until_formed(60)
    with closing(NatsConnection(server.url, server.user, server.password)) as connection:
        connection.open(60)
        assert code_of(connection, "STREAM.INFO.log") == NO_STREAM
        assert code_of(connection, "STREAM.DELETE.log") == NO_STREAM
        connection.call(connection.ask("STREAM.CREATE.log", {"name": "log"}, 60), 60)
        assert code_of(connection, "STREAM.MSG.GET.log", {"seq": 1}) == NO_MESSAGE
        answers = [
            connection.call(connection.request("log", bytes(600_000), 60), 60) for _ in "abcd"
        ]
        assert b'"err_code":%d' % LOG_FULL in answers[-1]


@pytest.mark.parametrize(
    ("nodes", "full", "is_full"),
    [("abc", "a", False), ("abc", "bc", True), ("abc", "cde", False), ("ab", "b", True)],
)
def test_a_log_is_full_when_no_majority_of_its_servers_has_space(
    nodes: str, full: str, is_full: bool
) -> None:
    stream, followed = log_on(nodes, len(nodes)), Mock(after=0)
    answers: Any = Answers({"streams": [msgspec.to_builtins(stream)], "total": 1, "limit": 256})
    with closing(Replication(answers, placed("     "), answers)) as logs:
        logs._receiver.logs = {"pyesdb-3": followed}
        logs.streams.full_servers._announced_at = dict.fromkeys(full, inf) | {
            "a": inf if "a" in full else -inf
        }
        answers.call(logs._receiver._poll_streams(), 60)
        (size,) = logs.streams.list_sizes([stream])
    assert (followed.mark_full.called, followed.mark_available.called) == (is_full, not is_full)
    assert size.full == set(nodes) & set(full)


SMALL_LIMIT = """
import sys
from pyesdb.cli import main
from pyesdb.cluster.nats import data
usual = data.render_configuration
def small(cluster, kept, *places):
    kept.max_file = 1 << 20
    return usual(cluster, kept, *places)
data.render_configuration = small
del sys.argv[1:4]
sys.exit(main())
"""


@pytest.mark.long
@pytest.mark.timeout(280)
def test_full_logs_are_reported_and_accept_events_after_a_restart(cluster: Cluster) -> None:
    """The node of the client has space."""
    small = sys.executable, "-c", SMALL_LIMIT
    nodes = {name: cluster.begin(name, wrapper=small if name in "ab" else ()) for name in "abc"}
    for node in nodes.values():
        node.wait_until_ready()
    with pyesdb.open(cluster.url("c"), timeout=60) as db:
        store, stored_ids = db.create_store("shop"), []

        def is_refused() -> bool:
            event = NewEvent("E", "x" * 400_000, id=uuid4())
            try:
                store.append("s", event, timeout=2)
            except (Unavailable, OutcomeUnknown) as error:
                return "log is full" in str(error)
            stored_ids.append(event.id)
            return False

        waiting.until(is_refused)
        words = "full on a and b: make room on the disk of each such node and restart it"
        waiting.until(lambda: any(words in one.problem for one in describe(db, "shop").stores))
        for name in "ab":
            assert "have reached their limit of 1 MiB" in nodes[name].said
            nodes[name].stop()
            cluster.begin(name).wait_until_ready()
        wait_until_healthy(cluster.url("c"))
        count = len(stored_ids)
        waiting.until(lambda: not is_refused() and len(stored_ids) > count)
        assert {event.id for event in store.read("s")} >= set(stored_ids)

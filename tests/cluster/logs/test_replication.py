"""How a node makes the logs of stores, when the servers do not answer at once."""

import asyncio
import threading
import time
from contextlib import closing
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from pyesdb import LeaderUnavailable
from pyesdb.cluster.logs import receiver
from pyesdb.cluster.logs.comparison import compare_replicas
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.nats.connection import NO_STREAM, StreamError
from pyesdb.cluster.placement import Placement
from pyesdb.cluster.upkeep import truncation
from pyesdb.model.errors import Unavailable
from pyesdb.runtime.concurrency.periodic import PeriodicTasks
from tests.support.cluster.answers import Answers, to_info
from tests.support.cluster.nodes import Nodes

PLACED = Placement("abc", "a", 3)


def test_a_log_reports_how_many_replicas_it_lacks() -> None:
    """Until it has them, the status of the cluster must not say that all is well."""
    rest: Any = None
    config = {"name": "pyesdb-3", "num_replicas": 3, "metadata": {"store": "shop"}}
    stream = to_info({"config": config, "cluster": {"leader": "a-1"}})
    for replicas, said in (1, ""), (3, ""), (5, "its log has fewer replicas than it should have"):
        with closing(Replication(rest, Placement("abcde", "a", replicas), rest)) as logs:
            (log,) = logs.streams.list_sizes([stream])
        assert compare_replicas(("shop", 3), {}, [], log, "").problem.partition(":")[0] == said


def test_a_log_is_found_though_the_leader_does_not_answer_at_first() -> None:
    answers: Any = Answers(
        Unavailable("no answer"),
        StreamError("stream not found", number=NO_STREAM),
        Unavailable("no answer"),
        {"config": {"metadata": {"database": "1"}}},
    )
    assert Replication(answers, PLACED, answers).create("$system", 0) == {"database": "1"}
    info, create = "STREAM.INFO.pyesdb-0", "STREAM.CREATE.pyesdb-0"
    assert answers.asked == [info, info, create, info]


def test_an_unexpected_answer_stops_neither_log_comparison_nor_truncation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    listed = {"streams": [], "total": 0, "limit": 256}
    answers: Any = Answers({}, listed, {}, listed)
    monkeypatch.setattr(receiver, "_CHECK_S", 0.0)
    monkeypatch.setattr(truncation, "EVERY_S", 0.0)
    logs = Replication(answers, PLACED, answers)

    async def compare() -> None:
        checking = asyncio.create_task(logs._receiver._check_periodically())
        while len(answers.left) > 2:  # noqa: ASYNC110  (it sets no event)
            await asyncio.sleep(0)
        checking.cancel()

    answers.call(compare(), 20)
    end = time.monotonic() + 20
    with truncation.LogTruncator(answers, logs, answers, answers).running(PeriodicTasks()):
        while answers.left:
            assert time.monotonic() < end
            time.sleep(0.001)


def test_an_incomplete_list_of_logs_is_refused_when_all_are_needed() -> None:
    """A node would be taken for empty that has one of them."""
    listed = {"streams": [], "total": 1, "limit": 256, "missing": ["pyesdb-3"]}
    answers: Any = Answers(listed, listed)
    logs = Replication(answers, PLACED, answers)
    assert logs.streams.fetch_infos() == []
    with pytest.raises(Unavailable, match="Some logs do not answer"):
        logs.streams.fetch_infos(whole=True)


def page(*leaders: str, first: int = 0, total: int = 2) -> dict[str, Any]:
    streams = [
        {"config": {"name": f"pyesdb-{n}"}, "state": {"last_seq": 7}, "cluster": {"leader": leader}}
        for n, leader in enumerate(leaders, first)
    ]
    return {"streams": streams, "total": total, "limit": 2}


def test_a_page_of_unresponsive_logs_does_not_end_the_list() -> None:
    answers: Any = Answers(page(total=4), page("a", first=2, total=4))
    found = Replication(answers, PLACED, answers).streams.fetch_infos()
    assert [stream.config.name for stream in found] == ["pyesdb-2"]


def test_a_log_is_marked_available_when_the_list_of_logs_shows_a_leader() -> None:
    answers: Any = Answers(page("a", ""))
    logs, led, other = Replication(answers, PLACED, answers), Mock(after=0), Mock(after=0)
    logs._receiver.logs = {"pyesdb-0": led, "pyesdb-1": other}
    answers.call(logs._receiver._poll_streams(), 20)
    assert (led.mark_available.call_count, other.mark_available.call_count) == (1, 0)


@pytest.mark.parametrize(("leaders", "is_due"), [(("a", "b"), False), (("a",), True)])
def test_the_next_comparison_is_due_at_once_unless_all_logs_have_answered(
    leaders: tuple[str, ...], is_due: bool
) -> None:
    answers: Any = Answers(page(*leaders))
    logs, before = Replication(answers, PLACED, answers), time.monotonic()
    logs._receiver.logs = {"pyesdb-0": Mock(after=0), "pyesdb-1": Mock(after=0)}
    answers.call(logs._receiver._poll_streams(), 20)
    assert (logs._receiver._check_at < before) is is_due


def test_the_first_entry_of_a_log_is_not_taken_from_an_empty_replica() -> None:
    empty = {"config": {"num_replicas": 3}, "state": {"last_seq": 0}, "cluster": {"leader": "a"}}
    answers: Any = Answers(empty, empty)
    leader = b'{"state": {"first_seq": 2, "last_seq": 2}}'
    answers.wait_for_leader = AsyncMock(side_effect=[None, leader])
    logs = Replication(answers, PLACED, answers)
    with pytest.raises(LeaderUnavailable):
        logs.first_entry(0)
    assert logs.first_entry(0) == 2


@pytest.mark.slow
def test_a_node_is_notified_of_a_new_leader(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    logs, resent = nodes.replications[0], threading.Event()
    stream, connection = f"{nodes.prefix}-0", logs._connection
    nodes.databases[0].create_store("shop")  # so it follows the log of the catalog
    monkeypatch.setattr(logs._receiver.logs[stream], "resend", resent.set)
    connection.call(connection.ask(f"STREAM.LEADER.STEPDOWN.{stream}", timeout_s=60), 60)
    assert resent.wait(60)

"""Stores that wait for a shared stream take the first one that any node lists."""

from unittest.mock import Mock

import pytest

from pyesdb.engine.log.periods import LogRecord
from pyesdb.engine.log.sharing import SharedList, build_shared_key
from pyesdb.engine.node.cluster.waking import SharedStreamWaker
from pyesdb.model.errors import Unavailable


class Node:
    """Its own requests for a stream get no answer."""

    def __init__(self) -> None:
        self.records = Mock(listed=SharedList(), listeners=[])
        self.replication = Mock(**{"log_replicas.return_value": 3})
        self.waker = SharedStreamWaker(self.records, self.replication)
        self.answers: list[object] = []

    def wake(self, incarnation: int) -> None:
        self.waker.wake(incarnation, LogRecord(1, (), 0), 0, b"", self.answers.append)

    def receive_list(self, *streams: str) -> None:
        self.records.listed = SharedList(self.records.listed.version + 1, streams)
        for listener in self.records.listeners:
            listener(set())


def test_waiting_stores_resume_when_another_node_lists_a_stream() -> None:
    node = Node()
    node.wake(1)
    node.wake(2)
    node.receive_list(build_shared_key("1x1", 3))
    assert node.answers == [None, None]
    on_created = node.replication.new_stream.call_args.args[2]
    on_created(Unavailable("no answer"))
    assert node.answers == [None, None]


@pytest.mark.parametrize(("replicas", "has_room"), [(5, True), (3, False)])
def test_a_stream_that_does_not_fit_resumes_no_store(replicas: int, has_room: bool) -> None:
    node = Node()
    node.records.has_room.return_value = has_room
    node.wake(1)
    node.receive_list(build_shared_key("1x1", replicas))
    assert node.answers == []


def test_a_node_requests_one_stream_at_a_time_also_after_its_stores_have_resumed() -> None:
    node = Node()
    node.wake(1)
    node.receive_list(build_shared_key("1x1", 3))
    node.receive_list()
    node.wake(2)
    assert node.replication.new_stream.call_count == 1
    on_created = node.replication.new_stream.call_args.args[2]
    on_created(error := Unavailable("no answer"))
    assert node.answers == [None, error]
    node.wake(2)
    assert node.replication.new_stream.call_count == 2

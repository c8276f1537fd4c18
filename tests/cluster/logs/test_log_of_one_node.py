"""The logs of a cluster of one node, which have no group of replicas."""

from contextlib import ExitStack
from typing import Any

import pytest

from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.nats.connection import NatsConnection
from pyesdb.cluster.placement import Placement
from pyesdb.cluster.upkeep import log_scrubbing
from pyesdb.cluster.upkeep.log_scrubbing import LogScrubber
from tests.support.cluster.nodes import start_log_servers

pytestmark = pytest.mark.slow


@pytest.mark.usefixtures("program")
def test_the_logs_of_a_single_node_are_checked_for_lost_entries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    unused: Any = None
    with ExitStack() as stack:
        [server] = start_log_servers("a", stack)
        connection = NatsConnection(server.url, server.user, server.password)
        connection.open(60)
        stack.callback(connection.close)
        logs = Replication(connection, Placement("a", "a", 1), unused)
        logs.create("shop", 1)
        [log] = logs.streams.list_sizes()
    monkeypatch.setattr(log_scrubbing, "PAUSE_S", 0.0)
    monkeypatch.setattr(logs.streams, "read_numbers", lambda *_: [1, 3])
    assert LogScrubber(unused, logs, unused)._read_gap("3", log._replace(first=1, last=3)) == 2

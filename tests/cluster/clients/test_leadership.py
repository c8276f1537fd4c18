"""Who leads while two nodes cannot reach each other. `make chaos` really separates them."""

from collections.abc import Iterator
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import pytest

from pyesdb.cluster.nats.connection import NatsConnection
from pyesdb.cluster.nats.replies import JetStreamState
from pyesdb.cluster.nats.supervisor import LogServer
from pyesdb.cluster.upkeep import heartbeats
from pyesdb.cluster.upkeep.heartbeats import MISSED_MAX, Heartbeats
from pyesdb.cluster.upkeep.leadership import LeadershipTransfer
from pyesdb.model.members import NodeHealth
from tests.support.cluster.nodes import start_log_servers
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow
Servers = dict[str, tuple[LogServer, NatsConnection]]


@pytest.fixture
def servers() -> Iterator[Servers]:
    """Servers of their own, because a change of their leader would disturb other tests."""
    with ExitStack() as stack:
        found: Servers = {}
        for server in start_log_servers("abc", stack):
            connection = NatsConnection(server.url, server.user, server.password)
            connection.open(60)
            stack.callback(connection.close)
            found[server.cluster.node] = server, connection
        yield found


def leaders(server: LogServer) -> list[str]:
    """The leaders of the group of all servers, and of each stream."""
    state = server.monitor.read("/jsz?streams=true", JetStreamState) or JetStreamState()
    return [state.meta_cluster.leader, *[stream.cluster.leader for stream in state.streams]]


def test_the_node_that_reaches_both_others_leads_all_groups(servers: Servers) -> None:
    middle, connection = servers["b"]
    for number in range(4):
        config = {"name": f"log{number}", "num_replicas": 3}

        def create(config: Any = config) -> bool:
            made = connection.start(connection.ask(f"STREAM.CREATE.{config['name']}", config))
            return made.exception() is None

        until(create)
    ends: list[LeadershipTransfer] = []
    for own, missing in "ac", "ca":
        heard: Any = SimpleNamespace(
            find_better_connected=lambda: frozenset("b"), is_reachable=missing.__ne__
        )
        ends.append(LeadershipTransfer(*servers[own], heard))

    def is_handed_over() -> bool:
        for end in ends:
            end.hand_over_if_cut_off()
        return equals(leaders(middle), [middle.server_name] * 5)

    until(is_handed_over)


def test_only_a_node_that_reaches_all_others_counts_as_better_connected(
    servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeats, "BEAT_S", 0.3)
    beats = {
        name: Heartbeats(link, server.cluster, NodeHealth)
        for name, (server, link) in servers.items()
    }
    lost: set[tuple[str, bytes]] = {("a", b"c"), ("c", b"a")}
    for name, own in beats.items():

        async def heard(message: Any, name: str = name, real: Any = own._on_heartbeat) -> None:
            if (name, message.data) not in lost:
                await real(message)

        monkeypatch.setattr(own, "_on_heartbeat", heard)
        own.start()
    until(
        lambda: equals(
            [one.find_better_connected() for one in beats.values()], [{"b"}, set(), {"b"}]
        )
    )

    lost.add(("b", b"c"))  # as if c had stopped
    until(
        lambda: beats["b"]._missed[b"c"] > 3 * MISSED_MAX and not beats["a"].find_better_connected()
    )
    said = beats["a"]._hears_all["b"]
    until(lambda: beats["b"]._missed[b"c"] > 6 * MISSED_MAX)
    assert beats["a"]._hears_all["b"] == said

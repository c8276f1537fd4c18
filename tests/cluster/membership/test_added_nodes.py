"""Logs move to added nodes while clients append, also if such a node dies meanwhile."""

import asyncio
import os
import signal
import time
from collections.abc import Generator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

import pyesdb
from benchmarks import added_nodes
from pyesdb import NewEvent
from pyesdb.cluster.logs.streams import (
    StreamManager,
    find_lagging_nodes,
    get_leader_term,
    get_nodes,
    get_stream_key,
    is_moving,
)
from pyesdb.cluster.members import Member
from pyesdb.cluster.nats.configuration import USER, build_placement
from pyesdb.cluster.nats.connection import NatsConnection
from pyesdb.cluster.nats.group import step_down
from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.cluster.nats.process import find_server_pid
from pyesdb.cluster.nats.replies import JetStreamState, StreamInfo, to_reply
from pyesdb.cluster.placement import Placement
from pyesdb.engine.log.sharing import is_shared
from pyesdb.operations.cluster import add_nodes, members, remove_nodes
from tests.support.cluster.monitoring import settings_of
from tests.support.cluster.ports import free_ports
from tests.support.cluster.serving import Cluster, Node, wait_until_healthy
from tests.support.waiting import equals, until

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("program"), pytest.mark.timeout(1200)]


def test_logs_and_leaders_spread_and_no_append_fails(tmp_path: Path) -> None:
    with added_nodes.three_nodes(tmp_path / "data") as cluster:
        asyncio.run(added_nodes.grow_under_load(cluster))
        assert min(map(added_nodes.count_logs, cluster.nodes)) >= 0.8 * 3 / 5 * 34


@contextmanager
def open_streams(data: Path) -> Generator[StreamManager]:
    """Connect to the log server of a node."""
    settings = settings_of(data)
    with closing(NatsConnection(settings.url, USER, settings.password)) as connection:
        connection.open(60)
        yield StreamManager(connection, Placement("a", "a", 3), "pyesdb", int)


def list_logs(streams: StreamManager) -> list[StreamInfo]:
    return streams._connection.call(streams.request_infos(), 60)


def take_meta_leadership(data: Path) -> None:
    """Let a node answer JetStream's API, so that no request is lost when other nodes die."""
    settings = settings_of(data)

    def leads() -> bool:
        state = settings.monitor.read("/jsz", JetStreamState) or JetStreamState()
        if state.meta_cluster.leader == settings.server_name:
            return True
        step_down(settings, settings.server_name)
        return False

    until(leads)


def kill(node: Node, data: Path) -> None:
    log_server = find_server_pid(data / "log")
    assert log_server is not None
    node.stop(signal.SIGKILL)
    os.kill(log_server, signal.SIGKILL)


def test_an_added_node_that_dies_while_a_log_moves_to_it_can_be_removed(cluster: Cluster) -> None:
    """The move's source is down, too. Otherwise JetStream finishes the move without its target."""
    nodes, url, folder = cluster.start(), cluster.url("a"), cluster.folder
    with pyesdb.open(url, timeout=60) as db, open_streams(folder / "a") as streams:
        db.create_store("shop", raft_group="own").append("s", NewEvent("Before"))
        own_logs = [log for log in list_logs(streams) if not is_shared(get_stream_key(log))]
        name = max(own_logs, key=lambda log: log.created).config.name

        def describe_log() -> StreamInfo:
            while True:
                time.sleep(0.1)
                with suppress(pyesdb.Unavailable):  # during an election
                    info = to_reply(streams.call_api("INFO", name), StreamInfo)
                    if get_leader_term(info):
                        return info

        cluster.members |= {new: Member(new, LOOPBACK, *free_ports(2)) for new in "de"}
        add_nodes(db, ",".join(str(cluster.members[new]) for new in "de"))
        nodes |= {new: cluster.begin(new) for new in "de"}
        until(lambda: equals(members(db).names("active"), set("abcde")))
        wait_until_healthy(url)
        until(lambda: not is_moving(describe_log()))
        before = get_nodes(describe_log())
        source, target = max(before & set("bc")), max(set("de") - before)
        take_meta_leadership(folder / "a")
        kill(nodes[source], folder / source)
        until(lambda: source in find_lagging_nodes(describe_log()))
        tags = build_placement(before ^ {source, target}, "abcde")
        log_server = find_server_pid(folder / target / "log")
        assert log_server is not None
        os.kill(log_server, signal.SIGSTOP)  # or the move would end within half a second
        streams.call_api("UPDATE", name, describe_log().whole_config | {"placement": tags})
        kill(nodes[target], folder / target)

        until(lambda: any(f"log {name} is cancelled" in node.said for node in nodes.values()))
        until(lambda: not is_moving(log := describe_log()) and equals(get_nodes(log), before))
        cluster.begin(source).wait_until_ready()
        remove_nodes(db, target)
        until(lambda: target not in members(db).names())
        wait_until_healthy(url)
        db.store("shop").append("s", NewEvent("After"))
        events = db.store("shop").read("s", consistency="linearizable")
        assert [event.type for event in events] == ["Before", "After"]

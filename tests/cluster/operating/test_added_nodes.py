"""Logs move to added nodes while clients append, also if such a node dies meanwhile."""

import asyncio
import os
import signal
from contextlib import closing
from pathlib import Path

import pytest

import pyesdb
from benchmarks import added_nodes
from pyesdb.cluster.logs.streams import StreamManager, get_nodes, is_moving
from pyesdb.cluster.members import Member
from pyesdb.cluster.nats.configuration import USER
from pyesdb.cluster.nats.connection import API_S, NatsConnection
from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.cluster.nats.process import find_server_pid
from pyesdb.cluster.nats.replies import StreamInfo
from pyesdb.cluster.placement import Placement
from pyesdb.operations.cluster import add_nodes, members, remove_nodes
from tests.support.cluster.monitoring import settings_of
from tests.support.cluster.ports import free_ports
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.cluster.writer import Writer
from tests.support.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("program"), pytest.mark.timeout(1200)]


def test_logs_and_leaders_spread_and_no_append_fails(tmp_path: Path) -> None:
    with added_nodes.three_nodes(tmp_path / "data") as cluster:
        asyncio.run(added_nodes.grow_under_load(cluster))
        assert min(map(added_nodes.count_logs, cluster.nodes)) >= 0.8 * 3 / 5 * 34


def list_logs(connection: NatsConnection) -> list[StreamInfo]:
    streams = StreamManager(connection, Placement("a", "a", 3), "pyesdb", int)
    return connection.call(streams.request_infos(), 4 * API_S)


def test_an_added_node_that_dies_while_logs_move_to_it_can_be_removed(cluster: Cluster) -> None:
    cluster.start()
    url, settings = cluster.address("abc"), settings_of(cluster.folder / "a")
    with (
        closing(NatsConnection(settings.url, USER, settings.password)) as connection,
        pyesdb.open(url, timeout=60) as db,
    ):
        connection.open(60)
        writer = Writer(url)
        try:
            until(lambda: all(writer.stored.values()))
            cluster.members["d"] = Member("d", LOOPBACK, *free_ports(2))
            add_nodes(db, str(cluster.members["d"]))
            added = cluster.begin("d")
            added.wait_until_ready()
            log_server = find_server_pid(cluster.folder / "d" / "log")
            assert log_server is not None
            until(lambda: any(map(is_moving, list_logs(connection))))
            added.stop(signal.SIGKILL)
            os.kill(log_server, signal.SIGKILL)
            until(lambda: not any(map(is_moving, list_logs(connection))))
            remove_nodes(db, "d")
            until(lambda: members(db).names() == set("abc"))
            wait_until_healthy(url)
            assert {get_nodes(log) for log in list_logs(connection)} == {frozenset("abc")}
        finally:
            writer.stop()
        for name, stored in writer.stored.items():
            events = db.store(name).read("s", consistency="linearizable")
            assert [event.json() for event in events] == stored

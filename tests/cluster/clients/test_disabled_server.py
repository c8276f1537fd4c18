"""A node whose nats-server is disabled by a full disk, and is then restarted."""

from contextlib import ExitStack, closing
from math import inf
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from pyesdb import NewEvent
from pyesdb.cluster.join import join
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.members import cluster_of
from pyesdb.cluster.nats import supervisor
from pyesdb.cluster.nats.connection import NatsConnection
from pyesdb.cluster.nats.monitoring import Monitor
from pyesdb.cluster.nats.supervisor import LogServer
from pyesdb.cluster.placement import Placement
from tests.support.cluster.fixtures import SECRET
from tests.support.cluster.log_servers import one
from tests.support.cluster.nodes import start_log_servers
from tests.support.waiting import equals, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("program")]


def test_clients_are_told_to_prefer_other_nodes_until_the_server_has_caught_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The monitoring port of the server says "disabled" until the server is restarted."""
    disabled: list[str] = []
    servers: list[LogServer] = []
    ask, start = Monitor.ask, LogServer.start

    def answer(monitor: Monitor, path: str) -> dict[str, Any] | None:
        found = ask(monitor, path)
        if found and path == "/jsz" and found["server_id"] in disabled:
            return found | {"disabled": True}
        return found

    def start_and_keep(server: LogServer, *arguments: Any) -> None:
        servers.append(server)
        start(server, *arguments)

    monkeypatch.setattr(Monitor, "ask", answer)
    monkeypatch.setattr(LogServer, "start", start_and_keep)
    monkeypatch.setattr(supervisor, "STATE_S", 0.0)
    monkeypatch.setattr(supervisor, "ROOM_BYTES", inf)
    monkeypatch.setattr(supervisor, "CATCH_UP_S", inf)
    with join(cluster_of("shop", "a", one(), SECRET), tmp_path / "a") as joined:
        [server], told = servers, [-1]

        def server_id() -> str:
            return (ask(server.monitor, "/jsz") or {}).get("server_id", "")

        joined.health.report_to(lambda health: told.append(health.penalty))
        until(lambda: equals(told[-1], 0))
        while not (first := server_id()):  # a busy server may miss the timeout
            continue
        disabled.append(first)
        until(lambda: equals(told[-1], 1))

        monkeypatch.setattr(supervisor, "ROOM_BYTES", 0)
        until(lambda: server_id() not in ("", *disabled))
        monkeypatch.setattr(supervisor, "ROOM_BYTES", inf)
        assert joined.database.store().append("s", NewEvent("E"), timeout=60).version == 0
        until(lambda: not server._disabled and joined.health.heartbeats.reaches_all())
        reports = len(told)
        until(lambda: len(told) > reports + 1)
        assert told[-1] == 1

        server._caught_up_at = -inf
        until(lambda: equals(told[-1], 0))


def test_requests_in_flight_are_resent_after_a_restart_of_the_server() -> None:
    unused: Any = None
    with ExitStack() as stack:
        [server] = start_log_servers("a", stack)
        connection = NatsConnection(server.url, server.user, server.password)
        connection.open(60)
        stack.callback(connection.close)
        logs = stack.enter_context(closing(Replication(connection, Placement("a", "a", 1), unused)))
        logs.start()
        followed = logs._receiver.logs["pyesdb-3"] = Mock(after=0)
        with server._process_lock:
            server._restart()
        until(lambda: followed.resend.called)

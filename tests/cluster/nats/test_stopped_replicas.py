"""A nats-server whose replica has stopped is restarted, but not at the cost of the majority."""

import resource
import sys
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest

from pyesdb import Unavailable
from pyesdb.cluster.members import Member, cluster_of
from pyesdb.cluster.nats import stopped_replicas
from pyesdb.cluster.nats.connection import NatsConnection
from pyesdb.cluster.nats.monitoring import Monitor
from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.cluster.nats.process import find_server_pid
from pyesdb.cluster.nats.stopped_replicas import StoppedReplicaWatch
from tests.support.cluster.fixtures import SECRET
from tests.support.cluster.nodes import start_log_servers
from tests.support.waiting import equals, until

STREAM = "JetStream stream 'PYESDB > pyesdb-3' is not current: "
QUOTA = STREAM + "node write error: disk quota exceeded"


class Servers:
    """The monitoring port of each node, and their clock."""

    read = Monitor.read

    def __init__(self) -> None:
        self.now = 1000.0
        self.errors: list[str] = []
        self.connected: dict[str, float] = {}
        """Since when there is a route to each other node."""

    def ask(self, path: str) -> dict[str, Any]:
        if path.startswith("/healthz"):
            return {"errors": [{"error": error} for error in self.errors]}
        routes = [
            {"remote_name": f"{name}-1", "start": datetime.fromtimestamp(at, UTC).isoformat()}
            for name, at in self.connected.items()
        ]
        return {"routes": routes * 3}  # two servers have several connections

    def restarts(self, watch: StoppedReplicaWatch, seconds: int) -> list[float]:
        """When a node restarts its server during the next seconds."""
        found: list[float] = []
        monitor: Any = self
        for _ in range(2 * seconds):
            self.now += 0.5
            if watch.needs_restart(monitor):
                found.append(self.now)
        return found


@pytest.fixture
def servers(monkeypatch: pytest.MonkeyPatch) -> Servers:
    made = Servers()
    monkeypatch.setattr(stopped_replicas, "time", SimpleNamespace(monotonic=lambda: made.now))
    monkeypatch.setattr(stopped_replicas, "now_us", lambda: int(made.now * 1e6))
    return made


def watch_of(node: str, names: str = "abc") -> StoppedReplicaWatch:
    members = [Member(name, LOOPBACK, 5000 + n, 6000 + n) for n, name in enumerate(names)]
    return StoppedReplicaWatch(cluster_of("shop", node, members, SECRET))


@pytest.mark.parametrize(
    ("error", "soon", "later"),
    [
        (QUOTA, True, True),
        (STREAM + "stream write error: too many open files", True, True),
        ("JetStream meta layer write error: input/output error", True, True),
        (STREAM + "monitor goroutine not running", False, True),
        (STREAM + "stream not found", False, True),
        (STREAM + "stream catching up", False, False),
        (STREAM + "group node unhealthy", False, False),
        ("JetStream has not established contact with a meta leader", False, False),
    ],
)
def test_only_a_replica_that_has_stopped_needs_a_restart(
    servers: Servers, error: str, soon: bool, later: bool
) -> None:
    servers.errors, servers.connected, watch = [error], {"b": 0, "c": 0}, watch_of("a")
    assert bool(servers.restarts(watch, 12)) is soon
    assert bool(servers.restarts(watch, 60)) is later


@pytest.mark.parametrize(
    ("names", "others", "restarts"),
    [
        ("a", "", True),
        ("abc", "", True),
        ("abc", "b", False),
        ("abc", "bx", False),
        ("abcde", "bc", False),
        ("abcde", "bcd", True),
    ],
)
def test_a_log_server_is_restarted_only_if_the_others_keep_a_majority(
    servers: Servers, names: str, others: str, restarts: bool
) -> None:
    servers.errors, servers.connected = [QUOTA], dict.fromkeys(others, 0)
    assert bool(servers.restarts(watch_of("a", names), 60)) is restarts


def test_a_log_server_is_not_restarted_until_the_missing_node_is_back_and_stable(
    servers: Servers, caplog: pytest.LogCaptureFixture
) -> None:
    servers.errors, servers.connected, watch = [QUOTA], {"b": 0}, watch_of("a")
    assert servers.restarts(watch, 60) == []
    assert caplog.text.count("Start node c.") == 1
    for _ in range(10):  # its server restarts again and again
        servers.connected["c"] = servers.now
        assert servers.restarts(watch, 4) == []
    assert servers.restarts(watch, 12)


def test_nodes_with_the_same_error_restart_at_different_times(servers: Servers) -> None:
    servers.errors, servers.connected = [QUOTA], dict.fromkeys("abc", 0)
    firsts: list[float] = []
    for name in "abc":
        servers.now = 1000.0
        firsts.append(servers.restarts(watch_of(name), 12)[0])
    assert min(later - earlier for earlier, later in pairwise(sorted(firsts))) >= 2


def test_restarts_back_off_while_the_error_recurs(servers: Servers) -> None:
    servers.errors, servers.connected, watch = [QUOTA], {"b": 0, "c": 0}, watch_of("a")
    assert len(servers.restarts(watch, 3600)) <= 10
    servers.errors = []
    assert servers.restarts(watch, 1900) == []
    servers.errors = [QUOTA]
    assert len(servers.restarts(watch, 40)) >= 2


@pytest.mark.slow
@pytest.mark.timeout(280)
@pytest.mark.skipif(sys.platform != "linux", reason="changes the limits of another process")
@pytest.mark.usefixtures("program")
def test_a_replica_counts_for_the_majority_again_after_a_write_error() -> None:
    with ExitStack() as stack:
        a, b, c = start_log_servers("abc", stack)
        connection = stack.enter_context(closing(NatsConnection(c.url, c.user, c.password)))
        connection.open(60)

        def answers(subject: str, body: bytes) -> bool:
            with suppress(Unavailable):
                return b'"error"' not in connection.call(connection.request(subject, body, 2), 60)
            return False

        config = b'{"name": "log", "subjects": ["entries"], "num_replicas": 3}'
        until(lambda: answers("$JS.API.STREAM.CREATE.log", config))
        until(lambda: answers("entries", b"first"))
        pid = find_server_pid(a.folder)
        assert pid is not None
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (1, 1))
        until(lambda: answers("entries", b"second"))

        until(lambda: find_server_pid(a.folder) not in (pid, None))
        until(lambda: equals((a.monitor.ask("/healthz") or {}).get("status"), "ok"))
        b.stop()
        until(lambda: answers("entries", b"third"))

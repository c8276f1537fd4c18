"""Clients of all protocols have open connections through HAProxy to a node that then fails."""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import product
from threading import Event

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.cluster.members import Member
from pyesdb.cluster.nats.process import find_server_pid
from tests.support.chaos import machines
from tests.support.cluster import protocol_clients as c
from tests.support.cluster import sync_gate
from tests.support.cluster.authority import Authority
from tests.support.cluster.balancer import Balancer
from tests.support.cluster.fixtures import SECRET
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.kurrent.server import official
from tests.support.waiting import until

official()

pytestmark = pytest.mark.long
SERVED_AGAIN_S = 35
WITH_FAILOVER = c.native_writer, c.native_follower, c.kurrent_writer, c.kurrent_follower
ALL = *WITH_FAILOVER, c.http_writer, c.http_follower


class Deployment:
    """Three nodes with TLS, two balancers, and clients that are connected to node a."""

    def __init__(self, cluster: Cluster, stack: ExitStack, fault: str) -> None:
        network = stack.enter_context(machines.Machines("abc")) if fault == "partition" else None
        self._cluster, self._network = cluster, network
        self._gate = cluster.folder / "stalled"
        wrappers = {"a": sync_gate.wrapper(self._gate)} if fault == "stalled disk" else {}
        if network:
            wrappers = {name: network.wrapper(name) for name in "abc"}
            cluster.members = {
                name: Member(name, network.host(name), 12115, 12116) for name in "abc"
            }
        members = cluster.members.values()
        authority = Authority(cluster.folder / "authority")
        self.ca = authority.ca
        hosts = {"127.0.0.1", *(member.host for member in members)}
        cert, key = authority.sign("node", ",".join(f"IP:{host}" for host in hosts))
        options = "--kurrent", f"--tls-cert={cert}", f"--tls-key={key}", f"--tls-ca={self.ca}"
        self.nodes = {
            name: cluster.begin(name, *options, wrapper=wrappers.get(name, ())) for name in "abc"
        }
        stack.callback(cluster.stop)
        for node in self.nodes.values():
            node.wait_until_ready()
        url = f"{cluster.url('b').replace('//', f'//{SECRET}@')}?tls_ca={self.ca}"
        wait_until_healthy(url)
        self.db = stack.enter_context(pyesdb.open(url, timeout=60))
        self.token = operations.add_token(self.db, "app", stores=["*"], may=["read", "write"])
        self.writes = {"awake": Event(), "asleep": Event()}
        for store_id in self.writes:
            self.db.create_store(store_id)
        self.db.store("awake").append("s", NewEvent("E", 0.0))
        self.writes["awake"].set()
        wait_until_healthy(url)
        self.balancers = {
            name: stack.enter_context(closing(Balancer(members, self.ca, ends_sessions=ends)))
            for name, ends in (("manual", True), ("no shutdown-sessions", False))
        }
        self.clients: dict[tuple[str, str, str], c.Client] = {}

    def connect_clients(self) -> None:
        routes = {"no balancer": self._cluster.address("abc").removeprefix("pyesdb://")}
        for name, balancer in self.balancers.items():
            balancer.set_weight("bc", 0)
            routes[name] = f"127.0.0.1:{balancer.port}"
        for (route, hosts), (store_id, writes) in product(routes.items(), self.writes.items()):
            for work in ALL if route in self.balancers else WITH_FAILOVER:
                target = c.Target(hosts, store_id, self.token, self.ca, writes)
                self.clients[route, work.__name__, store_id] = c.Client(work(target))
        until(lambda: all(client.served_at(0) for client in self.clients.values()))
        for balancer in self.balancers.values():
            balancer.set_weight("bc", 1)

    def stop_clients(self) -> None:
        for client in self.clients.values():
            client.stop.set()
        while any(client.thread.is_alive() for client in self.clients.values()):
            for store_id in self.writes:
                self.db.store(store_id).append("s", NewEvent("E", 0.0))
            time.sleep(c.PAUSE_S)

    def break_node_a(self, fault: str, repairs: ExitStack) -> None:
        log_server = find_server_pid(self._cluster.folder / "a" / "log")
        assert log_server is not None
        if self._network:
            for other in "bc":
                self._network.separate("a", other)
                repairs.callback(self._network.connect, "a", other)
        elif fault == "stalled disk":
            self._gate.touch()
            repairs.callback(self._gate.unlink)
        else:
            os.kill(log_server, signal.SIGSTOP)
            repairs.callback(os.kill, log_server, signal.SIGCONT)

    def wait_for_node_a(self, *, is_up: bool) -> None:
        while any(balancer.is_up("a") != is_up for balancer in self.balancers.values()):
            time.sleep(0.2)


@pytest.fixture
def deployment(
    cluster: Cluster, fault: str, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Deployment]:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    if fault == "partition" and (reason := machines.missing()):
        pytest.skip(reason)
    if fault == "stalled disk" and not sync_gate.is_supported():
        pytest.skip("this system cannot intercept syncs with seccomp")
    with ExitStack() as stack:
        yield Deployment(cluster, stack, fault)


@pytest.mark.timeout(240)
@pytest.mark.parametrize("fault", ["partition", "stalled disk", "hanging log server"])
def test_clients_are_served_again_through_the_load_balancer(
    deployment: Deployment, fault: str
) -> None:
    deployment.connect_clients()
    clients = deployment.clients
    with ExitStack() as repairs:
        deployment.break_node_a(fault, repairs)
        began = time.monotonic()
        deployment.writes["asleep"].set()
        deployment.wait_for_node_a(is_up=False)
        down, end = time.monotonic(), began + 2 * SERVED_AGAIN_S
        until(
            lambda: all(each.served_at(down) for each in clients.values()) or time.monotonic() > end
        )
        seconds = {key: (client.served_at(down) or end) - began for key, client in clients.items()}
    print(f"{fault}: the balancers have dropped the node after {down - began:.1f} s")
    for key, value in sorted(seconds.items()):
        print(f"{value:5.1f} s", *key, sep="  ")
    deployment.wait_for_node_a(is_up=True)
    deployment.stop_clients()
    assert max(seconds.values()) < SERVED_AGAIN_S
    assert [deployment.balancers["manual"].times_down(name) for name in "bc"] == [0, 0]
    for node in deployment.nodes.values():
        assert "Traceback" not in node.said, node.said


@pytest.mark.timeout(240)
@pytest.mark.parametrize("fault", ["no majority"])
def test_local_reads_work_through_the_load_balancer_without_a_majority(
    deployment: Deployment,
) -> None:
    for name in "bc":
        deployment.nodes[name].stop()
    balancer = deployment.balancers["manual"]
    until(lambda: not any(balancer.is_up(name) for name in "abc"))
    hosts = f"127.0.0.1:{balancer.port}"
    target = c.Target(hosts, "awake", deployment.token, deployment.ca, Event())
    with target.native() as db, target.http() as http:
        assert db.store("awake").read("s", consistency="local").version == 0
        assert len(http.get("/events?consistency=local").json()["events"]) == 1

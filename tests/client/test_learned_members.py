"""A client fails over to the members of a cluster that its address does not name."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.client import failover
from pyesdb.client.address import parse
from pyesdb.client.members import ClusterMembers
from pyesdb.model.members import NodeHealth
from pyesdb.wire.messages import Welcome
from tests.support.cluster.authority import Authority
from tests.support.server.tools import Serving, serving
from tests.support.waiting import equals, until

A, B, D = [(name, 2115) for name in "abd"]


def welcome(*members: tuple[str, int], database: str = "shop") -> Welcome:
    return Welcome(1, "", database, "default", 1, 1, members=members)


@pytest.mark.parametrize(
    ("address", "learns"),
    [
        ("a,b?tls=on", True),
        ("A?tls=on", True),
        ("a,b?tls=off", False),
        ("a,b?tls=on&spread=off", False),
        ("a,balancer?tls=on", False),
        ("a,b:443?tls=on", False),
    ],
)
def test_only_an_address_of_members_with_tls_learns(address: str, *, learns: bool) -> None:
    members = ClusterMembers(parse(f"pyesdb://{address}"))
    members.learn(welcome(A, B, D))
    assert members.hosts == ((A, B, D) if learns else ())


def test_a_client_keeps_learning_after_its_hosts_have_left() -> None:
    members = ClusterMembers(parse("pyesdb://a,b?tls=on"))
    for named in (A, B), (B, D), ():  # the last node names no members
        members.learn(welcome(*named))
    assert members.hosts == (B, D)
    members.learn(welcome(B, D, database="another"))
    assert members.hosts == ()


class Nodes:
    """Servers of one database, which pose as a cluster."""

    def __init__(self, database: Any, folder: Path, stack: ExitStack) -> None:
        self._database, self._authority, self._stack = database, Authority(folder), stack

    def start(self, places: str = "IP:127.0.0.1") -> Serving:
        tls = self._authority.sign(places.partition(":")[2], places)
        return self._stack.enter_context(serving(self._database, tls=tls, open_to_all=True))

    def open(self, *servers: Serving) -> Any:
        hosts = ",".join(f"127.0.0.1:{server.port}" for server in servers)
        url = f"pyesdb://{hosts}?tls_ca={self._authority.ca}"
        return self._stack.enter_context(pyesdb.open(url, timeout=60))


@pytest.fixture
def nodes(database: Any, tmp_path: Path) -> Iterator[Nodes]:
    with ExitStack() as stack:
        yield Nodes(database, tmp_path / "authority", stack)


def announce(server: Serving, *members: Serving) -> None:
    hosts = tuple([("127.0.0.1", member.port) for member in members])
    server.app.service.report_health(NodeHealth(members=hosts))


@pytest.mark.slow
def test_a_connected_client_fails_over_to_an_added_node_with_a_valid_certificate(
    nodes: Nodes,
) -> None:
    old, stranger, new = nodes.start(), nodes.start("DNS:elsewhere"), nodes.start()
    announce(old, old)
    db = nodes.open(old)
    db.store().append("s", NewEvent("E"))
    announce(old, old, stranger, new)
    until(lambda: equals(len(db._backend.connection.link.reconnector.hosts), 3))
    old.close()
    assert db.store().append("s", NewEvent("E")).position == 2
    assert (bool(stranger.sessions), bool(new.sessions)) == (False, True)


@pytest.mark.slow
def test_a_client_returns_from_a_learned_member_to_its_own_host(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failover, "HOME_S", 0.2)
    own, learned = nodes.start(), nodes.start()
    for server in own, learned:
        announce(server, own, learned)
    link = nodes.open(own)._backend.connection.link
    link.loop.call_soon_threadsafe(link.reconnector.switch_to, ("127.0.0.1", learned.port))
    until(lambda: learned.sessions)
    until(lambda: equals(link.reconnector.place[1], own.port) and not learned.sessions)


@pytest.mark.slow
def test_all_links_know_the_members_before_they_connect(nodes: Nodes) -> None:
    one, other, new = nodes.start(), nodes.start(), nodes.start()
    announce(one, one, other, new)
    links = nodes.open(one, other)._backend.connection.homes.links
    assert [link.reconnector.hosts[-1][1] for link in links] == [new.port] * 2


@pytest.mark.slow
def test_a_node_names_no_members_to_a_client_of_a_load_balancer(nodes: Nodes) -> None:
    balancer = nodes.start()
    announce(balancer, nodes.start())
    assert nodes.open(balancer)._backend.connection.link.welcome.members == ()

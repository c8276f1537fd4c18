"""Which nodes can form a cluster, and what is wrong with the others."""

import socket

import pytest

from pyesdb import RequestError
from pyesdb.cluster.members import (
    Member,
    cluster_of,
    describe_even_size,
    parse_members,
    pick_listen_host,
)

SECRET = "0123456789abcdef"
THREE = "b=10.0.0.2:2125:2126,a=10.0.0.1,c=[fd00::0001]:1:2"


def test_members_are_sorted_and_have_default_ports() -> None:
    assert parse_members(THREE) == (
        Member("a", "10.0.0.1", 2115, 2116),
        Member("b", "10.0.0.2", 2125, 2126),
        Member("c", "fd00::1", 1, 2),
    )


def test_a_member_round_trips_through_text() -> None:
    members = parse_members(THREE)
    assert parse_members(",".join(map(str, members))) == members


def test_a_cluster_knows_its_own_node_and_never_shows_its_secret() -> None:
    cluster = cluster_of("shop", "b", parse_members(THREE), SECRET)
    assert cluster.own.host == "10.0.0.2"
    assert [member.name for member in cluster.others] == ["a", "c"]
    assert SECRET not in repr(cluster)
    assert cluster.secret == SECRET


def of(nodes: int, replicas: int | None = None) -> int:
    """How many copies a store has in a cluster of so many nodes."""
    members = [Member(f"n{number}", f"10.0.0.{number}") for number in range(1, nodes + 1)]
    return cluster_of("shop", "n1", members, SECRET, replicas).replicas


def test_an_even_number_of_nodes_gets_a_warning() -> None:
    assert len(parse_members("a=h,b=i,c=j,d=k")) == 4
    assert "of 4 nodes survives no more failures than a cluster of 3" in describe_even_size(4)
    assert [describe_even_size(count) for count in (1, 3, 5)] == [""] * 3


def test_a_store_has_three_replicas_by_default() -> None:
    assert [of(nodes) for nodes in (1, 3, 5, 7)] == [1, 3, 3, 3]
    assert [of(5, replicas) for replicas in (1, 3, 5)] == [1, 3, 5]


@pytest.mark.parametrize(
    ("nodes", "replicas", "said"),
    [
        (5, 2, "A store has 1, 3 or 5 replicas, not 2"),
        (5, 0, "A store has 1, 3 or 5 replicas, not 0"),
        (9, 7, "A store has 1, 3 or 5 replicas, not 7"),
        (3, 5, "A cluster of 3 nodes cannot have 5 replicas"),
    ],
)
def test_an_impossible_number_of_replicas_is_refused(nodes: int, replicas: int, said: str) -> None:
    with pytest.raises(RequestError, match=said):
        of(nodes, replicas)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "is not a valid node"),
        ("a=10.0.0.1,", "is not a valid node"),
        ("10.0.0.1,10.0.0.2,10.0.0.3", "is not a valid node: write a=10.0.0.1"),
        ("a=10.0.0.1:1:2:3", "is not a valid node"),
        ("A=10.0.0.1", "The name of a node must match"),
        ("=10.0.0.1", "The name of a node must match"),
        ("a=", "is not a host"),
        ("a=a b", "is not a host"),
        ("a=http://b", "is not a valid node|is not a port"),
        ("a=[10]", "is not an IPv6 address"),
        ("a=0.0.0.0", "stands for all addresses"),
        ("a=[::]", "stands for all addresses"),
        ("a=h:0", "'0' in 'a=h:0' is not a port"),
        ("a=h:65536", "is not a port"),
        ("a=h:00000199999", "is not a port"),
        ("a=h:", "is not a port"),
        ("a=h:1:x", "is not a port"),
        ("a=h:\N{SUPERSCRIPT TWO}", "is not a port"),
        ("a=h:7:7", "h:7 is given twice, for a and a"),
        ("a=h,b=i,a=j", "Two nodes have the name 'a'"),
        ("a=h,b=i,c=H:2116:2117", "H:2116 is given twice, for a and c"),
        ("a=h,b=i", "A cluster of 2 nodes stops as soon as one of them fails.*use 1 or 3 nodes"),
    ],
)
def test_nodes_that_cannot_form_a_cluster_are_refused(text: str, said: str) -> None:
    with pytest.raises(RequestError, match=said):
        parse_members(text)


@pytest.mark.parametrize(
    ("name", "node", "secret", "said"),
    [
        ("my shop", "a", SECRET, "The name of a cluster must match"),
        ("shop", "d", SECRET, "'d' is not one of the nodes of this cluster: a, b, c"),
        ("shop", "a", SECRET[1:], "has 15 characters, and needs at least 16"),
        ("shop", "a", f"{SECRET}\nanother line", "must be one line"),
        ("shop", "a", f"{SECRET}\u00e4", "must be one line"),
    ],
)
def test_inconsistent_options_are_refused(name: str, node: str, secret: str, said: str) -> None:
    with pytest.raises(RequestError, match=said) as caught:
        cluster_of(name, node, parse_members(THREE), secret)
    assert secret not in str(caught.value)


def test_an_address_that_only_one_node_reaches_is_refused() -> None:
    members = parse_members("a=127.0.0.1,b=10.0.0.2,c=10.0.0.3")
    with pytest.raises(RequestError, match=r"127.0.0.1 can be reached only from the same machine"):
        cluster_of("shop", "b", members, SECRET)


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
@pytest.mark.parametrize(
    ("host", "known", "expected"),
    [
        ("six.test", {"six.test": "2001:db8::1"}, "::"),
        ("loopback.test", {"loopback.test": "::1"}, "::"),
        ("hosts-file.test", {"hosts-file.test": "127.0.1.1 2001:db8::1"}, "::"),
        ("unpublished.test", {"machine": "2001:db8::1"}, "::"),
        ("2001:db8::1", {}, "::"),
        ("::1", {}, "::1"),
        ("both.test", {"both.test": "192.0.2.1 2001:db8::1"}, "0.0.0.0"),
        ("link.test", {"link.test": "127.0.1.1 fe80::1"}, "0.0.0.0"),
        ("unknown.test", {}, "0.0.0.0"),
        ("203.0.113.1", {}, "0.0.0.0"),
    ],
)
def test_a_node_listens_on_the_ip_version_by_which_the_others_reach_it(
    monkeypatch: pytest.MonkeyPatch, host: str, known: dict[str, str], expected: str
) -> None:
    def resolve(name: str, *_: object, **__: object) -> list[tuple[tuple[str, int]]]:
        if name not in known:
            raise socket.gaierror
        return [((address, 0),) for address in known[name].split()]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(socket, "gethostname", lambda: "machine")
    assert pick_listen_host(host) == expected

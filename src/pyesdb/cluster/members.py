"""The members of a cluster: the nodes, their addresses, and the secret that they share."""

import re
import socket
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

from pyesdb.cluster.certificates import Tls
from pyesdb.cluster.remedies import Remedy
from pyesdb.model.access import Secret
from pyesdb.model.errors import RequestError
from pyesdb.wire.local import is_loopback

PORT = 2115
"""The default port for clients and other nodes."""
LOG_PORT = 2116
"""The default port for connections between log servers."""

SECRET_MIN = 16
REPLICAS = 3
"""The number of replicas of a store, unless its settings or `--replicas` specify another number."""
REPLICAS_MAX = 5
"""JetStream supports at most this many replicas of a stream."""

_NAME = re.compile(r"[a-z][a-z0-9_-]{0,62}\Z")
_ZONE = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}\Z")
_HOST = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_.-]{0,252})\Z")
_MEMBER = re.compile(
    r"(?P<name>[^=]*)=(?:\[(?P<ipv6>[^\]]*)\]|(?P<host>[^:]*))(?::(?P<port>[^:]*))?"
    r"(?::(?P<log_port>[^:]*))?\Z"
)
_FORM = "write a=10.0.0.1,b=10.0.0.2,c=10.0.0.3, or NAME=HOST:PORT:LOGPORT for other ports"


class Member(NamedTuple):
    """The name and the address of a cluster node."""

    name: str
    host: str
    port: int = PORT
    log_port: int = LOG_PORT

    def __str__(self) -> str:
        """Format the member in the syntax that `parse_members` reads."""
        return f"{self.name}={url_host(self.host)}:{self.port}:{self.log_port}"


@dataclass
class Cluster:
    """A cluster's configuration on one node. Use `cluster_of` to create a validated instance."""

    name: str
    node: str
    """The name of this node."""
    members: tuple[Member, ...]
    """The current members, sorted by name. `membership` replaces the initial `--nodes`."""
    secret: Secret
    tls: Tls | None = None
    """None means that traffic between nodes is not encrypted."""
    take_over: bool = False
    """Whether a new cluster starts with the stores in this node's directory."""
    wanted_replicas: int | None = None
    """The value of `--replicas`."""
    zone: str = ""
    """This node's zone; "" if unknown. The other nodes' zones are recorded in the catalog."""

    @property
    def replicas(self) -> int:
        """The number of replicas for stores that do not set `replicas`."""
        return self.wanted_replicas or (REPLICAS if self.others else 1)

    @property
    def own(self) -> Member:
        """This node."""
        return next(member for member in self.members if member.name == self.node)

    @property
    def others(self) -> tuple[Member, ...]:
        """All nodes except this one."""
        return tuple([member for member in self.members if member.name != self.node])


def cluster_of(
    name: str, node: str, members: Iterable[Member], secret: str, replicas: int | None = None
) -> Cluster:
    """Validate the arguments and return a `Cluster`; raises RequestError.

    If `replicas` is None, it defaults to 3, or to 1 in a single-node cluster.
    """
    _check_name("cluster", name)
    _check_name("node", node)
    checked = check_members(members)
    names = [member.name for member in checked]
    if node not in names:
        raise RequestError(
            f"{node!r} is not one of the nodes of this cluster: {', '.join(names)}. Use one of "
            "these names, or add this node to the list on every node."
        )
    check_reachable(checked)
    if len(secret) < SECRET_MIN:
        raise RequestError(
            f"The cluster secret has {len(secret)} characters, and needs at least {SECRET_MIN}: "
            "anyone who knows it can change every store. `pyesdb cluster init` generates a "
            "suitable secret."
        )
    if not (secret.isascii() and secret.isprintable()):
        raise RequestError(
            "The cluster secret must be one line of letters, digits and ASCII punctuation: clients "
            "send it as an access token. `pyesdb cluster init` generates a suitable secret."
        )
    if replicas is not None:
        _check_replica_count(replicas, len(checked))
    return Cluster(name, node, checked, Secret(secret), wanted_replicas=replicas)


def _check_replica_count(count: int, nodes: int) -> None:
    if count % 2 == 0 or not 0 < count <= REPLICAS_MAX:
        raise RequestError(
            f"A store has 1, 3 or 5 replicas, not {count}: more than half of them must answer, so "
            "an even number survives no more failures than the odd number below it."
        )
    if count > nodes:
        raise RequestError(
            f"A cluster of {nodes} nodes cannot have {count} replicas of a store: add nodes, or "
            f"use {min(REPLICAS, nodes)}"
        )


def check_node_name(name: str) -> str:
    """Return the name of a node if it is valid; raises RequestError."""
    _check_name("node", name)
    return name


def check_zone(zone: str) -> str:
    """Return the name of a zone if it is valid; raises RequestError."""
    if not _ZONE.match(zone):
        raise RequestError(
            f"The name of a zone must match [a-z0-9][a-z0-9._-]{{0,62}}, not {zone!r:.80}: specify "
            "the single zone of this node, such as eu-west-1a"
        )
    return zone


def parse_members(text: str) -> tuple[Member, ...]:
    """Parse a list such as `a=10.0.0.1,b=10.0.0.2:2115:2116,c=[::1]:1:2`. Raises RequestError."""
    return check_members(parse_nodes(text))


def parse_nodes(text: str) -> tuple[Member, ...]:
    """Like `parse_members`, but the nodes need not form a whole cluster."""
    return _check_nodes([_parse_member(part.strip()) for part in text.split(",")])


def _check_nodes(members: Iterable[Member]) -> tuple[Member, ...]:
    checked = tuple(sorted(members))
    for member in checked:
        _check_name("node", member.name)
        _check_host(member)
    if len(checked) == 0:
        raise RequestError(f"A cluster needs nodes: {_FORM}")
    _check_distinct(checked)
    return checked


def check_members(members: Iterable[Member]) -> tuple[Member, ...]:
    """Check that the nodes can form a cluster, and sort them by name; raises RequestError."""
    checked = _check_nodes(members)
    if len(checked) == 2:
        raise RequestError(
            "A cluster of 2 nodes stops as soon as one of them fails, as a single node does, "
            "because more than half of the nodes must work: use 1 or 3 nodes."
        )
    return checked


def describe_even_size(count: int) -> str:
    """Return the warning for a cluster with an even number of nodes; "" for an odd number."""
    if count % 2:
        return ""
    return (
        f"a cluster of {count} nodes survives no more failures than a cluster of {count - 1}, "
        f"because more than half of the nodes must work: {Remedy.USE_ODD_NUMBER}"
    )


def url_host(host: str) -> str:
    """Format a host for use before a port: an IPv6 address gets brackets."""
    return f"[{host}]" if ":" in host else host


def pick_listen_host(host: str) -> str:
    """Return the address to listen on: `host` itself, if it is an address of this machine.

    Otherwise the node listens on all addresses. This applies behind NAT, and to a host name, which
    may resolve to loopback here but to a network address elsewhere. IPv6 is included if the other
    nodes need it.
    """
    if host == "localhost":
        return host
    try:
        is_ipv6 = ip_address(host).version == 6
    except ValueError:
        is_ipv6 = _needs_ipv6(host)
    else:
        if _can_bind(host):
            return host
    return "::" if is_ipv6 and _can_bind("::") else "0.0.0.0"


@cache  # a running nats-server cannot change its address, so the answer must not change either
def _needs_ipv6(name: str) -> bool:
    """True if other machines can reach this host name only over IPv6."""
    # the name of a new container may not be published yet
    addresses = _resolve_host(name) or _resolve_host(socket.gethostname())
    # /etc/hosts often adds a loopback address, which other machines do not see
    external = [ip for ip in addresses if not (ip.is_loopback or ip.is_link_local)]
    return {ip.version for ip in external or addresses} == {6}


def _resolve_host(name: str) -> list[IPv4Address | IPv6Address]:
    try:
        results = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return []
    return [ip_address(address[0]) for *_, address in results]


def _can_bind(address: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return True


def _parse_member(text: str) -> Member:
    name, _, rest = text.partition("=")
    if "[" not in rest and ("::" in rest or rest.count(":") > 6):
        raise RequestError(
            f"{text!r:.80} is not a valid node. Put an IPv6 address in brackets: "
            f"{name:.63}=[fd00::1], or {name:.63}=[fd00::1]:PORT:LOGPORT."
        )
    match = _MEMBER.match(text)
    if not match:
        raise RequestError(f"{text!r:.80} is not a valid node: {_FORM}")
    if match["ipv6"] is not None:
        try:
            host = str(ip_address(match["ipv6"]))
        except ValueError:
            raise RequestError(f"{match['ipv6']!r:.80} is not an IPv6 address: {_FORM}") from None
    else:
        host = match["host"]
    return Member(
        match["name"], host, _parse_port(text, match["port"], PORT),
        _parse_port(text, match["log_port"], LOG_PORT),
    )  # fmt: skip


def _parse_port(text: str, digits: str | None, default: int) -> int:
    if digits is None:
        return default
    if (match := re.fullmatch("0*([0-9]{1,5})", digits)) and 0 < int(match[1]) < 1 << 16:
        return int(match[1])
    raise RequestError(
        f"{digits!r:.20} in {text!r:.80} is not a port: use a number from 1 to 65535."
    )


def _check_name(kind: str, name: str) -> None:
    if not _NAME.match(name):
        raise RequestError(
            f"The name of a {kind} must match [a-z][a-z0-9_-]{{0,62}}, not {name!r:.80}."
        )


def _check_host(member: Member) -> None:
    try:
        is_unspecified = ip_address(member.host).is_unspecified
    except ValueError:
        is_unspecified = False
        if not _HOST.match(member.host):
            raise RequestError(
                f"{member.host!r:.80} is not a host that the other nodes can connect to: {_FORM}"
            ) from None
    if is_unspecified:
        raise RequestError(
            f"{member.host} stands for all addresses of a machine, and the other nodes need the "
            f"specific address at which they can reach {member.name}"
        )


def _check_distinct(members: tuple[Member, ...]) -> None:
    names = [member.name for member in members]
    for name in names:
        if names.count(name) > 1:
            raise RequestError(f"Two nodes have the name {name!r}: every node needs a unique name.")
    owners: dict[tuple[str, int], str] = {}
    for member in members:
        for port in (member.port, member.log_port):
            address = member.host.lower(), port
            if address in owners:
                raise RequestError(
                    f"{url_host(member.host)}:{port} is given twice, for {owners[address]} and "
                    f"{member.name}: every node needs two ports of its own, one for clients and "
                    "one for logs."
                )
            owners[address] = member.name


def check_reachable(members: tuple[Member, ...]) -> None:
    """Raise RequestError if only some of the nodes have a loopback address."""
    local = [member for member in members if is_loopback(member.host)]
    if local and len(local) < len(members):
        raise RequestError(
            f"{local[0].host} can be reached only from the same machine, and other nodes are on "
            f"other machines: specify the address at which they can reach {local[0].name}"
        )

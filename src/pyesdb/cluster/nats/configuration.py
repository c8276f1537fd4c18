"""The configuration file of a node's nats-server."""

import json
import secrets
from collections.abc import Iterable
from functools import lru_cache
from hashlib import pbkdf2_hmac, sha256
from pathlib import Path

import msgspec

from pyesdb.cluster.certificates import Tls
from pyesdb.cluster.members import Cluster, pick_listen_host, url_host
from pyesdb.cluster.nats.monitoring import Monitor
from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.cluster.nats.process import PID
from pyesdb.model.access import Secret

USER = "pyesdb"
SYSTEM_USER = "system"
"""The user that may administer the servers, for example to remove a server permanently."""

NO_STREAMS = "!jetstream"
"""A server with this tag gets no new streams."""
PAYLOAD_MAX = "8MB"
_ROUNDS = 200_000
"""The number of PBKDF2 rounds. The derived password is visible in the traffic between nodes, so
guessing the cluster secret from the password must be slow."""


class NatsSettings(msgspec.Struct):
    """The content of server.json, which lets a node find its nats-server again after a restart."""

    server_name: str
    """The server's name.

    The name changes when the streams are lost, because other servers would otherwise assume that
    this server still has all entries.
    """
    port: int
    monitor_port: int
    password: str
    system_password: str
    max_file: int
    """The size limit for all streams together, in bytes."""
    takes_no_logs: bool = False
    """Whether the node is drained, so that no new streams are placed on its server."""
    is_alone: bool | None = None
    """Whether the cluster has only one node. The streams become unreadable if that changes."""
    generation: int = 1
    """The generation of the cluster's logs, starting at 1 (`log_generation`)."""

    @property
    def url(self) -> str:
        """The address for clients on this machine."""
        return f"nats://{LOOPBACK}:{self.port}"

    @property
    def monitor(self) -> Monitor:
        """The monitoring endpoint. Its secret path is derived, so server.json need not store it."""
        digest = sha256(f"monitoring {self.system_password}".encode()).hexdigest()
        return Monitor(self.monitor_port, Secret(f"/{digest}"))


def name_server(node: str) -> str:
    """Generate a new, unique server name for a node."""
    return f"{node}-{secrets.token_hex(4)}"


def to_node_name(server_name: str) -> str:
    """Return the name of the node that owns a server."""
    return server_name.rpartition("-")[0]


def build_placement(hosts: Iterable[str], nodes: Iterable[str]) -> dict[str, list[str]]:
    """Return the stream `placement` that restricts a stream to `hosts`, a subset of `nodes`.

    A server must match all tags of a stream, so the tags cannot list alternatives. The tags exclude
    the other nodes instead.
    """
    return {"tags": [f"!{_to_node_tag(node)}" for node in sorted(set(nodes).difference(hosts))]}


def _to_node_tag(node: str) -> str:
    return f"node:{node}"


@lru_cache(maxsize=8)
def derive_password(name: str, secret: str) -> str:
    """Derive the password for routes between servers from the cluster's name and secret."""
    salt = f"pyesdb cluster {name}: routes of logs".encode()
    return pbkdf2_hmac("sha256", secret.encode("utf-8"), salt, _ROUNDS).hex()


def render_configuration(
    cluster: Cluster, settings: NatsSettings, folder: Path, streams: Path
) -> str:
    """Render the configuration file, which contains passwords."""
    password = _quote(settings.password)
    text = f"""\
# Written by pyesdb at each start: changes are lost.
server_name: {_quote(settings.server_name)}
listen: "{LOOPBACK}:{settings.port}"
http: "{LOOPBACK}:{settings.monitor_port}"
# the monitoring port has no password, and it shows the ids of stores
http_base_path: "{settings.monitor.base_path}"
pid_file: {_quote(folder / PID)}

# three files of this size at most
log_file: {_quote(folder / "nats-server.log")}
logfile_size_limit: 8MB
logfile_max_num: 3

max_payload: {PAYLOAD_MAX}
ping_interval: "5s"
ping_max: 2

system_account: SYSTEM
accounts {{
  SYSTEM {{ users: [{{user: "{SYSTEM_USER}", password: {_quote(settings.system_password)}}}] }}
  PYESDB {{ jetstream: enabled, users: [{{user: "{USER}", password: {password}}}] }}
}}

jetstream {{
  store_dir: {_quote(streams)}
  # an entry is on the disk before it is acknowledged
  sync_interval: always
  max_file: {settings.max_file}
}}
"""
    tags = [_to_node_tag(cluster.node), *([NO_STREAMS] if settings.takes_no_logs else [])]
    text += f"\nserver_tags: {json.dumps(tags)}\n"
    return text + _render_routes(cluster, settings.generation) if cluster.others else text


def _render_routes(cluster: Cluster, generation: int) -> str:
    # servers of different generations must never connect, or abandoned logs would come back
    name = cluster.name if generation == 1 else f"{cluster.name}.{generation}"
    own, password = cluster.own, derive_password(name, cluster.secret)
    routes = "\n".join(
        f'    "nats-route://{USER}:{password}@{url_host(member.host)}:{member.log_port}"'
        for member in cluster.members
    )
    return f"""
cluster {{
  name: {_quote(name)}
  listen: "{url_host(pick_listen_host(own.host))}:{own.log_port}"
  advertise: "{url_host(own.host)}:{own.log_port}"
  # clients use the server of their own node only
  no_advertise: true
  ping_interval: "2s"
  ping_max: 2
{_render_tls(cluster.tls)}  authorization {{ user: "{USER}", password: "{password}", timeout: 5 }}
  routes: [
{routes}
  ]
}}
"""


def _render_tls(tls: Tls | None) -> str:
    """Return the TLS block for the routes. nats-server requires a certificate from both sides."""
    if tls is None:
        return ""
    ca = "" if tls.ca is None else f"    ca_file: {_quote(tls.ca.absolute())}\n"
    return f"""\
  tls {{
    cert_file: {_quote(tls.cert.absolute())}
    key_file: {_quote(tls.key.absolute())}
{ca}\
    timeout: 5
  }}
"""


def _quote(value: object) -> str:
    """Quote a value as a string in nats-server's configuration syntax."""
    return json.dumps(str(value), ensure_ascii=False)

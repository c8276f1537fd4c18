"""Addresses of servers: `pyesdb://[TOKEN@]host[:2115][,host...][/default-store][?tls=off&...]`."""

import os
import ssl
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

from pyesdb.model.access import Secret, is_secret
from pyesdb.model.errors import InvalidTarget
from pyesdb.model.names import check_store_id
from pyesdb.wire.local import find_local_token

SCHEME = "pyesdb"
PORT = 2115
_LOOPBACK = ("localhost", "127.0.0.1", "::1")
_OPTIONS = ("tls", "tls_ca", "consistency", "spread")


class Address(NamedTuple):
    """Where a database is offered."""

    hosts: tuple[tuple[str, int], ...]
    token: Secret
    """ "": the one that a server of this machine has left."""
    default: str | None
    """The default store that the address names; None: the server's."""
    tls: bool
    tls_ca: str | None
    """A file with the certificate of the authority that signed the server's."""
    linearizable: bool = False
    """Whether every read has all that was stored before it, on any node."""
    spread: bool = True
    """Whether the calls of each store go to its home node, instead of all to the first host."""

    def __str__(self) -> str:
        """The address without its secret."""
        hosts = ",".join(f"[{h}]:{p}" if ":" in h else f"{h}:{p}" for h, p in self.hosts)
        return f"{SCHEME}://{hosts}" + (f"/{self.default}" if self.default else "")

    def door(self, host: str, port: int) -> tuple[str, Secret]:
        """The WebSocket of one of the hosts, and the token for it.

        The local token is new after each start of the server, so it is read for each connection.
        """
        token = self.token
        if not token and host in _LOOPBACK:
            host, token = find_local_token(host, port)
        name = f"[{host}]" if ":" in host else host
        return f"{'wss' if self.tls else 'ws'}://{name}:{port}/connect", token

    def context(self) -> ssl.SSLContext | None:
        """How the server's certificate is checked; None without TLS. Raises InvalidTarget."""
        if not self.tls:
            return None
        try:
            stamp = 0 if self.tls_ca is None else os.stat(self.tls_ca).st_mtime_ns
            return _trusting(self.tls_ca, stamp)
        except (OSError, ssl.SSLError) as error:
            raise InvalidTarget(f"tls_ca={self.tls_ca}: {error}") from None


@lru_cache(maxsize=8)
def _trusting(authority: str | None, _: int) -> ssl.SSLContext:
    """Made once for each state of the file, because that takes longer than a call."""
    return ssl.create_default_context(cafile=authority)


def is_address(target: object) -> bool:
    """Whether a target names a server."""
    return isinstance(target, str) and target.lower().startswith(f"{SCHEME}://")


def parse(target: str) -> Address:
    """The parts of an address; raises InvalidTarget, which never shows the token.

    Everything before the last @ is the token: a secret may have any character.
    """
    secret, _, rest = target.partition("://")[2].rpartition("@")
    try:
        parts = urlsplit(f"//{rest}")
    except ValueError as error:
        raise InvalidTarget(f"{SCHEME}://{rest:.200}: {error}") from None
    places = parts.netloc
    if is_secret(places):  # else it would be looked up as a name, and shown
        raise InvalidTarget(f"the host is missing after the token: {SCHEME}://TOKEN@HOST")
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    for name in options:
        if name not in _OPTIONS:
            raise InvalidTarget(f"an address has no option {name!r}: known are {_OPTIONS}")
    hosts = tuple(_host(place) for place in places.split(","))
    tls = options.get("tls", "off" if all(host in _LOOPBACK for host, _ in hosts) else "on")
    if tls not in ("on", "off"):
        raise InvalidTarget(f"tls is on or off, not {tls!r}")
    consistency = options.get("consistency", "local")
    if consistency not in ("local", "linearizable"):
        raise InvalidTarget(f"consistency is local or linearizable, not {consistency!r}")
    spread = options.get("spread", "on")
    if spread not in ("on", "off"):
        raise InvalidTarget(f"spread is on or off, not {spread!r}")
    default = unquote(parts.path.strip("/")) or None
    return Address(
        hosts,
        Secret(unquote(secret.removeprefix(":"))) or _token(),
        None if default is None else check_store_id(default),
        tls == "on",
        options.get("tls_ca"),
        consistency == "linearizable",
        spread == "on",
    )


def _host(place: str) -> tuple[str, int]:
    found = urlsplit(f"//{place}")
    try:
        port = found.port or PORT
    except ValueError:
        raise InvalidTarget(f"{place}: a port is a number from 1 to 65535") from None
    if not found.hostname:
        raise InvalidTarget("an address names a host: pyesdb://127.0.0.1:2115")
    return found.hostname, port


def _token() -> Secret:
    """The token of the environment: PYESDB_TOKEN, or the file that PYESDB_TOKEN_FILE names."""
    if token := os.environ.get("PYESDB_TOKEN"):
        return Secret(token.strip())
    path = os.environ.get("PYESDB_TOKEN_FILE")
    if not path:
        return Secret("")
    try:
        return Secret(Path(path).read_text("utf-8").strip())
    except (OSError, UnicodeDecodeError) as error:
        raise InvalidTarget(f"PYESDB_TOKEN_FILE: {error}") from None

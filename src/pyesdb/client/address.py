"""Addresses of servers: `pyesdb://[TOKEN@]host[:2115][,host...][/default-store][?tls=off&...]`.

An address includes its token and its trusted CAs. No error message contains a token.
"""

import os
import re
import ssl
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from socket import socket
from typing import NamedTuple
from urllib.parse import parse_qsl, quote, unquote, urlsplit

from pyesdb.config.text import decode_file
from pyesdb.model.access import Secret, has_token, mask_secrets
from pyesdb.model.errors import InvalidTarget
from pyesdb.model.limits import PROCESSES_MAX
from pyesdb.model.names import check_store_id
from pyesdb.wire.local import find_local_token
from pyesdb.wire.processes import to_alpn, to_query

SCHEME = "pyesdb"
PORT = 2115
LOOPBACK = ("localhost", "127.0.0.1", "::1")
_OPTIONS = ("tls", "tls_ca", "consistency", "spread", "path")
_SECRET_AS_HOST = re.compile(r"pyesdb_[\w-]{30}|[\w+=-]{64}")
"""Matches a token, even truncated, or a cluster secret, which is too long for a DNS label."""


class Address(NamedTuple):
    """The parsed address of a server or a cluster."""

    hosts: tuple[tuple[str, int], ...]
    token: Secret
    """If empty, the client uses the local token of a server on this machine."""
    default: str | None
    """The default store that the address names. If None, the server's default applies."""
    tls: bool
    tls_ca: str | None
    """Path of the CA file used to verify the server's certificate."""
    consistency: str | None = None
    """Which queries need a barrier: all ("linearizable"), none ("local"), or only reads (None)."""
    spread: bool = True
    """If True, each store's calls go to its home node. If False, all go to the first host."""
    path: str = ""
    """The path prefix under which a proxy or an application mounts the server, like "/events"."""
    token_file: str | None = None
    """The file from which `token` was read. The file may contain a different token later."""
    between_nodes: bool = False
    """Whether this address connects one cluster node to another. Nodes never use a proxy."""
    process: int = 0
    """The process of the server that should get the connection."""
    open_socket: Callable[[], socket] | None = None
    """Between the processes of one server: returns a connected socket, instead of the network."""

    def __str__(self) -> str:
        """Return the address without its token."""
        hosts = _format_hosts(self.hosts)
        store = f"/{self.default}" if self.default else ""
        return f"{SCHEME}://{hosts}{store}" + (f"?path={self.path}" if self.path else "")

    def url_and_token(self, host: str, port: int) -> tuple[str, Secret]:
        """Return the WebSocket URL of one of the hosts, and the token to send to it.

        The local token changes whenever the server starts, so it is read for each connection.
        """
        token = self.token
        if not token and host in LOOPBACK:
            host, token = find_local_token(host, port)
        name = f"[{host}]" if ":" in host else host
        path = f"{self.path}/connect{to_query(self.process)}"
        return f"{'wss' if self.tls else 'ws'}://{name}:{port}{path}", token

    def context(self) -> ssl.SSLContext | None:
        """Return the TLS context that verifies the server, if any. Raises InvalidTarget."""
        return get_tls_context(self.tls_ca, self.process) if self.tls else None


def parse(target: str) -> Address:
    """Parse an address. Raises InvalidTarget, which never shows the token.

    Everything before the last @ is the token, because a secret may contain any character.
    """
    token_text, _, location = target.partition("://")[2].rpartition("@")
    if has_token(location) or _SECRET_AS_HOST.search(re.split("[/?]", location)[0]):
        raise InvalidTarget(  # otherwise the token would be sent to DNS and shown in errors
            f"The host is missing after the token: {SCHEME}://TOKEN@HOST"
        )
    host_list = re.split("[/?#]", location)[0]  # urlsplit refuses a list that has an IPv6 address
    parts = urlsplit(f"//{location.removeprefix(host_list)}")
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    for name in options:
        if name not in _OPTIONS:
            raise InvalidTarget(f"Unknown option {name!r} in the address. Use one of {_OPTIONS}")
    hosts = tuple(_parse_host(entry) for entry in host_list.split(","))
    tls, ca_file = _parse_tls(options, hosts)
    consistency = options.get("consistency")
    if consistency not in (None, "local", "linearizable"):
        raise InvalidTarget(f"consistency must be local or linearizable, not {consistency!r}.")
    spread = options.get("spread", "on")
    if spread not in ("on", "off"):
        raise InvalidTarget(f"spread must be on or off, not {spread!r}.")
    default = unquote(parts.path.strip("/")) or None
    prefix = options.get("path", "").strip("/")
    token, token_file = _find_token(token_text)
    return Address(
        hosts,
        token,
        None if default is None else check_store_id(default),
        tls,
        ca_file,
        consistency,
        spread == "on",
        f"/{quote(prefix, errors='replace')}" if prefix else "",
        token_file,
    )


def replace_hosts(target: str, hosts: Iterable[tuple[str, int]]) -> str:
    """Return an address with the token and the options of `target`, and with other hosts."""
    credentials, at, location = target.partition("://")[2].rpartition("@")
    host_list = re.split("[/?#]", location)[0]
    return f"{SCHEME}://{credentials}{at}{_format_hosts(hosts)}{location.removeprefix(host_list)}"


def _format_hosts(hosts: Iterable[tuple[str, int]]) -> str:
    return ",".join(f"[{h}]:{p}" if ":" in h else f"{h}:{p}" for h, p in hosts)


def _parse_tls(
    options: dict[str, str], hosts: tuple[tuple[str, int], ...]
) -> tuple[bool, str | None]:
    ca_file = options.get("tls_ca")
    is_local = all(host in LOOPBACK for host, _ in hosts)
    tls = options.get("tls", "off" if is_local and ca_file is None else "on")
    if tls not in ("on", "off"):
        raise InvalidTarget(f"tls must be on or off, not {tls!r}.")
    if ca_file is None:
        return tls == "on", None
    if tls == "off":
        raise InvalidTarget("tls=off contradicts tls_ca, which implies TLS. Remove one of them.")
    if not ca_file or "\0" in ca_file:
        raise InvalidTarget("tls_ca needs the path of a file with the authority's certificate.")
    ca_file = _make_absolute(ca_file)
    get_tls_context(ca_file)  # report a wrong path now; a reconnect waits for the file instead
    return True, ca_file


def _parse_host(entry: str) -> tuple[str, int]:
    if "[" not in entry and ("::" in entry or entry.count(":") > 6):
        raise InvalidTarget(f"Put an IPv6 address in brackets: {SCHEME}://[fd00::1]:{PORT}")
    try:
        parts = urlsplit(f"//{entry}")
    except ValueError as error:
        raise InvalidTarget(f"{SCHEME}://{entry:.200}: {error}") from None
    try:
        port = PORT if parts.port is None else parts.port
    except ValueError:
        port = 0
    if port == 0:
        raise InvalidTarget(f"Invalid port in {entry!r}. Use a number from 1 to 65535.")
    if not parts.hostname:
        raise InvalidTarget("The address has no host. Write it like pyesdb://127.0.0.1:2115")
    return parts.hostname, port


def _find_token(in_address: str) -> tuple[Secret, str | None]:
    """Return the token (from the address, PYESDB_TOKEN or PYESDB_TOKEN_FILE) and its file."""
    if token := check_token(unquote(in_address.removeprefix(":")), "the address"):
        return token, None
    if os.environ.get("PYESDB_TOKEN"):
        return check_token(os.environ["PYESDB_TOKEN"], "PYESDB_TOKEN"), None
    if not os.environ.get("PYESDB_TOKEN_FILE"):
        return Secret(""), None
    path = _make_absolute(os.environ["PYESDB_TOKEN_FILE"])
    return read_token(path), path


def _make_absolute(path: str) -> str:
    """Make a path absolute, so that it stays valid if the working directory changes.

    Symbolic links are not resolved, because a mounted secret is rotated by changing a link.
    """
    path = os.path.expanduser(path)
    return path if os.path.isabs(path) else os.path.join(os.getcwd(), path)


# -- credentials. The files may be replaced while the client runs, so each connection rereads them.

_FILE_BYTES_MAX = 64 << 10


def check_token(text: str, origin: str) -> Secret:
    """Validate a token, and strip white space and a byte order mark. Raises InvalidTarget."""
    text = Secret(text.removeprefix("\ufeff").strip())
    if not text.isprintable() or max(text, default="") > "\xff":  # a header is Latin-1
        raise InvalidTarget(
            f"The token in {origin} is malformed. It must be one line of printable ASCII "
            "characters, without comments."
        )
    if text.startswith(("'", '"')) and has_token(text):
        raise InvalidTarget(f"The token in {origin} is malformed. Remove the quotes around it.")
    return text


def read_token(path: str) -> Secret:
    """Read the token from the file that PYESDB_TOKEN_FILE names. Raises InvalidTarget."""
    origin = f"{mask_secrets(path)} (PYESDB_TOKEN_FILE)"
    try:
        with open(path, "rb") as file:
            return check_token(decode_file(file.read(_FILE_BYTES_MAX), "replace"), origin)
    except OSError as error:
        reason = error.strerror  # str(error) contains the path, which may be a token by mistake
    advice = ". A token itself belongs in PYESDB_TOKEN" if has_token(path) else ""
    raise InvalidTarget(f"{origin} cannot be read: {reason}{advice}")


def get_tls_context(authority: str | None, process: int = 0) -> ssl.SSLContext:
    """Return a context that trusts a CA file (None: the system's CAs). Raises InvalidTarget."""
    try:
        state = _system_ca_fingerprint() if authority is None else Path(authority).read_bytes()
        return _cached_tls_context(authority, state, process)
    except OSError as error:
        raise InvalidTarget(f"tls_ca={authority} cannot be used: {error}") from None


def _system_ca_fingerprint() -> tuple[object, ...]:
    """Return a value that changes when the system's CAs, SSL_CERT_FILE or SSL_CERT_DIR change."""
    paths = ssl.get_default_verify_paths()
    state: list[object] = []
    for path in filter(None, (paths.cafile, paths.capath)):
        with suppress(OSError):
            stat = os.stat(path)
            state += path, stat.st_ino, stat.st_size, stat.st_ctime_ns
    return tuple(state)


@lru_cache(maxsize=2 * PROCESSES_MAX)
def _cached_tls_context(
    authority: str | None, state: bytes | tuple[object, ...], process: int
) -> ssl.SSLContext:
    """Create a TLS context. Loading CAs is slow, so it is cached until `state` changes."""
    context = _load_tls_context(authority, state)
    if process:
        context.set_alpn_protocols(to_alpn(process))
    return context


def _load_tls_context(authority: str | None, state: bytes | tuple[object, ...]) -> ssl.SSLContext:
    if isinstance(state, bytes) and state.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
        pem = decode_file(state, "replace").encode("ascii", "replace")  # OpenSSL reads no UTF-16
        if pem:  # an empty `cadata` would select the system's CAs
            return ssl.create_default_context(cadata=pem.decode())
    return ssl.create_default_context(cafile=authority)

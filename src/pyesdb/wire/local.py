"""The local token, which a loopback server writes for other programs of the same OS user.

The token changes at each start, so a leaked old token is useless. Each file is for one address and
port, so a program that listens on another address of this machine never receives the token.
"""

import os
from collections.abc import Generator
from contextlib import contextmanager
from ipaddress import ip_address
from pathlib import Path

from pyesdb.model.access import Secret, new_secret
from pyesdb.platform.files import CREATE_NEW, find_state_directory, remove_file, replace_file

_HOST_ALIASES = {"localhost": ("127.0.0.1", "::1")}


def is_loopback(host: str) -> bool:
    """Whether a host is loopback. Names other than "localhost" may resolve to any address."""
    try:
        return host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False


def _token_path(host: str, port: int) -> Path:
    """Return an address's token file. Raises RuntimeError if the user has no home directory."""
    return find_state_directory() / "pyesdb" / f"{host.replace(':', '_')}-{port}.token"


@contextmanager
def local_token(host: str, port: int) -> Generator[Secret]:
    """Write a new token to the file for the duration of the block. Raises OSError, RuntimeError."""
    path, secret = _token_path(host, port), new_secret()
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    staging = path.with_suffix(f".{os.getpid()}")
    remove_file(staging, missing_ok=True)
    descriptor = os.open(staging, CREATE_NEW, 0o600)
    with os.fdopen(descriptor, "w", encoding="utf-8") as file:
        file.write(secret)
    replace_file(staging, path)
    try:
        yield secret
    finally:
        if _read_token(path) == secret:  # otherwise a newer server has replaced the file
            remove_file(path, missing_ok=True)


def find_local_token(host: str, port: int) -> tuple[str, Secret]:
    """Return an address of `host` that has a local token, and that token; or `host` and ""."""
    for address in _HOST_ALIASES.get(host, (host,)):
        try:
            if secret := _read_token(_token_path(address, port)):
                return address, secret
        except RuntimeError:
            break
    return host, Secret("")


def _read_token(path: Path) -> Secret:
    try:
        return Secret(path.read_text("utf-8").strip())
    except OSError, UnicodeDecodeError:
        return Secret("")

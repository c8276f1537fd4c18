"""Loads a client's token and the certificate authorities that it trusts.

These files may be replaced while the client runs, so they are reread for each connection. No error
message contains a token.
"""

import os
import ssl
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from pyesdb.config.text import decode_file
from pyesdb.model.access import Secret, has_token, mask_secrets
from pyesdb.model.errors import InvalidTarget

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


def get_tls_context(authority: str | None) -> ssl.SSLContext:
    """Return a context that trusts a CA file (None: the system's CAs). Raises InvalidTarget."""
    try:
        state = _system_ca_fingerprint() if authority is None else Path(authority).read_bytes()
        return _cached_tls_context(authority, state)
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


@lru_cache(maxsize=8)
def _cached_tls_context(authority: str | None, state: bytes | tuple[object, ...]) -> ssl.SSLContext:
    """Create a TLS context. Loading CAs is slow, so it is cached until `state` changes."""
    if isinstance(state, bytes) and state.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
        pem = decode_file(state, "replace").encode("ascii", "replace")  # OpenSSL reads no UTF-16
        if pem:  # an empty `cadata` would select the system's CAs
            return ssl.create_default_context(cadata=pem.decode())
    return ssl.create_default_context(cafile=authority)

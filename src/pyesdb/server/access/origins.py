"""Checks the origins of the web pages that may use the HTTP API."""

import re
from collections.abc import Collection

from pyesdb.model.errors import RequestError

_ORIGIN = re.compile(r"(https?)://([a-z0-9_.-]+|\[[0-9a-f:.]+\])(?::([1-9][0-9]{0,4}))?/?")
_DEFAULT_PORTS = {"http": "80", "https": "443"}


def check_origins(origins: Collection[str]) -> frozenset[str]:
    """Normalize origins to the form that a browser sends. Raises RequestError."""
    normalized: set[str] = set()
    for origin in [origins] if isinstance(origins, str) else origins:
        parts = _ORIGIN.fullmatch(origin.lower())
        if parts is None:
            raise RequestError(
                f"{origin!r:.100} is not an origin. Specify the scheme, the host and the port of "
                "the page, without a path or a wildcard, like https://app.example.com:8443"
            )
        scheme, host, port = parts.groups()
        is_default = port in (None, _DEFAULT_PORTS[scheme])
        normalized.add(f"{scheme}://{host}" if is_default else f"{scheme}://{host}:{port}")
    return frozenset(normalized)

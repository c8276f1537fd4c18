"""Aborts asyncio transports safely on every supported version of Python."""

from contextlib import suppress
from typing import Protocol


class _Transport(Protocol):
    def abort(self) -> None: ...


def abort(transport: _Transport) -> None:
    """Close a transport at once, even if it is already closed.

    In early versions of Python 3.11, `abort` raises if a TLS transport was closed twice.
    """
    with suppress(AttributeError):
        transport.abort()

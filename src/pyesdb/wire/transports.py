"""Aborts asyncio transports safely on every supported version of Python."""

from contextlib import suppress
from typing import Protocol


class Transport(Protocol):
    """The methods that end an asyncio transport."""

    def close(self) -> None: ...  # noqa: D102
    def abort(self) -> None: ...  # noqa: D102


def abort(transport: Transport) -> None:
    """Close a transport at once, even if it is already closed.

    In early versions of Python 3.11, `abort` raises if a TLS transport was closed twice.
    """
    with suppress(AttributeError):
        transport.abort()

"""Resolves the names of hosts, and connects to whichever address of a host answers first."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from pyesdb.platform.sockets import NEXT_ADDRESS_S

KEPT_S = 60.0
"""How long after its start a lookup may serve a later attempt. Its answer may then be outdated."""

AddressInfo = tuple[int, int, int, str, Any]


class _Lookup(NamedTuple):
    addresses: asyncio.Future[Any]
    started_at: float


class Resolver:
    """Looks up names. A lookup that outlasts its attempt continues, and serves the next attempt.

    A slow name server therefore hides no host, and a name without an answer delays no other host.
    """

    def __init__(self) -> None:
        self._lookups: dict[tuple[str, int], _Lookup] = {}

    async def resolve(self, host: str, port: int, timeout_s: float) -> Sequence[AddressInfo]:
        """Return the addresses of a host. Raises TimeoutError or the lookup's error."""
        lookup = self._lookups.get((host, port))
        if lookup is None or time.monotonic() > lookup.started_at + KEPT_S:
            lookup = self._lookups[host, port] = _start_lookup(host, port)
        await asyncio.wait([lookup.addresses], timeout=timeout_s)
        if not lookup.addresses.done():
            raise TimeoutError(f"the name server has not answered for {host}")
        self._lookups.pop((host, port), None)
        return lookup.addresses.result()


def _start_lookup(host: str, port: int) -> _Lookup:
    loop = asyncio.get_running_loop()
    addresses = loop.run_in_executor(None, socket.getaddrinfo, host, port, 0, socket.SOCK_STREAM)
    addresses.add_done_callback(_has_succeeded)  # asyncio logs an error that nothing has read
    return _Lookup(addresses, time.monotonic())


async def connect_to_first(addresses: Sequence[AddressInfo]) -> socket.socket:
    """Try addresses in parallel, and return the first connected socket. Raises the last OSError.

    asyncio can do this only together with a lookup, and uvloop tries addresses sequentially.
    """
    untried = list(addresses)
    attempts: set[asyncio.Task[socket.socket]] = set()
    error = OSError("The name has no address.")
    try:
        while untried or attempts:
            if untried:
                attempts.add(asyncio.create_task(_connect(untried.pop(0))))
            wait_s = NEXT_ADDRESS_S if untried else None
            done, _ = await asyncio.wait(
                attempts, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED
            )
            for attempt in done:
                attempts.remove(attempt)
                try:
                    return attempt.result()
                except OSError as failure:
                    error = failure
    finally:
        for attempt in attempts:
            if not attempt.cancel() and _has_succeeded(attempt):
                attempt.result().close()
    raise error


async def _connect(info: AddressInfo) -> socket.socket:
    family, kind, protocol, _, address = info
    connection = socket.socket(family, kind, protocol)
    try:
        connection.setblocking(False)  # noqa: FBT003
        await asyncio.get_running_loop().sock_connect(connection, address)
    except BaseException:
        connection.close()
        raise
    return connection


def _has_succeeded(future: asyncio.Future[Any]) -> bool:
    return not future.cancelled() and future.exception() is None

"""Bare JetStream: the log servers of three nodes, without the nodes. The limit of a cluster.

Each event is one message of a stream with three replicas, synced before it is acknowledged.
"""

import asyncio
import secrets
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from math import inf
from pathlib import Path
from typing import Any

import nats

from benchmarks.measuring.sides import Missing
from benchmarks.measuring.work import Body, encode
from pyesdb import InvalidConfig
from pyesdb.cluster.members import Member, cluster_of
from pyesdb.cluster.nats.ports import LOOPBACK, free_ports
from pyesdb.cluster.nats.process import find_program
from pyesdb.cluster.nats.supervisor import LogServer

START_S = 60.0
ATTEMPTS = 30
IDLE_S = 3.0
"""The event loop stands still in the rounds of others, and the server drops a client that answers
no ping. So a round after such a pause begins with a new connection."""


def check_installed() -> None:
    """Raise Missing without a suitable nats-server."""
    try:
        find_program()
    except InvalidConfig as error:
        raise Missing(str(error)) from error


class Stream:
    """Publishes from tasks of one event loop."""

    def __init__(self, runner: asyncio.Runner, server: LogServer) -> None:
        self.runner = runner
        self._server = server
        self._client: Any = None
        self._context: Any = None
        self._used = -inf
        self._connecting = asyncio.Lock()

    async def _connect(self) -> None:
        async with self._connecting:
            if time.monotonic() > self._used + IDLE_S:
                await self.close()
                own = self._server
                self._client = await nats.connect(
                    own.url, user=own.user, password=own.password, allow_reconnect=False
                )
                self._context, self._used = self._client.jetstream(timeout=2), time.monotonic()

    async def close(self) -> None:
        """End the connection, unless the server has done that."""
        if self._client is not None:
            with suppress(OSError, nats.errors.Error):
                await self._client.close()

    async def create(self) -> None:
        """Make the stream. New servers refuse that at first, or do not answer."""
        await self._connect()
        for left in reversed(range(ATTEMPTS)):
            try:
                await self._context.add_stream(name="events", num_replicas=3)
            except nats.errors.Error:
                if not left:
                    raise
                await asyncio.sleep(1)
            else:
                return

    async def append_async(self, stream: str, version: int, bodies: Sequence[Body]) -> None:
        """One message for each event."""
        if time.monotonic() > self._used + IDLE_S:
            await self._connect()
        for body in bodies:
            message = uuid.uuid4().bytes + stream.encode() + encode(body)
            await self._context.publish("events", message, timeout=START_S)
        self._used = time.monotonic()


@contextmanager
def servers(folder: Path) -> Iterator[Stream]:
    """Start three servers as nodes do, connect to one, and stop them at the end."""
    check_installed()
    ports, secret = free_ports(*[0] * 6), secrets.token_hex(32)
    members = [Member(name, LOOPBACK, ports.pop(), ports.pop()) for name in "abc"]
    three = [LogServer(cluster_of("bare", name, members, secret), folder / name) for name in "abc"]
    with asyncio.Runner() as runner, ExitStack() as stack:
        for server in three:
            server.start()
            stack.callback(server.stop)
        for server in three:
            server.wait_until_formed(START_S)
        found = Stream(runner, three[0])
        stack.callback(lambda: runner.run(found.close()))
        runner.run(found.create())
        yield found

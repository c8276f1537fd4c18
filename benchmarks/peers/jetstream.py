"""Bare JetStream: the log servers of three nodes, without the nodes. The limit of a cluster.

Each event is one message of a stream with three replicas, synced before it is acknowledged.
"""

import asyncio
import secrets
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import nats

from benchmarks.sides import Missing
from benchmarks.work import Body, encode
from pyesdb import InvalidConfig
from pyesdb.cluster.log_program import find_program
from pyesdb.cluster.log_server import LogServer
from pyesdb.cluster.members import Member, cluster_of
from pyesdb.cluster.ports import LOOPBACK, free_ports

START_S = 60.0
ATTEMPTS = 30


def check_installed() -> None:
    """Raise Missing without a suitable nats-server."""
    try:
        find_program()
    except InvalidConfig as error:
        raise Missing(str(error)) from error


class Stream:
    """Publishes from tasks of one event loop."""

    def __init__(self, runner: asyncio.Runner, client: Any) -> None:
        self.runner = runner
        self._context = client.jetstream(timeout=2)

    async def create(self) -> None:
        """Make the stream. New servers refuse that at first, or do not answer."""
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
        for body in bodies:
            message = uuid.uuid4().bytes + stream.encode() + encode(body)
            await self._context.publish("events", message, timeout=START_S)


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
        own = three[0]
        client = runner.run(nats.connect(own.url, user=own.user, password=own.password))
        stack.callback(lambda: runner.run(client.close()))
        found = Stream(runner, client)
        runner.run(found.create())
        yield found

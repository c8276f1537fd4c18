"""A protocol without a network: it gives decoded calls to a `Caller`, and receives values."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from msgspec.structs import replace

import pyesdb
from pyesdb.model import commands as c
from pyesdb.model.limits import EXPIRES_US
from pyesdb.model.versions import ANY
from pyesdb.server.calls.call import Invocation
from pyesdb.server.calls.service import Service
from pyesdb.telemetry.clock import now_us
from pyesdb.wire import messages as m
from tests.support.machine.lab import event

LONGEST_S = 60.0


def append_command(stream: str) -> Any:
    append = c.stream_append(stream, ANY, [event("E")])
    command = c.append_events(os.urandom(16), [append], None, None, many=False)
    return replace(command, expires=now_us() + EXPIRES_US)


class Direct:
    """A client, and the `Reply` of its calls."""

    is_slow, is_idle = False, True

    def __init__(self, service: Service, identity: Any) -> None:
        self.shared = service.shared
        self.caller = service.connect(identity, "test")
        self.store, self.incarnation = "", None
        self.changes: asyncio.Queue[Any] = asyncio.Queue()
        self._answers: dict[Any, asyncio.Future[Any]] = {}

    @classmethod
    @asynccontextmanager
    async def connected(cls, service: Service, token: str) -> AsyncIterator[Direct]:
        headers = [(b"authorization", f"Bearer {token}".encode())]
        scope = {"headers": headers, "scheme": "https"}
        client = cls(service, await service.identify(scope))
        try:
            async with asyncio.timeout(LONGEST_S):
                yield client
        finally:
            client.caller.close()

    async def use(self, store: str) -> None:
        self.store, self.incarnation = store, None
        self.incarnation = (await self.ask(m.Find(()))).incarnation

    def ask(self, value: Any) -> asyncio.Future[Any]:
        self.last = self.caller.start(Invocation(value, self.store, self.incarnation), self)
        self._answers[self.last] = answer = asyncio.get_running_loop().create_future()
        return answer

    def encode(self, call: Any, value: Any) -> Any:
        return value

    def result(self, call: Any, encoded: Any, applied: int) -> None:
        self._answers.pop(call).set_result(encoded)

    def error(self, call: Any, error: pyesdb.PyesdbError) -> None:
        self._answers.pop(call).set_exception(error)

    def progress(self, call: Any, done: int, total: int) -> None:
        pass

    def changed(self, report: Any) -> None:
        self.changes.put_nowait(report)

    def flush(self) -> None:
        pass

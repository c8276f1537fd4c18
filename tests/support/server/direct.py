"""A client without a network: it passes encoded calls to a `Caller`, as a session does."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from typing import Any

import msgspec
from msgspec.structs import replace

import pyesdb
from pyesdb.model import commands as c
from pyesdb.model.calls import administration as a
from pyesdb.model.calls import queries as q
from pyesdb.model.events import Origin
from pyesdb.model.limits import EXPIRES_US
from pyesdb.model.versions import ANY
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.server.calls.service import Service
from pyesdb.wire import codec
from pyesdb.wire import messages as m
from tests.support.machine.lab import event

LONGEST_S = 60.0
_KINDS: dict[Any, m.Kind] = {
    q.Query: "query", a.Request: "request", a.Job: "job", m.Find: "find", m.Watch: "watch",
    c.Command: "command",
}  # fmt: skip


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
        self._asked: dict[Any, Any] = {}
        self._numbers = count(1)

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
        """Send a value without the checks of the real client."""
        kind: m.Kind = _KINDS[next(base for base in _KINDS if isinstance(value, base))]
        body = msgspec.msgpack.encode(value)
        sent = m.Call(next(self._numbers), kind, self.store, self.incarnation, 30_000, body)
        self.last = self.caller.start(sent, self)
        self._asked[self.last] = value
        self._answers[self.last] = answer = asyncio.get_running_loop().create_future()
        return answer

    def result(self, call: Any, encoded: bytes, applied: int) -> None:
        match call.message.kind:
            case "command":
                value = codec.decode_outcome(encoded)
            case "find":
                value = msgspec.msgpack.decode(encoded, type=m.Found)
            case "watch":
                value = None
            case _:
                origin = Origin(self.store, self.incarnation or 0)
                value = codec.decode_answer(self._asked[call], encoded, origin)
        self._answers.pop(call).set_result(value)

    def error(self, call: Any, error: pyesdb.PyesdbError) -> None:
        self._answers.pop(call).set_exception(error)

    def progress(self, call: Any, done: int, total: int) -> None:
        pass

    def on_change(self, report: Any) -> None:
        self.changes.put_nowait(report)

    def flush(self) -> None:
        pass

"""Connects the ordinary client to a `Session` of this process, without a network."""

import asyncio
from collections.abc import Callable
from contextvars import Context, copy_context
from functools import partial
from typing import Self

from pyesdb.api.backend import OnProgress
from pyesdb.client.address import Address
from pyesdb.client.connection import OnDone, RemoteConnection
from pyesdb.client.database import AsyncRemoteDatabase
from pyesdb.client.link import OutgoingCall
from pyesdb.client.reconnecting import Calls, Reconnector
from pyesdb.model.access import Secret
from pyesdb.model.errors import PyesdbError, RateLimited, Unavailable
from pyesdb.runtime.concurrency.loops import BoundLoop
from pyesdb.server.asgi import Message
from pyesdb.server.calls.quotas import SMALL_BYTES
from pyesdb.server.gateway.exchange import EXCHANGE
from pyesdb.server.gateway.throttling import Traffic
from pyesdb.server.native.sending import DIRECT
from pyesdb.server.native.session import Session
from pyesdb.wire import messages as m

_ADDRESS = Address((("this-server", 0),), Secret(""), None, tls=False, tls_ca=None, spread=False)


def connect(session: Session, traffic: Traffic, *, linearizable: bool) -> AsyncRemoteDatabase:
    """Return a database backend whose calls go to `session`. Its `close` ends the session."""
    loop = BoundLoop()
    address = _ADDRESS._replace(consistency="linearizable" if linearizable else "local")
    pipe = partial(_Pipe, session, traffic)
    connection = _MeteredConnection(address, loop, loop.check(), reconnector=pipe)
    connection.link.attach(session.caller.welcome(m.PROTOCOL))
    return AsyncRemoteDatabase(connection, None, read_only=False)


class _MeteredConnection(RemoteConnection):
    """Charges the size of each query result to the request that issued the query."""

    def call(
        self,
        sent: OutgoingCall,
        done: OnDone,
        on_progress: OnProgress | None = None,
        *,
        again: bool = False,
    ) -> Callable[[], None]:
        """See `RemoteConnection`. A query fails with RateLimited if its answer does not fit."""
        if sent.kind == "query":  # `done` may prefetch a page for the same request
            done = partial(copy_context().run, partial(_charge_answer, sent, done))
        return super().call(sent, done, on_progress, again=again)


def _charge_answer(
    sent: OutgoingCall, done: OnDone, value: bytes, applied: int, error: PyesdbError | None
) -> None:
    reference = EXCHANGE.get(None)
    try:
        if exchange := reference and reference():
            exchange.charge_answer_bytes(len(value), is_poll=sent.follows)
    except RateLimited as refusal:
        value, error = b"", refusal.with_traceback(None)
    done(value, applied, error)


class _Pipe(Reconnector):
    """Acts as a socket for the client's link, and as an ASGI server for the session."""

    is_receiving = False

    def __init__(self, session: Session, traffic: Traffic, address: Address, calls: Calls) -> None:
        super().__init__(address, calls, None)
        self.can_move = False
        self._session = session
        self._server = _ServerEnd(self._deliver, traffic)
        self._server.put(m.frame([m.encode(m.Hello(m.PROTOCOL, m.package_version(), None))]))
        self.socket = self
        # The task outlives the request that opens the pipe, so it must not inherit that trace.
        self.task = asyncio.create_task(self._run(), context=Context())
        self.task.add_done_callback(self._on_session_ended)

    async def _run(self) -> None:
        server = self._server
        await self._session.run({"state": {DIRECT: server}}, server.receive, server.send)

    def _on_session_ended(self, _: object) -> None:
        self.socket = None
        self._session.caller.close()  # needed if the task was cancelled before it started
        self.shut_down(Unavailable("The server is stopping. Try again.", retry_after=1.0))

    def _deliver(self, frame: bytes) -> None:
        try:
            if self._calls.closed is None:
                self._calls.receive(frame)
        except PyesdbError as error:
            self.shut_down(error)

    def send_now(self, frames: list[bytes]) -> None:
        """See `reconnecting.Socket`."""
        for frame in frames:
            self._server.put(frame)

    @property
    def transport(self) -> Self:
        """See `reconnecting.Socket`."""
        return self

    def close(self) -> None:
        """End the session."""
        assert self.task is not None
        self.task.cancel()

    abort = close


class _ServerEnd:
    """Emulates a WebSocket for the session: ASGI's `receive` and `send`, plus `DirectSocket`."""

    def __init__(self, deliver: Callable[[bytes], None], traffic: Traffic) -> None:
        self._deliver, self._traffic = deliver, traffic
        self._queued: asyncio.Queue[bytes] = asyncio.Queue()
        self._receiver: Callable[[bytes], bool] | None = None

    def put(self, frame: bytes) -> None:
        if self._receiver is None or not self._queued.empty() or not self._receiver(frame):
            self._queued.put_nowait(frame)

    async def receive(self) -> Message:
        return {"type": "websocket.receive", "bytes": await self._queued.get()}

    async def send(self, message: Message) -> None:
        if message["type"] == "websocket.send":
            if len(message["bytes"]) > SMALL_BYTES:
                self._traffic.charge_conversion(len(message["bytes"]))
                await self._traffic.wait_for_room()  # the session defers its queries meanwhile
            # A link expects its messages from a callback of the loop, and not from a task.
            asyncio.get_running_loop().call_soon(self._deliver, message["bytes"])
            await asyncio.sleep(0)

    def set_receiver(self, receiver: Callable[[bytes], bool]) -> None:
        self._receiver = receiver

    def send_now(self, data: bytes) -> bool:
        self._deliver(data)
        return True

    def unsent_bytes(self) -> int:
        return 0

"""The connection of a client to its server, which lasts longer than one of the network.

A link runs on one event loop and may be used from any thread. After a lost connection it connects
again, and sends once more what was not answered: commands have ids, so the server stores each once.

Invariants:
- Every call is answered once: by the server, or with an error at its deadline.
- The error says whether the call may have been stored.
- A call that the server may not have seen is sent again, with the same bytes.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from random import random
from typing import TYPE_CHECKING, NamedTuple, Protocol
from uuid import UUID

import msgspec

from pyesdb.client.handshake import Dialer
from pyesdb.client.moving import Moving, Place
from pyesdb.concurrency.threads import start_thread
from pyesdb.model.errors import (
    ConnectionLost,
    DatabaseClosed,
    DeadlineExceeded,
    Forked,
    HistoryChanged,
    OutcomeUnknown,
    PyesdbError,
    Unavailable,
)
from pyesdb.model.mutexes import new_lock
from pyesdb.model.process import fork_mark
from pyesdb.telemetry.log import logger
from pyesdb.telemetry.tracing import traceparent
from pyesdb.wire import codec
from pyesdb.wire import messages as m

if TYPE_CHECKING:
    import socket

    from pyesdb.client.address import Address
    from pyesdb.client.websocket import BytesLike, WebSocket

_RETRY_S, _RETRY_MAX_S = 0.05, 2.0
"""The pause before connecting again. It doubles, and a random part keeps clients apart."""
_CONNECT_S, _FIRST_CONNECT_S = 10.0, 2.0
"""How long connecting may take. Of several hosts, each gets the shorter time first."""
_LOST = "the connection was lost before the answer came"
_GRACE_S = 1.0
"""How long after its deadline a command that was sent may still be answered."""
_CLOSE_S = 1.0
"""How long to wait for the server when the connection is closed."""
_TOGETHER = 8
"""So many calls of tasks are sent before the turn of their loop has ended. The server works on them
while the other tasks make theirs."""
_OFTEN_S = 5.0
"""A connection that is lost again within this time after the last report is not reported."""
_LONG = "job", "request"
"""The kinds of calls that may take long."""
_AWAY_S = 1.0
"""How long the query of a follower or consumer waits for a connection. Its caller then checks
whether it was stopped, and asks again."""


class History(Protocol):
    """What a client has seen of one store; see `connection.Known`."""

    def mark_for(self, welcome: m.Welcome) -> m.Mark | None:
        """What a server is to check, if anything. Raises HistoryChanged."""
        ...

    def end(self, error: PyesdbError) -> None:
        """End all handles of this history."""
        ...


class OutgoingCall(NamedTuple):
    """What is sent. `id`: of the command or the request."""

    kind: m.Kind
    store: str
    incarnation: int | None
    body: bytes
    timeout_s: float
    id: bytes = b""
    applied: int = 0
    """The last entry of the store that this client has seen."""
    about: str = ""
    """The store whose home is to answer a request."""
    follows: bool = False
    """Whether a follower or consumer asks, and repeats the query after a failure. Its deadline is
    extended while long messages arrive, because on a slow network no attempt would succeed."""
    known: History | None = None
    """The history that the caller's handle belongs to."""
    mark: m.Mark | None = None
    """What the client of a forwarded call has seen."""

    def mark_for(self, welcome: m.Welcome) -> m.Mark | None:
        """What a server is to check. Raises HistoryChanged if it must not get this call."""
        return self.mark if self.known is None else self.known.mark_for(welcome)


class PendingCall:
    """A call that is not answered yet.

    `on_done(value, applied, error)` is called once, on the loop of the link.
    """

    __slots__ = (
        "doubtful", "end", "late", "n", "on_done", "on_progress", "parts", "paused", "sent",
        "size", "trace",
    )  # fmt: skip

    def __init__(
        self,
        sent: OutgoingCall,
        end: float,
        on_done: Callable[[bytes, int, PyesdbError | None], None],
        on_progress: Callable[[int, int], None] | None = None,
    ) -> None:
        """`end`: the deadline, in monotonic seconds. The clock of uvloop lags behind."""
        self.sent = sent
        self.end = end
        self.on_done = on_done
        self.on_progress = on_progress
        self.size = len(sent.body)
        self.trace = traceparent()
        self.parts: list[bytes] = []
        """The first parts of a long answer."""
        self.n = 0
        """Its number on the present connection; 0: it was not sent there."""
        self.paused = False
        """Whether the server has refused it for now, and asked for a pause."""
        self.late = False
        """Whether its deadline has passed, or its caller has left, and the server was told."""
        self.doubtful = False
        """Whether an earlier connection has sent it, so that it may have been carried out."""

    @property
    def changes(self) -> bool:
        """Whether it may change something on the server."""
        return bool(self.sent.id)


class Link:
    """See above. `on_changed` gets each `Changed`, `on_connected` is called after each connect.

    `on_ended` is called when it is closed, or when the server refuses it for good.
    With `caller`, a node uses it on behalf of a client. Such a link ends with its connection,
    because other nodes can answer the calls.
    """

    def __init__(  # noqa: PLR0915 (fields)
        self,
        address: Address,
        loop: asyncio.AbstractEventLoop,
        on_changed: Callable[[m.Changed], None],
        on_connected: Callable[[Link], None],
        on_ended: Callable[[Link, PyesdbError], None],
        caller: m.Caller | None = None,
    ) -> None:
        self._caller = caller
        self._address = address
        self._dialer = Dialer(address)
        self._loop = loop
        self._on_changed = on_changed
        self._on_connected = on_connected
        self._on_ended = on_ended
        self._mark = fork_mark()
        self._thread = threading.get_ident()
        """The thread of the loop."""
        self._mutex = new_lock()
        self._new: deque[PendingCall] = deque()
        """Calls of other threads that the loop has not seen yet."""
        self._waking = False
        self._waiting: deque[PendingCall] = deque()
        """Calls that wait for a connection, or for room in it."""
        self._sent: dict[int, PendingCall] = {}
        self._sent_bytes = 0
        self._last = 0
        self._out: list[bytes] = []
        self._timer: asyncio.TimerHandle | None = None
        self._armed = float("inf")
        self._socket: WebSocket | None = None
        self._leaving = False
        """Whether the server stops: it answers what it has, and the rest waits for another one."""
        self.welcome: m.Welcome | None = None
        """What the server said at the present or last connection."""
        self._trouble: BaseException | None = None
        """Why there is no connection."""
        self._reported = -_OFTEN_S
        """When a lost connection was logged last."""
        self._away = False
        """Whether the log says that there is no connection."""
        self.closed: PyesdbError | None = None
        self._task: asyncio.Task[None] | None = None
        self._was_cancelled = False
        """Whether the program has cancelled that task, and no new one runs yet."""
        self._connected: asyncio.Future[None] = loop.create_future()
        self._place = address.hosts[0]
        """The host and the port of the present or last connection."""
        self._share_s = float("inf")
        """The time of each host in the timeout of the first connection."""
        self._turn = 0
        """Which of the hosts is tried next."""
        self.moving = Moving(self._welcome_of, self._go_to, self._go_home)
        self._is_home = False
        """Whether it goes back to its first host, because that is the home of stores."""
        self._is_further = False
        """Whether the client had another link before. Only that one ends when it is refused: this
        one may have met a node that does not know a new token yet."""
        self._unheard = 0
        """How many nodes the present one does not hear."""
        self._returning = False
        """Whether the connection was ended to go back to the first host."""
        self._made = self._answered_calls = 0
        """How many calls there were, counted under the mutex, and are answered, on the loop."""
        self.lane_waits: Callable[[], bool] = lambda: False
        """Whether a call on the second connection is not answered."""

    # -- calls

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop on which it runs."""
        return self._loop

    @property
    def forked(self) -> bool:
        """Whether this is a child of the process that has the connection."""
        return not self._mark[0]

    @property
    def ended(self) -> PyesdbError | None:
        """The error that all calls raise from now on; None while the database is open."""
        if self.forked:
            return Forked("this database was opened before a fork: open it in the child")
        if self.closed is None and self._loop.is_closed():
            self.closed = DatabaseClosed("the event loop of this database is closed: open it again")
        return self.closed

    @property
    def busy(self) -> bool:
        """Whether a call is not answered."""
        return self._made != self._answered_calls

    @property
    def connected(self) -> bool:
        """Whether there is a connection now."""
        return self._socket is not None

    def another_socket(self, timeout_s: float) -> socket.socket:
        """Connect to the same server once more, for `lane`. Raises an error if that fails."""
        if self._socket is None:
            raise ConnectionError("the link is not connected")
        return self._dialer.connect_beside(self._socket, *self._place, timeout_s)

    def check(self) -> None:
        """Raise DatabaseClosed or Forked."""
        ended = self.ended
        if ended is not None:
            raise ended.with_traceback(None)

    def call(self, call: PendingCall) -> None:
        """Send a call. Any thread may do this."""
        if call.doubtful and (ended := self.ended) is not None:
            raise _unknown(call.sent, str(ended))
        self.check()
        try:
            with self._mutex:
                if self.closed is not None:  # a moment ago, and nobody takes new calls any more
                    raise self.closed.with_traceback(None)
                self._new.append(call)
                self._made += 1
                was_waking, self._waking = self._waking, True
            if was_waking:
                if len(self._new) >= _TOGETHER and self._is_called_by_a_task():
                    self._take_new()
            elif threading.get_ident() == self._thread:  # the loop need not be woken
                self._loop.call_soon(self._take_new)
            else:
                self._loop.call_soon_threadsafe(self._take_new)
        except RuntimeError:  # the loop was closed a moment ago
            self.check()
            raise
        except BaseException:  # of a signal handler: later calls would rely on this wake-up
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._take_new)
            raise

    def _is_called_by_a_task(self) -> bool:
        """Whether this is a task of the link's loop, so that no step of the link is half done."""
        if threading.get_ident() != self._thread:
            return False
        return asyncio.current_task(self._loop) not in (None, self._task)

    def after_sending(self, function: Callable[[], None]) -> None:
        """On the loop: call a function when the new calls are sent. On other threads: at once."""
        if threading.get_ident() == self._thread and self.closed is None:
            self._loop.call_soon(function)
        else:
            function()

    def cancel(self, call: PendingCall) -> None:
        """Tell the server that nobody waits any more. Any thread may do this."""
        try:
            self._loop.call_soon_threadsafe(self._cancel, call)
        except RuntimeError:
            pass  # the loop is closed

    def _cancel(self, call: PendingCall) -> None:
        if call.n in self._sent:
            call.late = True
            self._out.append(m.encode(m.Cancel(call.n)))
            self._flush()
        elif call in self._waiting:
            self._waiting.remove(call)
            self._done(call, b"", 0, self._not_sent(call))

    def _take_new(self) -> None:
        with self._mutex:
            self._waking = False
            new, self._new = self._new, deque()
        for call in new:
            if self.closed is not None:
                self._answered_calls += 1
                call.on_done(b"", 0, self.closed)
                continue
            self._waiting.append(call)
            if call.end < self._armed:
                self._arm(call.end)
            if self._socket is None:
                self._limit_waiting(call)
                self._begin_again()
        self._send_waiting()

    def _limit_waiting(self, call: PendingCall) -> None:
        """Let the query of a follower or consumer fail soon, unless there is a connection then."""

        def check() -> None:
            if self._socket is None:
                self._cancel(call)

        if call.sent.follows:
            self._loop.call_later(_AWAY_S, check)

    def _send_waiting(self) -> None:
        """Send what the server takes now, as one message if its size allows."""
        self._encode_waiting()
        self._flush()

    def _flush(self) -> None:
        if self._out and self._socket is not None:
            out, self._out = self._out, []
            self._socket.send_now(_frames(out))

    def _encode_waiting(self) -> None:
        welcome = self.welcome
        if self._socket is None or welcome is None or self._leaving:
            return
        while self._waiting:
            call = self._waiting[0]
            if call.paused:
                return  # a timer calls this again
            full = len(self._sent) >= welcome.calls_max or (
                self._sent and self._sent_bytes + call.size > welcome.bytes_max
            )
            if full:
                return
            self._waiting.popleft()
            try:
                mark = call.sent.mark_for(welcome)
            except HistoryChanged as error:
                self._done(call, b"", 0, error)
                continue
            self._last += 1
            call.n = self._last
            self._sent[call.n] = call
            self._sent_bytes += call.size
            sent, call.parts = call.sent, []
            left = max(1, int((call.end - time.monotonic()) * 1000))
            place = sent.kind, sent.store, sent.incarnation, left, sent.body
            request = sent.id if sent.kind == "request" else b""
            made = m.Call(call.n, *place, sent.applied, call.trace, request, call.doubtful, mark)
            self._out.append(m.encode(made))

    def _done(
        self, call: PendingCall, value: bytes, applied: int, error: PyesdbError | None
    ) -> None:
        if self._sent.pop(call.n, None) is not None:
            self._sent_bytes -= call.size
        if call.doubtful and isinstance(error, (Unavailable, DatabaseClosed)):
            error = _unknown(call.sent, _LOST)
        if self._leaving and not self._sent:
            self._hang_up()
        self._answered_calls += 1
        try:
            call.on_done(value, applied, error)
        except Exception:  # noqa: BLE001  (the other calls must be answered)
            logger.exception("the answer to a call")

    # -- deadlines: one timer for all calls

    def _arm(self, end: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._armed = end
        self._timer = self._loop.call_later(end - time.monotonic(), self._check_deadlines)

    def _check_deadlines(self) -> None:
        self._armed, self._timer = float("inf"), None
        now = time.monotonic()
        for call in [call for call in self._waiting if call.end <= now]:
            self._waiting.remove(call)
            self._done(call, b"", 0, self._not_sent(call))
        for call in [call for call in self._sent.values() if call.end <= now]:
            if call.sent.follows and self._socket is not None and self._socket.is_receiving:
                call.end = now + _GRACE_S
            elif not call.changes:
                self._out.append(m.encode(m.Cancel(call.n)))
                self._done(call, b"", 0, _unanswered())
            elif call.late:
                self._done(call, b"", 0, _unknown(call.sent, "the server did not answer in time"))
            else:  # the server withdraws it, or answers when its commit has ended
                call.late = True
                call.end = now + _GRACE_S
                self._out.append(m.encode(m.Cancel(call.n)))
        self._send_waiting()
        ends = [call.end for call in (*self._waiting, *self._sent.values())]
        if ends:
            self._arm(min(ends))

    def _not_sent(self, call: PendingCall) -> PyesdbError:
        if call.doubtful:
            return _unknown(call.sent, _LOST)
        if self._socket is None:
            why = f": {self._trouble}" if self._trouble else ""
            return ConnectionLost(
                f"there was no connection to {self._address} before the deadline{why}; nothing was "
                "stored: call again, or check the server"
            )
        return DeadlineExceeded(
            "the deadline passed while the call waited for others; nothing was stored: try again, "
            "or use a longer timeout="
        )

    # -- connections

    async def start(self, timeout_s: float | None = None) -> None:
        """Connect. Raises why that is not possible; later the link connects again by itself."""
        if timeout_s is not None:  # a silent host must leave time for the others
            self._share_s = timeout_s / len(self._address.hosts)
        waits = [self._connected, self._begin()]
        done, _ = await asyncio.wait(waits, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        self._share_s = float("inf")
        if not done:
            raise self._dialer.unreachable(TimeoutError(f"no answer within {timeout_s:g} s"))
        if self._connected.done():
            self._connected.result()

    def make_home(self) -> None:
        """Connect if it has not, and keep to the first host. Any thread may call this."""
        if not self._is_home:
            with suppress(RuntimeError):  # the loop is closed, which the next call raises
                self._loop.call_soon_threadsafe(self._make_home)

    def _make_home(self) -> None:
        if self._is_home or self.closed is not None:
            return
        self._is_home = True
        if self._task is None:  # calls wait for it as after a lost connection
            self._is_further = True
            self._connected.set_result(None)
            self._begin()
        elif self._socket is not None:
            self._note_unheard(self._unheard)

    def _begin(self) -> asyncio.Task[None]:
        self._task = asyncio.create_task(self._run())
        self._task.add_done_callback(self._stopped)
        return self._task

    def _stopped(self, task: asyncio.Task[None]) -> None:
        """Nothing connects any more. A program that cancels all tasks may still want to clean up.

        So the link starts again for the next call, or after a pause in which the loop may end.
        """
        if self.closed is not None or not self._connected.done():
            return
        if not task.cancelled() or self._caller is not None:
            self._end(DatabaseClosed("the event loop of this database ends: open it again"))
            return
        self._turn = self._address.hosts.index(self._place)
        self._was_cancelled = True
        self._loop.call_later(0 if self._waiting else _RETRY_MAX_S, self._begin_again)

    def _begin_again(self) -> None:
        if self._was_cancelled and self.closed is None:
            self._was_cancelled = False
            self._begin()

    async def _run(self) -> None:
        retry = _RETRY_S
        hosts = self._address.hosts
        number = failures = 0
        attempts = len(hosts)  # of the first connection
        while self.closed is None:
            host, port = self._place = hosts[self._turn]
            self._turn = (self._turn + 1) % len(hosts)
            is_brief = len(hosts) > 1 and failures < len(hosts)
            number += 1
            failures += 1
            try:
                limit = min(_FIRST_CONNECT_S, self._share_s) if is_brief else _CONNECT_S
                await self._connection(host, port, limit)
                retry, failures = _RETRY_S, 0
            except asyncio.CancelledError:
                raise
            except PyesdbError as error:
                if self._refused(error):
                    return
                self._trouble = error
            except Exception as error:  # noqa: BLE001  (of the network, the library, or the server)
                self._trouble = error
                if is_brief and isinstance(error, TimeoutError):
                    attempts = number + len(hosts)  # until this host has had the longer time
            if not self._connected.done() and number >= attempts:
                self._connected.set_exception(self._dialer.unreachable(self._trouble))
                return
            if self._caller is not None:
                self._end(ConnectionLost(f"the connection to {self._address} was lost"))
                return
            if self._returning:
                self._returning = False
            elif self.closed is None:
                self._report_lost()
                await asyncio.sleep(retry * (0.5 + random()))
                retry = min(_RETRY_MAX_S, retry * 2)

    def _report_lost(self) -> None:
        """Log a lost connection at once: who waits for events makes no call that would fail."""
        now = self._loop.time()
        if not self._away and now >= self._reported + _OFTEN_S:
            self._away, self._reported = True, now
            why = str(self._trouble or "the server has ended it")
            text = "the connection to %s was lost (%s): calls, followers and consumers wait for it"
            _log(logging.WARNING, text, self._address, why)

    def _report_back(self) -> None:
        if self._away:
            self._away = False
            _log(logging.INFO, "connected to %s again", self._address)

    def _refused(self, error: PyesdbError) -> bool:
        """Whether another attempt is useless. Then all calls raise the error."""
        if self._is_further or not self._dialer.is_final(error):
            return False
        if not self._connected.done():
            self._connected.set_exception(error)
        self._end(error)
        return True

    async def _opened(self, host: str, port: int, connect_s: float) -> WebSocket:
        """A new connection, after the handshake of the WebSocket."""
        # no keepalive of the library: it gives up a ping that waits behind a long message
        return await self._dialer.connect(
            host, port, connect_s, close_timeout=_CLOSE_S, ping_interval=None
        )

    async def _greeted(self, socket: WebSocket, url: str, connect_s: float) -> m.Welcome:
        """What the server of a new connection says first."""
        hello = m.Hello(m.PROTOCOL, m.package_version(), self._caller)
        await socket.send(m.frame([m.encode(hello)]))
        async with asyncio.timeout(connect_s):
            received = await socket.recv(decode=False)
        first, *later = m.from_server(received)
        if isinstance(first, m.Failed):
            raise codec.decode_error(first.code, first.message, first.fields)
        if not isinstance(first, m.Welcome):
            raise ConnectionLost(f"{url} is no server of pyesdb")
        return next((one for one in reversed(later) if isinstance(one, m.Welcome)), first)

    async def _connection(self, host: str, port: int, connect_s: float) -> None:
        """Use one connection until it ends."""
        from websockets.exceptions import ConnectionClosed

        url = f"{host}:{port}"
        socket = await self._opened(host, port, connect_s)
        ending = socket.end_when_silent(self._would_go_elsewhere, lambda: self._sent_bytes)
        guard = asyncio.create_task(ending)
        try:
            first = await self._greeted(socket, url, connect_s)
            self.welcome, self._socket, self._trouble = first, socket, None
            self._leaving = False
            self._out = []
            socket.on_message = self._received
            self._note_unheard(first.unheard)
            self._on_connected(self)
            if not self._connected.done():
                self._connected.set_result(None)
            self._report_back()
            self._send_waiting()
            while True:
                self._receive(await socket.recv(decode=False))
        except ConnectionClosed as error:
            if guard.done():
                self._trouble = TimeoutError(f"{host} does not answer")
            elif self._socket is None or self._trouble is None:  # else it was ended for a reason
                self._trouble = error
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise ConnectionLost(f"{url} sent a message that means nothing: {error}") from None
        finally:
            guard.cancel()
            if self._socket is None:  # the server has not answered, so do not wait for it
                socket.transport.abort()
            self.moving.stop()
            self._socket = None
            self._resend()
            await socket.end()

    def _would_go_elsewhere(self) -> bool:
        """Whether calls wait that another node can take."""
        if len(self._address.hosts) == 1 and self._caller is None:
            return False
        return (self.lane_waits() or bool(self._sent)) and not self._has_long_work()

    def _has_long_work(self) -> bool:
        """Whether something runs that would end with this connection."""
        return any(call.sent.kind == "job" for call in self._sent.values())

    def _note_unheard(self, count: int) -> None:
        self._unheard, hosts = count, self._address.hosts
        home = hosts[0] if self._is_home and self._place != hosts[0] else None
        self.moving.consider(count, [one for one in hosts if one != self._place], home)

    def _go_to(self, place: Place) -> bool:
        """End the connection, so that the next one is made to a host; returns whether it did."""
        if self._socket is None or self._has_long_work():
            return False
        self._turn = self._address.hosts.index(place)
        self._trouble = Unavailable(f"{self._place[0]} is cut off from other nodes")
        self._socket.transport.abort()
        return True

    def _go_home(self) -> bool:
        """Do the same for the first host, unless a request would be carried out a second time."""
        if self._socket is None or any(call.sent.kind in _LONG for call in self._sent.values()):
            return False
        self._turn, self._returning = 0, True
        self._socket.transport.abort()
        return True

    async def _welcome_of(self, place: Place) -> m.Welcome | None:
        """What another node says to a new connection; None if it takes none."""
        try:
            socket = await self._opened(*place, _FIRST_CONNECT_S)
            try:
                return await self._greeted(socket, place[0], _FIRST_CONNECT_S)
            finally:
                socket.transport.abort()
                await socket.wait_closed()
        except Exception:  # noqa: BLE001  (of the network, the library, or the server)
            return None

    def _resend(self) -> None:
        """What was sent and not answered is sent again by the next connection."""
        for call in self._waiting:
            call.paused = False  # the next server has not asked for a pause
        sent, self._sent, self._sent_bytes = self._sent, {}, 0
        for call in reversed(sent.values()):
            if call.sent.kind == "job":
                error = ConnectionLost("the connection was lost during the work: call again")
                self._done(call, b"", 0, error)
                continue
            call.n, call.doubtful = 0, call.changes
            if call.late:  # nobody waits for it, so it must not be stored later
                self._done(call, b"", 0, self._not_sent(call))
            else:
                self._waiting.appendleft(call)
                self._limit_waiting(call)

    def _received(self, data: BytesLike) -> bool:
        """Take a message; returns False if it ends the connection, which `_connection` does."""
        try:
            self._receive(data)
        except Exception:  # noqa: BLE001  (raised once more there)
            return False
        return True

    def _receive(self, data: BytesLike) -> None:
        for message in m.from_server(data):
            match message:
                case m.Answer():
                    call = self._sent.get(message.n)
                    if call is not None:
                        self._answered(call, message)
                case m.Failed():
                    self._failed(message)
                case m.Progress():
                    call = self._sent.get(message.n)
                    if call is not None and call.on_progress is not None:
                        call.on_progress(message.done, message.total)
                case m.Changed():
                    self._on_changed(message)
                case m.Welcome():
                    self._note_unheard(message.unheard)
        self._send_waiting()

    def _answered(self, call: PendingCall, answer: m.Answer) -> None:
        if answer.more:
            call.parts.append(answer.value)
            return
        value = b"".join([*call.parts, answer.value]) if call.parts else answer.value
        self._done(call, value, answer.applied, None)

    def _failed(self, message: m.Failed) -> None:
        error = codec.decode_error(message.code, message.message, message.fields)
        again = type(error) is Unavailable and error.retry_after is not None
        if not message.n:
            if not again:
                raise error
            self._leaving, self._trouble = True, error
            if not self._sent:
                self._hang_up()
            return
        call = self._sent.get(message.n)
        if call is None:
            return
        if isinstance(error, HistoryChanged) and call.sent.known is not None:
            call.sent.known.end(error)
        if again and not call.late:
            self._refused_for_now(call, error.retry_after or 0.0)
        else:
            self._done(call, b"", 0, error)

    def _refused_for_now(self, call: PendingCall, pause_s: float) -> None:
        """The server has not begun the call, so it waits here until it can be sent again."""
        del self._sent[call.n]
        self._sent_bytes -= call.size
        call.n = 0
        call.paused = True
        self._waiting.append(call)
        self._loop.call_later(pause_s, self._resume, call)
        if call.end < self._armed:
            self._arm(call.end)
        if self._leaving and not self._sent:
            self._hang_up()

    def _resume(self, call: PendingCall) -> None:
        call.paused = False
        self._send_waiting()

    def _hang_up(self) -> None:
        """End the connection to a server that stops. `_run` looks for the next one."""
        if self._socket is not None:
            self._socket.transport.close()

    # -- the end

    async def close(self) -> None:
        """End the connection. Calls in flight raise DatabaseClosed. Any loop may do this."""
        if asyncio.get_running_loop() is not self._loop:
            with self._mutex:
                self.closed = self.closed or DatabaseClosed()
            with suppress(RuntimeError):  # the loop is closed. Else it may be idle: do not wait
                self._loop.call_soon_threadsafe(self.give_up, DatabaseClosed())
            return
        self.give_up(DatabaseClosed())
        if self._task is not None:
            await asyncio.wait([self._task])
        await self.moving.stopped()

    def give_up(self, error: PyesdbError) -> None:
        """Begin to end the connection. Calls in flight raise the error."""
        self._end(error)
        if self._task is not None and not self._task.cancelling():
            self._task.cancel()

    def _end(self, error: PyesdbError) -> None:
        self.closed = self.closed or error
        if self._timer is not None:
            self._timer.cancel()
        with self._mutex:
            calls = [*self._sent.values(), *self._waiting, *self._new]
            self._new.clear()
        self._waiting.clear()
        for call in calls:
            doubtful = call.doubtful or (call.n > 0 and call.changes)
            self._done(call, b"", 0, _unknown(call.sent, str(error)) if doubtful else error)
        self._on_ended(self, error)


def _log(level: int, text: str, *values: object) -> None:
    """Log on a thread: a handler of the user may call the database, which waits for this loop."""
    start_thread(logger.log, level, text, *map(str, values))


def late(sent: OutgoingCall) -> PyesdbError:
    """The error of a call that was sent and not answered in time."""
    return _unknown(sent, "the server did not answer in time") if sent.id else _unanswered()


def _unanswered() -> DeadlineExceeded:
    """The field tells followers that this error is not the server's."""
    return DeadlineExceeded("the server did not answer in time", unanswered=True)


def _unknown(sent: OutgoingCall, why: str) -> OutcomeUnknown:
    command_id = UUID(bytes=sent.id)
    if sent.kind == "request":
        return OutcomeUnknown(
            f"it is unknown whether the request was carried out ({why}): check with list_stores() "
            "or audit(), and call again if it was not",
            command_id=command_id,
        )
    return OutcomeUnknown(
        f"it is unknown whether the command was stored ({why}): call again with "
        f"command_id={command_id}, or check store.outcome(command_id)",
        command_id=command_id,
        unanswered=True,
    )


def _frames(messages: list[bytes]) -> list[bytes]:
    """Messages as few frames as their size allows."""
    found: list[bytes] = []
    part: list[bytes] = []
    size = 0
    for message in messages:
        if part and size + len(message) > m.FRAME_BYTES_MAX // 2:
            found.append(m.frame(part))
            part, size = [], 0
        part.append(message)
        size += len(message)
    if part:
        found.append(m.frame(part))
    return found

"""A node's connection to its nats-server. It runs on its own thread and event loop.

The connection uses only plain requests, publishing and subscriptions. It reads stored messages with
JetStream's JSON API, because the client library's consumers do not detect a missing message.
"""

import asyncio
import threading
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Mapping
from concurrent.futures import CancelledError, Future
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import wraps
from typing import Any, NamedTuple

import msgspec
import nats.errors
from nats.aio.client import Client
from nats.aio.msg import Msg

from pyesdb.cluster.nats.replies import ApiError, StoredMessage, to_reply
from pyesdb.model.errors import LeaderUnavailable, PyesdbError, Unavailable
from pyesdb.runtime.concurrency.threads import spawn_thread
from pyesdb.runtime.telemetry.log import cluster_logger as logger

API_S = 5.0
"""Timeout for a request to the JetStream API."""
_LEADER_WAITS_S = 0.1, 0.3, 0.6
"""How long each request waits for the leader's answer after another server has answered first."""

# error codes of JetStream
NO_MESSAGE = 10037
NO_STREAM = 10059
NO_SERVERS = 10005
"""The error code for too few available servers for the replicas of a stream."""
LOG_FULL = 10023
"""The error code for a full leader. Only servers have size limits, not streams or the account."""


class StreamError(Unavailable):
    """JetStream has refused a request."""

    number: int = 0
    """JetStream's error code."""


StreamError.code = Unavailable.code  # users see it as Unavailable
del PyesdbError.by_code["stream_error"]


class StreamMessage(NamedTuple):
    """A message of a stream."""

    number: int
    time: int
    """When the stream's leader received the message (us since 1970 UTC)."""
    body: bytes


def _cancellable[**P, T](
    method: Callable[P, Coroutine[object, None, T]],
) -> Callable[P, Coroutine[object, None, T]]:
    """Raise CancelledError if the task was cancelled during a call of the NATS client.

    The client swallows a cancellation while it flushes. A log's check from before an election
    would then continue.
    """

    @wraps(method)
    async def call(*args: P.args, **kwargs: P.kwargs) -> T:
        task = asyncio.current_task()
        assert task is not None
        before = task.cancelling()
        try:
            return await method(*args, **kwargs)
        finally:
            if task.cancelling() > before:
                raise asyncio.CancelledError

    return call


class NatsConnection:
    """Sends requests to this node's nats-server."""

    def __init__(self, url: str, user: str, password: str) -> None:
        self._url, self._user, self._password = url, user, password
        self._queued: deque[tuple[Callable[..., None], tuple[object, ...]]] = deque()
        self._is_woken = False
        self._loop = asyncio.new_event_loop()
        self._client: Any = Client()  # the NATS client's types are incomplete
        self._thread: threading.Thread | None = None
        self._is_closing = False
        self.on_connected: Callable[[], None] = lambda: None
        """Called on the thread of the connection after a reconnect."""

    def open(self, timeout_s: float) -> None:
        """Connect; raises Unavailable."""
        self._thread = spawn_thread("pyesdb-log", self._run)
        try:
            self.call(self._connect(timeout_s), timeout_s + API_S)
        except (OSError, nats.errors.Error) as error:
            raise Unavailable(f"The log server at {self._url} does not answer: {error}") from None

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        self._loop.run_forever()
        self._loop.close()

    async def _connect(self, timeout_s: float) -> None:
        async def on_disconnected() -> None:
            if not self._is_closing:
                logger.warning("The connection to the log server is lost.")

        async def on_reconnected() -> None:
            logger.info("The connection to the log server is restored.")
            self.on_connected()

        async def on_error(error: Exception) -> None:
            logger.debug("The connection to the log server failed: %r", error)

        await self._client.connect(
            self._url,
            user=self._user,
            password=self._password,
            connect_timeout=max(1, round(timeout_s)),
            max_reconnect_attempts=-1,
            reconnect_time_wait=0.25,
            ping_interval=5,
            max_outstanding_pings=2,
            pending_size=0,  # otherwise buffered requests are sent long after their timeout
            disconnected_cb=on_disconnected,
            reconnected_cb=on_reconnected,
            error_cb=on_error,
        )

    # -- from other threads

    def start[T](self, work: Coroutine[object, None, T]) -> Future[T]:
        """Start a coroutine on the connection's thread."""
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def call[T](self, work: Coroutine[object, None, T], timeout_s: float) -> T:
        """Run a coroutine and return its result; raises Unavailable if it takes too long."""
        future = self.start(work)
        try:
            return future.result(timeout_s)
        except TimeoutError:
            future.cancel()
            raise Unavailable("The log server does not answer: try again.") from None
        except CancelledError:
            raise Unavailable("The node is shutting down: use another node.") from None

    def call_soon[*Ts](self, function: Callable[[*Ts], None], *args: *Ts) -> None:
        """Call a function on the connection's thread. It is a no-op after `close`.

        Consecutive calls wake the thread once, because each wake-up makes the caller yield the GIL.
        """
        if self._loop.is_closed():
            return
        self._queued.append((function, args))
        if not self._is_woken:
            try:
                self._is_woken = True
                self._loop.call_soon_threadsafe(self._start_queued)
            except RuntimeError:  # the loop is closed
                pass
            except BaseException:  # a signal: the next call must wake the thread
                self._is_woken = False
                raise

    def _start_queued(self) -> None:
        self._is_woken = False
        for _ in range(len(self._queued)):
            function, args = self._queued.popleft()
            self._loop.call_soon(function, *args)

    def close(self) -> None:
        """Close the connection and stop its thread."""

        async def shut_down() -> None:
            await self._client.close()
            others = asyncio.all_tasks() - {asyncio.current_task()}
            for task in others:
                task.cancel()
            await asyncio.gather(*others, return_exceptions=True)

        if self._thread is None or not self._thread.is_alive():
            return
        self._is_closing = True
        try:
            self.call(shut_down(), API_S)
        except PyesdbError as error:
            logger.warning("Closing the connection to the log server failed: %s", error)
        self.call_soon(self._loop.stop)
        self._thread.join(API_S)

    # -- on the connection's thread

    @_cancellable
    async def request(self, subject: str, body: bytes, timeout_s: float) -> bytes:
        """Send a request and return the answer.

        Raises LeaderUnavailable if no server listens on the subject, and Unavailable on other
        errors.
        """
        try:
            return (await self._client.request(subject, body, timeout=timeout_s)).data
        except nats.errors.NoRespondersError:
            raise LeaderUnavailable("The log has no leader at the moment.") from None
        except (nats.errors.Error, TimeoutError, OSError) as error:
            raise Unavailable(f"No answer from the log server ({type(error).__name__}).") from None

    @_cancellable
    async def publish(self, subject: str, body: bytes, timeout_s: float) -> None:
        """Send a message without expecting an answer; raises Unavailable."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._client.publish(subject, body)
        except (nats.errors.Error, TimeoutError, OSError) as error:
            raise Unavailable(
                f"The log server accepts no messages ({type(error).__name__})."
            ) from None

    async def ask(
        self, endpoint: str, body: Mapping[str, object] | None = None, timeout_s: float = API_S
    ) -> dict[str, object]:
        """Call the JetStream API, such as STREAM.INFO.name; see `replies`. Raises StreamError."""
        data = b"" if body is None else msgspec.json.encode(body)
        return _decode_answer(await self.request(f"$JS.API.{endpoint}", data, timeout_s))

    @asynccontextmanager
    async def _open_inbox(self) -> AsyncGenerator[tuple[str, Any]]:
        """Yield a subject for replies, and its subscription. A timeout or error ends the block."""
        inbox = self._client.new_inbox()
        answers = await self._client.subscribe(inbox)
        try:
            with suppress(nats.errors.Error, TimeoutError, OSError):
                yield inbox, answers
        finally:
            await answers.unsubscribe()

    @_cancellable
    async def ask_all(
        self, subject: str, count: int, timeout_s: float, is_wanted: Callable[[bytes], bool] = bool
    ) -> list[bytes]:
        """Send a request to all subscribers of a subject.

        Collect the wanted answers until `count` have arrived or the timeout expires.
        """
        bodies: list[bytes] = []
        async with self._open_inbox() as (inbox, answers):
            await self._client.publish(subject, b"", reply=inbox)
            while len(bodies) < count:
                answer = (await answers.next_msg(timeout=timeout_s)).data
                if is_wanted(answer):
                    bodies.append(answer)
        return bodies

    @_cancellable
    async def wait_for_leader(
        self, endpoint: str, body: bytes, is_from_leader: Callable[[bytes], bool]
    ) -> bytes | None:
        """Call the JetStream API until a stream's leader answers; None if none does in time.

        The request is repeated, because it can go unanswered right after an election. The answer
        to any of the requests counts, so a slow leader is heard too.
        """
        async with self._open_inbox() as (inbox, answers):
            for wait_s in _LEADER_WAITS_S:
                await self._client.publish(f"$JS.API.{endpoint}", body, reply=inbox)
                with suppress(nats.errors.TimeoutError):
                    while True:
                        answer = (await answers.next_msg(timeout=wait_s)).data
                        if is_from_leader(answer):
                            return answer
        return None

    @_cancellable
    async def subscribe(self, subject: str, on_message: Callable[[Msg], Awaitable[None]]) -> None:
        """Call `on_message` for each message, for as long as the connection exists."""
        await self._client.subscribe(
            subject, cb=on_message, pending_msgs_limit=-1, pending_bytes_limit=-1
        )

    @_cancellable
    async def read(
        self, stream: str, first: int, count: int = 256, size: int = 1 << 20, wait_s: float = API_S
    ) -> list[StreamMessage]:
        """Read messages from any one replica of the stream, starting at number `first`.

        Returns at most `count` messages, and about `size` bytes at most. `wait_s` is the timeout
        for each message.
        """
        messages: list[StreamMessage] = []
        async with self._open_inbox() as (inbox, answers):
            body = {"seq": first, "batch": count, "max_bytes": size}
            subject = f"$JS.API.DIRECT.GET.{stream}"
            await self._client.publish(subject, msgspec.json.encode(body), reply=inbox)
            while True:
                message = await answers.next_msg(timeout=wait_s)
                if "Status" in (message.headers or {}):
                    break
                messages.append(to_stream_message(message))
        return messages

    async def read_one(self, stream: str, number: int) -> StreamMessage:
        """Read one message from the stream's leader; raises StreamError.

        A server whose replica has failed refuses the request, and may always answer first.
        """
        endpoint, body = f"STREAM.MSG.GET.{stream}", {"seq": number}
        try:
            answer = await self.ask(endpoint, body)
        except StreamError as error:
            if error.number in (NO_MESSAGE, NO_STREAM):
                raise
            data = await self.wait_for_leader(endpoint, msgspec.json.encode(body), _is_from_leader)
            if data is None:
                raise
            answer = _decode_answer(data)
        message = to_reply(answer["message"], StoredMessage)
        return StreamMessage(number, to_epoch_us(message.time), message.data)


def _decode_answer(data: bytes) -> dict[str, object]:
    answer = msgspec.json.decode(data)
    if "error" in answer:
        error = to_reply(answer["error"], ApiError)
        number, text = error.err_code, error.description
        raise StreamError(f"The log server answered: {text} (error {number}).", number=number)
    return answer


def _is_from_leader(data: bytes) -> bool:
    try:
        return "message" in _decode_answer(data or b"{}")
    except StreamError as error:
        return error.number == NO_MESSAGE


def to_stream_message(message: Msg) -> StreamMessage:
    """Convert a republished or directly read message to a `StreamMessage`."""
    headers = message.headers or {}
    time = to_epoch_us(headers["Nats-Time-Stamp"])
    return StreamMessage(int(headers["Nats-Sequence"]), time, message.data)


_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)


def to_epoch_us(text: str) -> int:
    """Convert a JetStream timestamp (RFC 3339, nanoseconds) to microseconds since 1970 UTC."""
    return (datetime.fromisoformat(text) - _EPOCH) // _MICROSECOND

"""One connection of a client: takes its calls and gives the answers without blocking.

Commands go into the write queue of their store and are answered by its leader, so calls of many
clients share a commit. Queries run on a pool of threads, unless they are quick. What is answered
within one turn of the event loop is sent as one message.

Invariants:
- Each call is answered once.
- A client that does not read its answers uses a bounded amount of memory, and delays no other.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

import msgspec
from msgspec.structs import replace

from pyesdb.client.store import RemoteStore
from pyesdb.embedded.store import EmbeddedStore
from pyesdb.model import administration as a
from pyesdb.model.access import CLUSTER, PEER, Right
from pyesdb.model.admission import admit
from pyesdb.model.commands import AppendEvents, Command
from pyesdb.model.durations import to_datetime
from pyesdb.model.errors import (
    AccessDenied,
    DeadlineExceeded,
    Ended,
    HistoryChanged,
    Internal,
    OutcomeUnknown,
    PyesdbError,
    RequestError,
    StoreRemoved,
    StoreStarting,
    Unavailable,
)
from pyesdb.model.outcomes import Outcome, Refused
from pyesdb.model.results import ClientFigures
from pyesdb.node.catalog.actor import on_behalf_of
from pyesdb.node.replication import StoreElsewhere
from pyesdb.server.access.rights import Identity, needs
from pyesdb.server.access.tokens import catalog_is_stuck
from pyesdb.server.calls import visible
from pyesdb.server.calls.bounded import bounded
from pyesdb.server.calls.forwarding import Forwarded, Forwarder, concerns_one_node, may_be_forwarded
from pyesdb.server.calls.history import HistoryCheck
from pyesdb.server.calls.requests import Request
from pyesdb.server.calls.shares import OWED_BY_ONE, SMALL_BYTES, TAKEN_BY_ONE, Work
from pyesdb.server.calls.transfers import Client
from pyesdb.server.calls.watches import Watcher
from pyesdb.store.writing.group_commit import WriteQueue
from pyesdb.store.writing.pending import LoopDeadlines, RemoteCall, outcome_unknown
from pyesdb.telemetry.clock import now_us
from pyesdb.telemetry.log import logger
from pyesdb.wire import codec, files
from pyesdb.wire import messages as m

if TYPE_CHECKING:
    from pyesdb.server.calls.service import Service
    from pyesdb.store.runtime import StoreRuntime

CALLS_MAX = 1024
BYTES_MAX = 16 << 20
"""What one client may have unanswered at once."""
OWED_MAX = 16 << 20
"""Answers that a client has not read. Then its queries wait, and nothing more is received."""
PART_BYTES = 256 << 10
"""Answers are sent together until they have this size. Asyncio moves what is not sent yet with each
part that the client reads, so large frames would delay all clients."""
TURN_S = 0.002
"""How long the calls of one message are taken before other clients have their turn."""
LARGE_BYTES = SMALL_BYTES
"""Larger commands and requests are decoded on a thread, and the client must have read a larger
frame before it counts as read."""
SMALL_BYTES_MAX = 64 << 10
"""The largest call of those that are always decoded on the event loop."""
AT_ONCE = 64
"""Larger messages, and those with more calls, are taken by a task, which gives others a turn."""
QUICK_CALLS = 8
"""With more unanswered calls, a client has all its queries answered by threads."""
HELLO_S, PATIENCE_S = 10.0, 60.0
"""How long a client may take to begin, and to read a frame."""
AGAIN_S = 0.5
"""When a client may send a call again that a stopping server has refused."""
WATCH_AGAIN_S = 1.0
"""When to look again for a copy to watch."""
WATCHED_MAX = 4096
"""How many subscriptions a client may watch, in all stores."""

_watch = msgspec.msgpack.Decoder(m.Watch)
_to_find = msgspec.msgpack.Decoder(m.Find)
_found = msgspec.msgpack.Decoder(m.Found)


DIRECT = "pyesdb.direct"
"""Where the state of an ASGI scope has a `Direct`, if the server offers one."""


class Direct(Protocol):
    """A connection that gives and takes messages on the event loop, without a task."""

    def take_with(self, take: Callable[[bytes], bool]) -> None:
        """Give each message to `take` first. If it returns False, the application receives it."""
        ...

    def send_now(self, data: bytes) -> bool:
        """Send a message, unless others wait to be sent. Returns whether it was sent."""
        ...

    def unsent_bytes(self) -> int:
        """A count of bytes that wait for the network. It falls while the client reads."""
        ...


class _Queued(RemoteCall):
    """A command in the write queue of its store."""

    __slots__ = ("n", "store")

    def __init__(
        self,
        n: int,
        store: EmbeddedStore,
        command: Command,
        on_done: Callable[[list[_Queued]], None],
    ) -> None:
        super().__init__(command, on_done)
        self.n = n
        self.store = store


class Job(threading.Event):
    """Set when work on a store must end. It ends with the connection of its client, too."""


class Session:
    """The calls of one connection. Methods run on the event loop, unless they say otherwise."""

    def __init__(self, service: Service, identity: Identity, address: str = "") -> None:  # noqa: PLR0915 (fields)
        self._service = service
        self.identity = identity
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._address = address
        self._share = service.shares.join(identity)
        self._version, self._protocol = "", m.PROTOCOL
        self._connected = to_datetime(now_us())
        self._count = 0
        self._begun: dict[int, tuple[float, str, str, str, int]] = {}
        """Of each call that is not answered its start, operation, store, trace and size."""
        self._bytes = 0
        """The size of these calls."""
        self._since = self._loop.time()
        self._sending: float | None = None
        """Since when the server waits for the client to read."""
        self._unsent = 0
        """How many bytes waited for the network at the last check."""
        self._held: list[tuple[Callable[[Work], None], Work]] = []
        """Queries that wait until the client has read its answers."""
        service.meter.connect(self)
        self._out: deque[bytes] = deque()
        self._notices: dict[Watcher, None] = {}
        """Stores whose changes are to be reported. Each report is made when it can be sent."""
        self._owed = 0
        self._written = asyncio.Event()
        self._room = asyncio.Event()
        self._room.set()
        self._mutex = threading.Lock()
        self._answers: deque[Callable[[], list[bytes]]] = deque()
        """Answers of other threads, as functions that encode them."""
        self._waking = False
        self._calls: dict[int, _Queued | threading.Event | Forwarded] = {}
        """What can be cancelled, by number: a queued command, long work, a call on its way."""
        self._opening: dict[EmbeddedStore, list[tuple[m.Call, Command]]] = {}
        """Commands, in order, of stores whose files are about to be opened."""
        self._catching_up: set[asyncio.Task[None]] = set()
        """A task for each query that waits for entries of its store's log."""
        self._left: set[int] = set()
        """Calls that were cancelled while they waited for a thread."""
        self._deadlines: LoopDeadlines[int] = LoopDeadlines(self._loop, self._cancel)
        """Those of queued commands, by number."""
        self._forwarder = service.forwarding and Forwarder(
            service.forwarding, identity, lambda: self._is_slow
        )
        self._history = HistoryCheck(self._store_to_check, self._on_thread, self._released)
        self._watchers: dict[tuple[str, int], Watcher] = {}
        self._watched = 0
        """How many subscriptions they watch."""
        self._welcomed = False
        self._direct: Direct | None = None
        self._receiving = False
        """Whether `receive` has a message. Those after it must wait."""
        self.over: asyncio.Future[None] = self._loop.create_future()
        """Gets the error for which the server ends the connection."""
        self.closed = False
        self.gone = False
        """Whether the client will not go on: it has closed the connection, or was refused."""

    # -- the connection

    def use(self, direct: Direct) -> None:
        """Take and send small messages without a task; the others go through `receive`, `write`."""
        self._direct = direct
        direct.take_with(self._take_at_once)

    def _take_at_once(self, data: bytes) -> bool:
        """Take a message if it is small, and needs not wait for a larger one or for the client."""
        if self._receiving or len(data) > LARGE_BYTES or m.count(data) > AT_ONCE:
            return False
        if not self._room.is_set() or self.over.done():
            return False
        try:
            for message in _decoded(data):
                self._take(message)
        except PyesdbError as error:
            self.end(error)
        self._check_room()
        return True

    async def receive(self, data: bytes) -> None:
        """Take a message of the client; waits while it does not read its answers."""
        self._receiving = True
        await self._room.wait()
        end = time.perf_counter() + TURN_S
        for message in _decoded(data):
            if time.perf_counter() > end:
                await self._share.give_way_on_loop()
                end = time.perf_counter() + TURN_S
            self._take(message)
        self._check_room()
        await self._room.wait()
        self._receiving = False

    def _take(self, message: m.ToServer) -> None:
        match message:
            case m.Call() if self._welcomed:
                if message.n in self._begun:
                    raise RequestError(f"call {message.n} has not been answered yet")
                self._call(message)
            case m.Cancel():
                self._cancel(message.n)
            case m.Hello():
                self._hello(message)
            case _:
                raise RequestError("a connection begins with Hello")

    def _check_room(self) -> None:
        """Receive nothing more from a client that does not read, or keeps to no limit."""
        full = self._bytes > 0 and self._share.taken > TAKEN_BY_ONE
        many = len(self._begun) > 2 * CALLS_MAX or self._bytes > 2 * BYTES_MAX
        if full or many or self._owed >= OWED_MAX:
            self._room.clear()
        else:
            self._room.set()

    def check_progress(self) -> None:
        """End the connection of a client that does not begin or read, or may not be served."""
        now = self._loop.time()
        if not self._welcomed and now > self._since + HELLO_S:
            self.end(RequestError(f"the client said nothing for {HELLO_S:.0f} s"))
        if self._is_stuck(now):
            self.end(Unavailable(f"the client read nothing for {PATIENCE_S:.0f} s"))
        is_of_cluster = self.identity.is_forwarded or self.identity.name in (PEER, CLUSTER)
        if not is_of_cluster and not self._service.database.node.follows_catalog:
            self.end(catalog_is_stuck())
        for n, call in list(self._calls.items()):  # its entry may be applied on another node only
            if isinstance(call, _Queued) and self._may_forward(n) and call.store.runtime.halted:
                self._forward(n, outcome_unknown(call))

    def _is_stuck(self, now: float) -> bool:
        """Whether the client has read nothing for too long. A part of a long message counts."""
        before, self._unsent = self._unsent, self._direct.unsent_bytes() if self._direct else 0
        if self._sending is not None and self._unsent < before:
            self._sending = now
        return self._sending is not None and now > self._sending + PATIENCE_S

    async def write(self, send: Callable[[bytes], Awaitable[None]]) -> None:
        """Send the answers, as fast as the client reads them."""
        while True:
            frame, size = await self._next_frame()
            self._sending = self._loop.time()
            await send(frame)
            if size > LARGE_BYTES:  # sending waits until the client has read what was sent before
                await send(m.frame([]))
            self._sending = None
            self._was_read(size)

    async def _next_frame(self) -> tuple[bytes, int]:
        """The next message for the client, and the size of the answers in it."""
        while not self._out and not self._notices:
            self._written.clear()
            await self._written.wait()
        notices, self._notices = self._notices, {}
        part = [
            watcher.report(self.shown) for watcher in notices if not self._watches_again(watcher)
        ]
        size = 0
        while self._out and (not size or size + len(self._out[0]) <= PART_BYTES):
            size += len(self._out[0])
            part.append(self._out.popleft())
        return m.frame(part), size

    def _was_read(self, size: int) -> None:
        """The client has read answers of this size."""
        self._count_owed(-size)
        self._check_room()
        with self._mutex:  # also if none seems to be held: a thread may just have found it slow
            held, self._held = self._held, []
        for put, work in held:
            put(work)
        if self._forwarder is not None:
            self._forwarder.go_on()

    def _put(self, message: bytes) -> None:
        if self.closed:
            return
        self._out.append(message)
        self._count_owed(len(message))
        self._written.set()

    @property
    def busy(self) -> bool:
        """Whether a call is not answered, or an answer not sent."""
        return bool(self._begun or self._out)

    def leave(self) -> None:
        """The server stops: the client gets the answers to its calls, and connects again."""
        self._put(m.encode(failure(0, _stopping())))

    def _notice(self, watcher: Watcher) -> None:
        """There is something to report. Any thread may call this."""

        def noted() -> list[bytes]:
            self._notices[watcher] = None
            self._written.set()
            return []

        self._answer(noted)

    def _count_owed(self, size: int) -> None:
        self._owed += size
        self._share.owed += size

    @property
    def _is_slow(self) -> bool:
        """Whether the client must read before it gets more."""
        return self._owed >= OWED_MAX or (self._owed > 0 and self._share.owed >= OWED_BY_ONE)

    def _hello(self, hello: m.Hello) -> None:
        self._welcomed = True
        self._version = hello.version[:40]
        if hello.caller is not None:
            self._speak_for(hello.caller)
        elif self.identity.speaks_for_others:  # it asks about the copies of this node
            self._forwarder = None
        self._protocol = min(hello.protocol, m.PROTOCOL)
        if not self.closed:
            self._service.on_unheard.add(self._welcome_again)
        self._put(self._welcome())

    def _welcome(self) -> bytes:
        database = self._service.database
        return m.encode(
            m.Welcome(
                self._protocol,
                m.package_version(),
                database.identity,
                visible.default_store(database, self.identity),
                CALLS_MAX,
                BYTES_MAX,
                shared=database.node.replication is not None,
                caller=self.identity.name if self.identity.is_forwarded else "",
                unheard=self._service.unheard,
            )
        )

    def _welcome_again(self) -> None:
        """Any thread may call this."""
        self._answer(lambda: [self._welcome()])

    def _speak_for(self, caller: m.Caller) -> None:
        """Take the calls of a client that is connected to another node."""
        if not self.identity.speaks_for_others:
            raise AccessDenied("only the nodes of a cluster pass on the calls of others")
        self.identity = Identity(
            caller.name,
            caller.stores,
            frozenset(caller.rights),
            caller.host,
            self.identity.digest,
            caller.calls_per_second,
            is_forwarded=True,
        )
        self._forwarder = None
        share = self._service.shares.join(self.identity)
        self._service.shares.leave(self._share)
        self._share = share

    def end(self, error: PyesdbError) -> None:
        """End the connection; the client gets the error."""
        self.gone = self.gone or isinstance(error, (AccessDenied, RequestError))
        if not self.over.done():
            self.over.set_exception(error)
            self.over.exception()  # it may be closed before anybody asks

    def close(self) -> None:
        """The connection is gone: end what nobody waits for.

        Queued commands are stored, unless their deadline passes before.
        """
        self.closed = True
        self._service.shares.leave(self._share)
        self._count_owed(-self._owed)
        for begun in self._begun.values():
            self._share.ended(begun[-1])
        self._begun.clear()
        self._held.clear()
        self._service.meter.connected.discard(self)
        self._service.on_unheard.discard(self._welcome_again)
        for watcher in self._watchers.values():
            watcher.stop()
        for task in self._catching_up:
            task.cancel()
        for call in list(self._calls.values()):
            if isinstance(call, Job):
                call.set()
        if self._forwarder is not None:
            self._forwarder.close()
        self._service.transfers.left(self)

    def figures(self) -> ClientFigures:
        """What is shown of this client."""
        return ClientFigures(
            self.identity.name, self._address, self._version, self._connected, self._count
        )

    # -- rights

    def _guard(self, what: object, store_id: str) -> None:
        """Raise AccessDenied unless the client may do this. Any thread may call it."""
        self._service.guard(self.identity, needs(what, store_id), self._loop)

    # -- answers, from any thread

    def _answer(self, encode: Callable[[], list[bytes]]) -> None:
        """Give an answer. Any thread may do this; the function is called on the loop."""
        with self._mutex:
            self._answers.append(encode)
            if self._waking:
                return
            self._waking = True
        try:
            if threading.get_ident() == self._thread:  # the loop needs not be woken
                self._loop.call_soon(self._take_answers)
            else:
                self._loop.call_soon_threadsafe(self._take_answers)
        except RuntimeError:
            pass  # the loop is closed, and so is the connection

    def _take_answers(self) -> None:
        with self._mutex:
            self._waking = False
            answers, self._answers = self._answers, deque()
        messages = [message for encode in answers for message in encode()]
        if not self._room.is_set():
            self._check_room()
        if not self._send_at_once(messages):
            for message in messages:
                self._put(message)

    def _send_at_once(self, messages: list[bytes]) -> bool:
        """Send small answers, unless others wait for the client to read."""
        if self._direct is None or self._owed or sum(map(len, messages)) > LARGE_BYTES:
            return False
        return not messages or self._direct.send_now(m.frame(messages))

    def _done(self, n: int, value: bytes, runtime: StoreRuntime | None = None) -> None:
        """Give an answer. `runtime`: the store, or the catalog, that it was read from."""
        applied = 0 if runtime is None else runtime.applier.newest
        self._answer(lambda: self._given(n, value, applied))

    def shown(self, error: BaseException) -> BaseException:
        """An error without what the client may not know."""
        return self._service.paths.error(
            visible.without_others(error, self.identity), self.identity
        )

    def _failed(self, n: int, error: BaseException) -> None:
        """A call has failed here. Another node may be able to answer it."""
        if self._may_forward(n) and concerns_one_node(error):
            self._answer(partial(self._forward, n, error))
        else:
            self._refused(n, error)

    def _refused(self, n: int, error: BaseException) -> None:
        """A call has failed."""
        failed = failure(n, self.shown(error))

        def ended() -> list[bytes]:
            self._ended(n, failed.code)
            own = self._own_call(n)
            return [m.encode(failed)] if own is None else self._not_watched(own, error, failed)

        self._answer(ended)

    def _settled(self, calls: list[_Queued]) -> None:
        """Take the answers that a commit gives, on the thread of its leader.

        Another node may answer some of the calls meanwhile.
        """
        for call in calls:
            if call.error is not None:
                call.store.runtime.queue.on_error(call.error)
                if self._calls.get(call.n) is call:
                    self._failed(call.n, call.error)
        self._answer(
            lambda: [
                message
                for call in calls
                if call.outcome is not None and self._calls.get(call.n) is call
                for message in self._stored(call.n, call.store, call.outcome)
            ]
        )

    def _stored(self, n: int, store: EmbeddedStore, outcome: Outcome) -> list[bytes]:
        """The answer to a command, as messages."""
        refused = outcome.code if isinstance(outcome, Refused) else ""
        value = codec.encode_outcome(outcome)
        return self._given(n, value, store.runtime.applier.newest, refused)

    def _given(self, n: int, value: bytes, applied: int, refused: str = "") -> list[bytes]:
        """An answer as messages. A long one comes in parts, because messages have a limit."""
        self._ended(n, refused, len(value))
        if self._own_call(n) is not None:
            return []
        most = m.ANSWER_BYTES_MAX
        last = len(value) - 1
        if last < most:
            return [m.encode(m.Answer(n, value, applied))]
        return [
            m.encode(m.Answer(n, value[at : at + most], applied, more=at + most <= last))
            for at in range(0, last + 1, most)
        ]

    def _ended(self, n: int, code: str, answer: int = 0) -> None:
        """A call has ended, with the error or the refusal of a code, or with "".

        `answer`: how many bytes the client gets.
        """
        if (begun := self._begun.pop(n, None)) is not None:
            start, operation, store_id, trace, size = begun
            self._bytes -= size
            self._share.ended(size, answer)
            if operation != "watch":
                seconds = time.perf_counter() - start
                self._service.meter.count(operation, store_id, seconds, code, trace)
        self._calls.pop(n, None)
        if self._forwarder is not None:
            self._forwarder.calls.pop(n, None)
        self._left.discard(n)
        self._deadlines.discard(n)

    # -- calls

    def _call(self, call: m.Call) -> None:
        self._count += 1
        size = len(call.body) + len(call.store) + len(call.trace) + len(call.id)
        self._begun[call.n] = time.perf_counter(), call.kind, call.store, call.trace, size
        self._bytes += size
        self._share.begun(size)
        if self._forwarder is not None:
            self._forwarder.calls[call.n] = call
        try:
            if self._service.stopping:
                raise _stopping()
            wait_s = self._share.count_call()
            if wait_s:
                begin = partial(self._safely, partial(self._begin, call), call.n)
                self._loop.call_later(wait_s, begin)
            else:
                self._begin(call)
        except Exception as error:  # noqa: BLE001  (every call is answered)
            self._failed(call.n, error)

    def _begin(self, call: m.Call) -> None:
        if call.kind in ("watch", "job", "find") and len(call.body) > SMALL_BYTES_MAX:
            raise RequestError(f"a {call.kind} has at most {SMALL_BYTES_MAX:,} bytes")
        if self._forwarder is not None and call.n in self._forwarder.calls:
            elsewhere = self._forwarder.all.elsewhere(call.incarnation)
            if elsewhere or self._is_halted(call):
                self._forward(call.n, elsewhere)
                return
        self._begin_here(call)

    def _begin_here(self, call: m.Call) -> None:
        if not self._history.holds(call):
            self._dispatch(call)

    def _on_thread(self, work: Work) -> None:
        self._share.waiting.put(work)  # the share changes if a node speaks for a client

    def _store_to_check(self, call: m.Call) -> EmbeddedStore:
        """On a thread: the store whose history is checked, if the client may use it."""
        if not (self.identity.may("read", call.store) or self.identity.may("write", call.store)):
            raise AccessDenied("the client has no right on this store")
        return self._store(call)

    def _released(self, call: m.Call, error: HistoryChanged | None) -> None:
        """Begin or fail a call that has waited for the check of its store's history."""

        def begin() -> None:
            self._check_wanted(call.n)
            if error is not None:
                raise error
            self._dispatch(call)

        self._safely(begin, call.n)

    def _dispatch(self, call: m.Call) -> None:
        match call.kind:
            case "command":
                self._command(call)
            case "watch":
                self._watching(call)
            case "query":
                if not self._query_at_once(call):
                    self._in_pool(call, self._query)
            case "find":
                self._in_pool(call, self._find)
            case "request" if len(call.body) > LARGE_BYTES:
                self._in_pool(call, self._request)
            case "request":
                self._request(call)
            case "job":
                self._job(call)

    def _store(self, call: m.Call) -> EmbeddedStore:
        """The store of a call. It is found without blocking if any client has used it."""
        copying = self._waits_for_copies(call)
        return self._service.store(call.store, call.incarnation, copying=copying)

    def _waits_for_copies(self, call: m.Call) -> bool:
        """Whether a call waits while its store is copied to this node: only if no other has it."""
        return not self._may_forward(call.n) and not self.identity.is_forwarded

    def _command(self, call: m.Call) -> None:
        if len(call.body) > LARGE_BYTES:
            self._in_pool(call, self._large_command)
        else:
            self._post(call, self._decoded(call))

    def _decoded(self, call: m.Call) -> Command:
        """The command of a call, which the client may give, and which the machine can believe."""
        command = codec.decode_command(call.body)
        self._guard(command, call.store)
        admit(command)
        return command

    def _large_command(self, call: m.Call) -> None:
        """On a thread: decode a command that would delay other clients."""
        post = partial(self._safely, partial(self._post, call, self._decoded(call)), call.n)
        self._loop.call_soon_threadsafe(post)

    def _post(self, call: m.Call, command: Command) -> None:
        """Let a command be stored, after those that this client has sent before."""
        self._check_wanted(call.n)
        if isinstance(command, AppendEvents):
            begun = self._begun[call.n]
            self._begun[call.n] = begun[0], "append", *begun[2:]
        found = self._service.known(call.store, call.incarnation)
        if found is None or self._service.is_special(command):
            self._in_pool(call, self._slow_command)
        elif found in self._opening:
            self._opening[found].append((call, command))
        elif found.runtime.applier.open:
            self._queue(call, command, found)
        else:
            self._opening[found] = [(call, command)]
            self._share.waiting.put(partial(self._make_room, found))

    def _make_room(self, store: EmbeddedStore) -> None:
        """On a thread: prepare the opening of a store, and then queue its commands."""
        try:
            store.runtime.make_room()
        finally:  # after an error, the leader tries again, and answers them with it
            self._loop.call_soon_threadsafe(self._queue_all, store)

    def _queue_all(self, store: EmbeddedStore) -> None:
        for call, command in self._opening.pop(store):
            self._safely(partial(self._queue, call, command, store), call.n)

    def _queue(self, call: m.Call, command: Command, found: EmbeddedStore) -> None:
        """Put a command into the write queue of its store, whose leader answers it."""
        self._check_wanted(call.n)

        posted = _Queued(call.n, found, command, self._settled)
        self._calls[call.n] = posted
        left = min(call.left_ms / 1000, 120.0)
        self._deadlines.add(call.n, self._loop.time() + left)
        found.node.writable()
        found.runtime.used = time.monotonic()
        queue = found.runtime.queue  # there is room, so the loop closes no other store
        if isinstance(queue, WriteQueue):
            queue.pace = self._share.pace
            queue.post(posted)
        else:
            queue.post_on(self._loop, posted)

    def _slow_command(self, call: m.Call) -> None:
        """On a thread: a command whose store must be found first, or that may need room on disk."""
        store = self._store(call)
        command = codec.decode_command(call.body)
        try:
            outcome = store.submit(command, call.left_ms / 1000)
        except PyesdbError as error:
            self._failed(call.n, error)
        else:
            self._answer(lambda: self._stored(call.n, store, outcome))

    def _cancel(self, n: int) -> None:
        """Nobody waits any more: a command that is still queued is not stored."""
        call = self._calls.get(n)
        if isinstance(call, Forwarded):
            call.cancel()
        elif isinstance(call, threading.Event):
            call.set()
        elif call is not None:
            queue = call.store.runtime.queue
            if queue.withdraw(call):
                self._failed(n, queue.deadline_exceeded())
        elif n in self._begun:
            self._left.add(n)

    def _check_wanted(self, n: int) -> None:
        """Raise an error if a call was cancelled before it was begun."""
        if n in self._left:
            raise _too_late()

    def _in_pool(self, call: m.Call, function: Callable[[m.Call], None]) -> None:
        """Do this on a thread, when it is the client's turn and it has read its answers."""
        computes = call.kind == "query" or len(call.body) > LARGE_BYTES
        put = self._share.queries.put if computes else self._share.waiting.put

        def begin() -> None:
            self._check_wanted(call.n)
            function(call)

        def work() -> None:
            with self._mutex:
                if self._is_slow:
                    self._held.append((put, work))
                    return
            if computes:
                self._share.step(partial(self._safely, begin, call.n))
            else:
                self._safely(begin, call.n)

        put(work)

    def _safely(self, work: Callable[[], None], n: int) -> None:
        """Do something for a call, which is answered whatever happens."""
        if self.closed:
            return
        try:
            work()
        except BaseException as error:  # noqa: BLE001  (every call is answered)
            self._failed(n, error)

    def _find(self, call: m.Call) -> None:
        right: Right = "write" if self.identity.may("write", call.store) else "read"
        self._service.guard(self.identity, [(right, call.store)], self._loop)
        copying = self._waits_for_copies(call)
        self._service.reach(call.applied, call.left_ms / 1000)
        store = self._service.find_newest(call.store, call.left_ms / 1000, copying=copying)
        found = m.Found(store.incarnation, store.timeout_s, self._home(call, store))
        self._done(call.n, msgspec.msgpack.encode(found), store.runtime)

    def _home(self, call: m.Call, store: EmbeddedStore) -> int | None:
        """Which of the client's hosts is to get the calls of a store, if the client asks for it."""
        if not call.body:
            return None
        try:
            hosts = _to_find.decode(call.body).hosts
        except (msgspec.MsgspecError, ValueError) as error:
            raise RequestError(f"these are no hosts: {error}") from None
        places = self._service.places(store.incarnation)
        return next((hosts.index(place) for place in places if place in hosts), None)

    def _query_at_once(self, call: m.Call) -> bool:
        """Answer a quick query without a thread; returns whether it did.

        Not on the event loop of another application, and not for a client that delays others.
        """
        if self._direct is None or len(self._begun) > QUICK_CALLS or len(call.body) > LARGE_BYTES:
            return False
        store = self._service.known(call.store, call.incarnation)
        if store is None or call.applied > store.runtime.applier.newest:
            return False
        if self._owed or self._share.gives_way():
            return False
        query = codec.decode_query(call.body)
        self._guard(query, call.store)
        value = self._service.quick_queries.answer(store.runtime, query)
        if value is not None:
            self._done(call.n, value, store.runtime)
        return value is not None

    def _query(self, call: m.Call) -> None:
        query = codec.decode_query(call.body)
        self._guard(query, call.store)
        store = self._store(call)

        def ask(_: m.Call) -> None:
            self._done(call.n, codec.encode_answer(bounded(store.ask(query))), store.runtime)

        if call.applied > store.runtime.applier.newest:  # the client has seen more on another node
            self._loop.call_soon_threadsafe(self._after_catching_up, call, store, ask)
        else:
            ask(call)

    def _after_catching_up(
        self, call: m.Call, store: EmbeddedStore, ask: Callable[[m.Call], None]
    ) -> None:
        """Let a query wait for the log without a thread, so that it delays no other query."""

        async def wait() -> None:
            try:
                await store.runtime.catch_up_async(min(call.left_ms / 1000, 120.0), self._loop)
                self._in_pool(call, ask)
            except Exception as error:  # noqa: BLE001  (every call is answered)
                self._failed(call.n, error)

        if not self.closed:
            task = self._loop.create_task(wait())
            self._catching_up.add(task)
            task.add_done_callback(self._catching_up.discard)

    def _request(self, call: m.Call) -> None:
        request = codec.decode_request(call.body)
        self._guard(request, call.store)
        if self._is_for_others(call.n, request):
            self._answer(partial(self._forward, call.n))
            return
        if not call.id or not request.CHANGES:
            running, new = Request(), True
        else:
            running, new = self._service.requests.get(self.identity.name, call.id)
        self._calls[call.n] = running.cancelled
        running.wait(partial(self._answered, call.n), partial(self._told, call.n))
        if not new:
            return

        def told(done: int, total: int) -> None:
            self._check_going(running.cancelled)
            running.told(done, total)

        def work() -> None:
            """Others may wait for the answer, so it is given even if this client is gone."""
            try:
                self._check_going(running.cancelled)  # it may have waited
                self._service.reach(call.applied, call.left_ms / 1000)
                if not self.identity.speaks_for_others:
                    self._service.catch_up_for(request, is_last=self._waits_for_copies(call))
                carry_out = partial(self._administer, request, told, call.id)
                if call.id:
                    once = self._service.recorded.answer_once
                    answer = once(request, call.id, carry_out, again=call.again)
                else:
                    answer = carry_out()
                value = codec.encode_answer(self._service.paths.answer(answer, self.identity))
            except BaseException as error:  # noqa: BLE001  (every call is answered)
                running.answer(b"", error)
            else:
                running.answer(value)

        if request.LONG:
            self._share.long.put(work)
        elif request.CHANGES:
            self._share.waiting.put(work)
        else:
            self._in_pool(call, lambda _: work())

    def _is_for_others(self, n: int, request: a.Request[Any]) -> bool:
        """Whether another node has the file, or the last events, that a request needs."""
        late = self._service.needs_newer_copy(request)
        if late and self.identity.is_forwarded:
            raise StoreStarting("this node does not have the last events: ask another one")
        if self._forwarder is None or n not in self._forwarder.calls:
            return False
        if self._forwarder.has_file_of(request):
            return True
        if not may_be_forwarded(request):
            del self._forwarder.calls[n]
            return False
        return late

    def _administer(
        self, request: a.Request[Any], told: Callable[[int, int], None], id_: bytes
    ) -> Any:
        program = f"pyesdb {self._version}"
        with on_behalf_of(self.identity.name, self.identity.host, program, id_.hex()):
            if isinstance(request, files.TransferRequest):
                guard = partial(self._service.guard, self.identity, loop=self._loop)
                client = Client(self.identity, self, guard)
                return self._service.transfers.answer(client, request, told)
            return visible.administer(self._service, self.identity, request, told)

    def _answered(self, n: int, value: bytes, error: BaseException | None) -> None:
        if error is None:
            self._done(n, value, self._service.database.node.system)
        else:
            self._failed(n, error)

    def _job(self, call: m.Call) -> None:
        job = codec.decode_job(call.body)
        self._guard(job, call.store)
        ending = self._calls[call.n] = Job()

        def told(done: int, total: int) -> None:
            self._check_going(ending)
            self._told(call.n, done, total)

        def work() -> None:
            self._check_going(ending)
            found = self._service.paths.answer(self._store(call).run(job, told), self.identity)
            self._done(call.n, codec.encode_answer(found))

        self._share.long.put(lambda: self._safely(work, call.n))

    def _check_going(self, cancelled: threading.Event) -> None:
        """End long work that nobody waits for, or for which a server that stops would wait."""
        if cancelled.is_set():
            raise Unavailable("the call was cancelled: call it again")
        if self._service.closed:
            raise Unavailable("the server has stopped: call again")

    def _told(self, n: int, done: int, total: int) -> None:
        """Report progress, unless the client is slow. Any thread may call this."""
        progress = m.Progress(n, done, total)
        self._answer(lambda: [] if self._is_slow else [m.encode(progress)])

    # -- calls that another node answers

    def _may_forward(self, n: int) -> bool:
        """Whether another node may answer a call if this one cannot."""
        return self._forwarder is not None and n in self._forwarder.calls

    def _is_halted(self, call: m.Call) -> bool:
        """Whether others have more of the store of a call than this node."""
        found = self._service.known(call.store, call.incarnation)
        return found is not None and found.runtime.halted

    def _forward(self, n: int, error: BaseException | None = None) -> list[bytes]:
        """Let another node answer a call; if none can, this one does, or the call fails.

        `error`: why this node could not answer it.
        """
        forwarder = self._forwarder
        call = None if forwarder is None else forwarder.calls.pop(n, None)
        if forwarder is None or call is None or self.closed:
            return []
        elsewhere = error if isinstance(error, StoreElsewhere) else None
        if elsewhere is not None:
            forwarder.all.is_elsewhere(elsewhere)
            error = None  # nothing was done here
        left = self._left_s(call)
        if left <= 0:
            self._refused(n, error or _too_late())
            return []
        if self._service.stopping and error is None:  # its client sends it to the next node
            self._refused(n, _stopping())
            return []
        is_begun = error is not None and getattr(error, "begun", True)
        asked = replace(call, again=call.again or is_begun)
        if call.kind == "watch":
            asked = replace(call, kind="find", body=b"")
        tried = bool(elsewhere or (error and not isinstance(error, StoreStarting)))
        incarnation = elsewhere.incarnation if elsewhere else call.incarnation
        found = forwarder.call(
            asked,
            left,
            partial(self._forwarded, call, tried=tried),
            partial(self._told, n),
            patient=elsewhere is not None,
            incarnation=incarnation,
        )
        self._deadlines.discard(n)
        self._calls[n] = found
        found.start(error if isinstance(error, PyesdbError) else None)
        return []

    def _left_s(self, call: m.Call) -> float:
        """How long the client still waits for a call."""
        return call.left_ms / 1000 - (time.perf_counter() - self._begun[call.n][0])

    def _forwarded(
        self, call: m.Call, value: bytes, applied: int, error: PyesdbError | None, *, tried: bool
    ) -> None:
        """Take the answer of another node. `tried`: whether this one cannot answer the call."""
        found = self._calls.pop(call.n, None)
        if self.closed or not isinstance(found, Forwarded):
            return
        left = self._left_s(call)
        is_open = concerns_one_node(error) and not isinstance(error, OutcomeUnknown)
        if is_open and not tried and left > 0:
            here = replace(call, left_ms=max(1, int(left * 1000)), again=True)
            self._safely(partial(self._begin_here, here), call.n)
        elif error is not None:
            self._refused(call.n, error)
        elif call.kind == "watch" and found.connection is not None:
            known = found.connection.known(call.store, _found.decode(value))
            store = RemoteStore(found.connection, known, None)
            self._safely(partial(self._watching, call, store), call.n)
        else:
            self._answer(lambda: self._given(call.n, value, applied))

    # -- changes

    def _watches_again(self, watcher: Watcher) -> bool:
        """Watch another copy if the one that was watched cannot be used any more."""
        call, store = watcher.call, watcher.store
        halted = isinstance(store, EmbeddedStore) and store.runtime.halted
        if call is None or self._forwarder is None:
            return False
        if not halted and not concerns_one_node(store.ended):
            return False
        if self._watchers.get(watcher.key) is watcher:
            del self._watchers[watcher.key]
            self._watched -= watcher.count
            watcher.stop()
            pause = 0.0 if call.n > 0 else WATCH_AGAIN_S  # others may have nothing better
            self._loop.call_later(pause, self._watch_again, call)
        return True

    def _watch_again(self, call: m.Call) -> None:
        """Carry out a call to watch that the client has made earlier, unless it made another."""
        if self._forwarder is None or (call.store, call.incarnation) in self._watchers:
            return
        if not self.closed:
            self._call(self._forwarder.own_call(call))

    def _own_call(self, n: int) -> m.Call | None:
        """A call that has ended, if the session has made it itself. Its answer is not sent."""
        return None if self._forwarder is None else self._forwarder.own.pop(n, None)

    def _not_watched(self, call: m.Call, error: BaseException, failed: m.Failed) -> list[bytes]:
        """No copy can be watched now: try again, or tell the client that the store has ended."""
        if isinstance(error, Ended):
            store = call.store, call.incarnation or 0
            return [m.encode(m.Changed(*store, position=0, ended=failed))]
        self._loop.call_later(WATCH_AGAIN_S, self._watch_again, call)
        return []

    def _watching(self, call: m.Call, store: EmbeddedStore | RemoteStore | None = None) -> None:
        self._service.guard(self.identity, [("read", call.store)], self._loop)
        try:
            wanted = _watch.decode(call.body)
        except msgspec.MsgspecError as error:
            raise RequestError(f"this is no watch: {error}") from None
        store = store or self._service.known(call.store, call.incarnation)
        if store is None:
            self._in_pool(call, self._find_to_watch)
            return
        key = store.store_id, store.incarnation
        if call.incarnation not in (None, store.incarnation):
            raise StoreRemoved(f"store {call.store!r} was removed; another one with this id exists")
        former = self._watchers.get(key)
        late = former is not None and former.call is not None and former.call.n > call.n
        if not late:  # else a later call has found the store first
            self._watched += len(wanted.subscriptions) - (former.count if former else 0)
            if former is not None:
                self._watchers.pop(key).stop()
            if self._watched > WATCHED_MAX:
                self._watched -= len(wanted.subscriptions)
                raise RequestError(f"a client may watch {WATCHED_MAX:,} subscriptions")
            if wanted.on:
                found = Watcher(store, wanted.subscriptions, self._notice, call)
                self._watchers[key] = found
                found.start()
        self._done(call.n, b"", store.runtime if isinstance(store, EmbeddedStore) else None)

    def _find_to_watch(self, call: m.Call) -> None:
        watch = partial(self._safely, partial(self._watching, call, self._store(call)), call.n)
        self._loop.call_soon_threadsafe(watch)


def _decoded(data: bytes) -> list[m.ToServer]:
    try:
        return m.from_client(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise RequestError(f"this message means nothing to the server: {error}") from None


def _too_late() -> DeadlineExceeded:
    return DeadlineExceeded(
        "the deadline passed while the call waited for its turn; nothing was stored: try again, "
        "or use a longer timeout="
    )


def _stopping() -> Unavailable:
    return Unavailable("the server stops: connect again", retry_after=AGAIN_S)


def failure(n: int, error: BaseException) -> m.Failed:
    """An error as a message; what is none of ours is logged and hidden."""
    if not isinstance(error, PyesdbError):
        logger.error("a call of a client failed", exc_info=error)
        error = Internal("the server failed to answer; its log says why")
    return m.Failed(n, error.code, str(error), codec.encode_fields(error))

"""Starts and stops the processes of `pyesdb serve --processes N`, and passes sockets among them.

Process 0 accepts all connections, and hands a marked one (`wire.processes`) to its child. To call
another process, a process sends it one end of a socket pair.

Invariant: the processes end together. The kernel kills the children when process 0 ends, and
process 0 stops when a child ends. Process 0 kills a child whose event loop hangs.
"""

import asyncio
import json
import os
import signal
import socket
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from typing import Any

from pyesdb.client.address import Address
from pyesdb.engine.node.node import Node
from pyesdb.model.access import Secret, new_secret
from pyesdb.model.errors import Internal
from pyesdb.platform.processes import fork_dependent, wait_for_child
from pyesdb.platform.signals import TERMINATE, kill, request_reload
from pyesdb.platform.sockets import (
    defer_accept,
    peek,
    receive_descriptor,
    send_descriptor,
    send_if_possible,
)
from pyesdb.runtime.concurrency.threads import spawn_thread
from pyesdb.runtime.telemetry.log import server_logger as logger
from pyesdb.server.access.tokens import Access
from pyesdb.server.calls.siblings import ProcessTable
from pyesdb.server.listening import Listener
from pyesdb.wire.processes import FIRST_BYTES, parse_mark

_READY, _ALIVE, _PLEASE_STOP, _CLOSING = b"r", b"a", b"s", b"c"
"""What a child sends on its control channel. Process 0 stops a child by closing that channel."""
BEAT_S = 1.0
HUNG_BEATS, HUNG_BEATS_AT_STOP = 60, 15
"""A child that misses this many beats hangs. They are counted, as all processes may be paused."""


class _Inbox(Listener):
    """A listener whose connections come from other processes. `sender` is its other end."""

    def __init__(self, *, is_internal: bool) -> None:
        self.sender, receiver = socket.socketpair()
        super().__init__(receiver.family, receiver.detach())
        self.sender.setblocking(False)  # noqa: FBT003
        self.is_internal = is_internal

    def listen(self, _backlog: int = 0, /) -> None:
        """Do nothing, because this socket is already connected."""

    def next_connection(self) -> tuple[socket.socket, Any]:
        """See `Listener`."""
        if (descriptor := receive_descriptor(self)) is None:
            raise BlockingIOError
        connection = socket.socket(fileno=descriptor)
        try:
            return connection, connection.getpeername()
        except OSError:  # the client has left
            connection.close()
            raise BlockingIOError from None

    def open_socket(self) -> socket.socket:
        """In any process: return a new connection to this inbox. Raises OSError."""
        ours, theirs = socket.socketpair()
        with theirs:
            try:
                send_descriptor(self.sender, theirs.fileno())
            except OSError:
                ours.close()
                raise
        return ours


class ProcessGroup:
    """The processes of one server. Creating it forks them, so nothing may be open or running."""

    def __init__(self, count: int) -> None:
        self.own = 0
        self.failure: Internal | None = None
        """In process 0, after the end of `running`: set if a child has failed."""
        self.secret, epoch, self._pids = new_secret(), os.urandom(8), [os.getpid()]
        self._is_stopping = False
        self._missed_beats: dict[int, int] = {}
        self._hung: dict[int, float] = {}
        """For how many seconds each child that was killed had been silent."""
        self._lock_descriptor: int | None = None
        self._controls: list[socket.socket] = []
        self._for_clients = [_Inbox(is_internal=False) for _ in range(count)]
        self._for_siblings = [_Inbox(is_internal=True) for _ in range(count)]
        while not self.own and len(self._pids) < count:
            self._fork()
        self.client_listener: Listener = self._for_clients[self.own]
        """In a child: has the connections that process 0 hands over."""
        self.sibling_listener: Listener = self._for_siblings[self.own]
        for inbox in *self._for_clients, *self._for_siblings:
            if inbox not in (self.client_listener, self.sibling_listener):
                inbox.close()  # so that sending to an ended process fails
        host, token = (("127.0.0.1", 0),), Secret(self.secret)
        address = Address(host, token, None, False, None, spread=False, between_nodes=True)  # noqa: FBT003
        addresses = [address._replace(open_socket=to.open_socket) for to in self._for_siblings]
        self.table = ProcessTable(self.own, addresses, self._pids, epoch, self._missed_beats)

    def _fork(self) -> None:
        parents_end, childs_end = socket.socketpair()
        if pid := fork_dependent():
            childs_end.close()
            self._controls.append(parents_end)
            self._pids.append(pid)
            return
        for control in (parents_end, *self._controls):
            control.close()
        self.own, self._controls = len(self._pids), [childs_end]
        # Process 0 must stop first, because it forwards calls. Ctrl-C reaches it directly.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(TERMINATE, lambda _number, _frame: self._tell_parent(_PLEASE_STOP))

    def watch(self, stop: Callable[[bool], None]) -> None:
        """Call `stop(is_forced)` on a thread when this process must stop."""
        for number, control in enumerate(self._controls, 1):
            spawn_thread("pyesdb-processes", self._watch, number, control, stop)

    def _watch(self, number: int, control: socket.socket, stop: Callable[[bool], None]) -> None:
        with suppress(OSError):
            control.settimeout(None if self.own else BEAT_S)
            while message := control.recv(1) if self.own else self._receive(number, control):
                if message == _PLEASE_STOP:
                    stop(False)  # noqa: FBT003
        has_child_ended = not (self.own or self._is_stopping)
        if has_child_ended:
            logger.error("Process %d has ended, so the server stops.", number)
        stop(has_child_ended)

    def share_lock(self, node: Node) -> int:
        """Hold the database's lock together with the other processes. Returns its descriptor."""
        assert node.database_lock is not None
        return node.database_lock.share_with_siblings(self._lock_descriptor)

    # -- in process 0

    def _receive(self, number: int, control: socket.socket) -> bytes:
        """Return a child's next message, or b"" if it has ended. Kill a child that hangs."""
        self._missed_beats[number] = missed = 0
        while missed < (HUNG_BEATS_AT_STOP if self._is_stopping else HUNG_BEATS):
            try:
                if (message := control.recv(1)) != _CLOSING:
                    return message
                control.settimeout(None)  # closing thousands of stores may take long
            except TimeoutError:
                missed += 1
                self._missed_beats[number] = missed
        self._hung[number] = missed * BEAT_S
        kill(self._pids[number])
        return b""

    @contextmanager
    def running(self, listener: Listener, access: Access, node: Node) -> Generator[None]:
        """Let the children serve until the end of the block. Raises Internal if one fails first."""
        try:
            lock = self.share_lock(node)
            with suppress(OSError):  # `_wait_until_ready` reports an ended child
                for control in self._controls:
                    send_descriptor(control, lock)
                    control.sendall(json.dumps(access, default=list).encode() + b"\n")
            if is_ready := all(map(_wait_until_ready, self._controls)):
                defer_accept(listener)
                listener.hand_over = self._hand_over
                yield
        finally:
            self.close()
        if not is_ready:
            raise self.failure or Internal("The server was stopped while it started.")

    def _hand_over(self, connection: socket.socket) -> bool:
        """Return False to keep a connection. Process 0 then forwards its calls."""
        if 0 < (number := parse_mark(peek(connection, FIRST_BYTES))) < len(self._for_clients):
            with suppress(OSError):
                send_descriptor(self._for_clients[number].sender, connection.fileno())
                connection.close()
                return True
        return False

    def reload(self) -> None:
        """Pass SIGHUP on to the children."""
        for pid in () if self.own or self._is_stopping else self._pids[1:]:
            request_reload(pid)

    def close(self) -> None:
        """Stop the children, and wait until they have closed their stores. Idempotent."""
        if self._is_stopping:
            return
        self._is_stopping = True
        for control in self._controls:
            with suppress(OSError):
                control.shutdown(socket.SHUT_WR)
        for number, pid in enumerate(self._pids[1:], 1):
            if code := wait_for_child(pid):
                self.failure = self.failure or _ended_error(
                    number, pid, code, self._hung.get(number)
                )
        senders = [inbox.sender for inbox in (*self._for_clients, *self._for_siblings)]
        for channel in *senders, *self._controls, self.client_listener:
            channel.close()

    # -- in a child

    def receive_access(self) -> Access | None:
        """Wait until process 0 has opened the database. Returns None if it has failed to start."""
        with suppress(OSError), self._controls[0].makefile("rb") as control:
            self._lock_descriptor = receive_descriptor(self._controls[0])
            if self._lock_descriptor is not None and (line := control.readline()):
                return json.loads(line)
        return None

    def report_ready(self) -> None:
        """Tell process 0 that this process accepts connections."""
        self._tell_parent(_READY)

    def keep_reporting_alive(self) -> None:
        """On the event loop: send a beat now, and for as long as the loop runs."""
        self._tell_parent(_ALIVE)
        asyncio.get_running_loop().call_later(BEAT_S, self.keep_reporting_alive)

    def report_closing(self) -> None:
        """Tell process 0 that the event loop has ended, so no beats follow."""
        self._tell_parent(_CLOSING)

    def _tell_parent(self, message: bytes) -> None:
        send_if_possible(self._controls[0], message)


def _wait_until_ready(control: socket.socket) -> bool:
    with suppress(OSError):
        while (message := control.recv(1)) == _ALIVE:
            pass
        return message == _READY
    return False


def _ended_error(number: int, pid: int, code: int, hung_s: float | None) -> Internal:
    how = f"was ended by signal {-code}" if code < 0 else f"has failed with exit code {code}"
    if hung_s is not None:
        how = f"was killed after it had hung for {hung_s:g} s"
    return Internal(
        f"Process {number} of the server (pid {pid}) {how}, so the server has stopped. No "
        "acknowledged write is lost. Check the log and the machine's memory, and start the server "
        "again."
    )

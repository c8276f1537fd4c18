"""The server's listening socket, which limits the number of unauthenticated connections.

A connection is unauthenticated until its token is accepted. If too many connections are
unauthenticated, the oldest is closed. A client with a token authenticates within milliseconds, so a
connection flood displaces only its own connections. No connection needs a timer.
"""

from __future__ import annotations

import contextlib
import socket
import time
from asyncio import BaseTransport
from collections.abc import Callable
from typing import Any, NamedTuple

from pyesdb.model.errors import RequestError
from pyesdb.model.limits import CONNECTIONS_MAX
from pyesdb.platform.resources import raise_descriptor_limit
from pyesdb.platform.sockets import (
    SELECTABLE_MAX,
    count_unaccepted,
    prepare_to_listen,
    seconds_since_data,
)
from pyesdb.server.backlog import Backlog
from pyesdb.server.monitoring.rejections import RejectionCounter

UNAUTHENTICATED_MAX = 1000
ACCEPTS_PER_TURN = 4
"""At most this many connections are accepted in one turn of the event loop."""
TURNS_PER_HANDSHAKE = 8
"""In an overload, a TLS connection is accepted only once in this many turns. A turn starts only one
request of a token, and a handshake costs as much as two small requests."""
SKIPS_PER_TURN = 64
"""After it has skipped this many connections in a row, the event loop first serves its clients."""
UNAUTHENTICATED_S = 30.0
"""A new connection displaces any connection that has been unauthenticated for this long."""


class _Arrival(NamedTuple):
    connection: socket.socket
    accepted_at: float
    handshake_wait_s: float


class Listener(socket.socket):
    """A listening socket that limits the number of unauthenticated connections."""

    def __init__(self, family: int, descriptor: int | None = None) -> None:
        # Without IPPROTO_TCP, asyncio omits TCP_NODELAY, and answers may be delayed by 40 ms.
        super().__init__(family, socket.SOCK_STREAM, socket.IPPROTO_TCP, descriptor)
        self.hand_over: Callable[[socket.socket], bool] = lambda _: False
        """Returns True if another process of this server has taken a new connection."""
        self.backlog = Backlog(RejectionCounter())
        self.is_internal = False
        """True if only this server's processes can connect. They need neither TLS nor a limit."""
        self._unauthenticated: dict[int, _Arrival] = {}
        """The unauthenticated connections by descriptor, the oldest first."""
        self.unauthenticated_max = UNAUTHENTICATED_MAX
        self._attempts = 0
        self._connections: list[socket.socket] = []
        """All open connections. Tracked only if the system limits the sockets of an event loop."""

    def accept(self) -> tuple[socket.socket, Any]:
        """Accept a connection. If too many are unauthenticated, close the oldest of them."""
        self._attempts += 1
        if self.backlog.limits_handshakes:
            must_yield = self._attempts % TURNS_PER_HANDSHAKE != 0
        else:
            must_yield = self._attempts % (ACCEPTS_PER_TURN + 1) == 0
        if must_yield:
            raise BlockingIOError  # the event loop serves the clients, then calls again
        connection, address = self._skip_late_connections()
        if self.is_internal:
            return connection, address
        if SELECTABLE_MAX is not None:
            self._connections = [other for other in self._connections if other.fileno() >= 0]
            if len(self._connections) >= SELECTABLE_MAX:  # one more would crash the event loop
                connection.close()
                self.backlog.overload.count("connections")
                raise BlockingIOError
            self._connections.append(connection)
        now = time.monotonic()
        wait_s = seconds_since_data(connection) if self.backlog.uses_tls else 0
        self._unauthenticated.pop(connection.fileno(), None)  # the descriptor may be reused
        self._unauthenticated[connection.fileno()] = _Arrival(connection, now, wait_s)
        while self._unauthenticated:
            descriptor, (oldest, since, _) = next(iter(self._unauthenticated.items()))
            if oldest.fileno() == descriptor:
                has_room = len(self._unauthenticated) <= self.unauthenticated_max
                if has_room and now < since + UNAUTHENTICATED_S:
                    break
                if not has_room:
                    self.backlog.overload.count("connections")
                with contextlib.suppress(OSError):  # the connection has just closed
                    oldest.shutdown(socket.SHUT_RDWR)
            del self._unauthenticated[descriptor]
        return connection, address

    def _skip_late_connections(self) -> tuple[socket.socket, Any]:
        for _ in range(SKIPS_PER_TURN):
            connection, address = self.next_connection()
            host = address[0] if address else ""  # a socket pair has no address
            if not self.backlog.decide_to_skip(connection, host, count_unaccepted(self)):
                return connection, address
            connection.close()
        raise BlockingIOError

    def next_connection(self) -> tuple[socket.socket, Any]:
        """Return a new connection for this process. Raises BlockingIOError if there is none."""
        connection, address = super().accept()
        if self.hand_over(connection):
            raise BlockingIOError
        return connection, address

    def get_handshake_wait(self, transport: BaseTransport) -> float:
        """Return how long an unauthenticated connection's TLS handshake waited in the backlog."""
        connection = transport.get_extra_info("socket")
        arrival = connection and self._unauthenticated.get(connection.fileno())
        return arrival.handshake_wait_s if arrival else 0

    def admit(self, transport: BaseTransport) -> None:
        """Mark a connection as authenticated, so that new connections cannot displace it."""
        connection = transport.get_extra_info("socket")
        if connection is not None:
            self._unauthenticated.pop(connection.fileno(), None)


def listen(host: str, port: int) -> Listener:
    """Open a listening socket. Port 0 selects a free port. Raises RequestError."""
    listener = Listener(socket.AF_INET6 if ":" in host else socket.AF_INET)
    try:
        prepare_to_listen(listener)
        listener.bind((host, port))
        listener.listen(1024)
    except (OSError, OverflowError) as error:
        listener.close()
        raise RequestError(
            f"The server cannot listen on {host}, port {port}: "
            f"{getattr(error, 'strerror', None) or error}. Specify another --host or --port, or "
            "stop the process that uses this port."
        ) from None
    return listener


def raise_file_limit() -> int:
    """Raise the limit on open files. Returns the number of clients that the limit allows."""
    clients_max = min(CONNECTIONS_MAX, raise_descriptor_limit() // 4)  # stores use up to two thirds
    if SELECTABLE_MAX is None:
        return clients_max
    return min(clients_max, SELECTABLE_MAX * 3 // 4)  # a quarter as many may be unauthenticated

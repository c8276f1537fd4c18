"""The server's listening socket, which limits the number of unauthenticated connections.

A connection is unauthenticated until its token is accepted. If too many connections are
unauthenticated, the oldest is closed. A client with a token authenticates within milliseconds, so a
connection flood displaces only its own connections. No connection needs a timer.
"""

import contextlib
import socket
import time
from asyncio import BaseTransport
from collections.abc import Callable
from typing import Any, NamedTuple

from pyesdb.config.settings import HTTP_KEEP_ALIVE_S
from pyesdb.model.errors import RequestError
from pyesdb.model.limits import CONNECTIONS_MAX
from pyesdb.platform.resources import raise_descriptor_limit
from pyesdb.platform.sockets import SELECTABLE_MAX, prepare_to_listen
from pyesdb.server.backlog import Backlog

UNAUTHENTICATED_MAX = 1000
ACCEPTS_PER_TURN = 4
"""At most this many connections are accepted in one turn of the event loop."""
ACCEPTS_IN_OVERLOAD = 32
"""The limit while clients give up in the backlog. It must drain, even if the turns are long."""
TURNS_PER_HANDSHAKE = 7
"""In an overload, a TLS connection is accepted only once in this many turns. A handshake costs as
much as two small requests, so more handshakes would leave little time for the requests."""
HANDSHAKE_S = 1.0
"""A request that arrives this soon after its connection was accepted has waited for it."""
UNAUTHENTICATED_S = 30.0
"""A new connection displaces any connection that has been unauthenticated for this long."""


class _Accepted(NamedTuple):
    connection: socket.socket
    accepted_at: float
    arrived_at: float


class Listener(socket.socket):
    """A listening socket that limits the number of unauthenticated connections."""

    def __init__(self, family: int, descriptor: int | None = None) -> None:
        # Without IPPROTO_TCP, asyncio omits TCP_NODELAY, and answers may be delayed by 40 ms.
        super().__init__(family, socket.SOCK_STREAM, socket.IPPROTO_TCP, descriptor)
        self.hand_over: Callable[[socket.socket], bool] = lambda _: False
        """Returns True if another process of this server has taken a new connection."""
        self.backlog = Backlog(self, self.next_connection)
        self.is_internal = False
        """True if only this server's processes can connect. They need neither TLS nor a limit."""
        self._unauthenticated: dict[int, _Accepted] = {}
        """The unauthenticated connections by descriptor, the oldest first."""
        self.unauthenticated_max = UNAUTHENTICATED_MAX
        self.keep_alive_s = HTTP_KEEP_ALIVE_S
        """How long a connection may take to send the head of its next request."""
        self._attempts = 0
        self._connections: list[socket.socket] = []
        """All open connections. Tracked only if the system limits the sockets of an event loop."""

    def accept(self) -> tuple[socket.socket, Any]:
        """Accept a connection. If too many are unauthenticated, close the oldest of them."""
        if self._must_yield():
            raise BlockingIOError  # the event loop serves the clients, then calls again
        room = self.unauthenticated_max - len(self._unauthenticated)
        connection, address, arrived_at = self.backlog.take(postponed_max=room)
        if self.hand_over(connection):
            raise BlockingIOError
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
        self._unauthenticated.pop(connection.fileno(), None)  # the descriptor may be reused
        self._unauthenticated[connection.fileno()] = _Accepted(connection, now, arrived_at)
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

    def _must_yield(self) -> bool:
        """Count a call of `accept`. The event loop calls it until it fails, once in each turn."""
        self._attempts += 1
        if self.backlog.limits_handshakes:
            return self._attempts % (TURNS_PER_HANDSHAKE + 1) != 0
        limit = ACCEPTS_PER_TURN
        if self.backlog.overload.is_active:
            # A connection needs several turns to authenticate, and must not be displaced meanwhile.
            limit = max(limit, min(ACCEPTS_IN_OVERLOAD, self.unauthenticated_max // 8))
        return self._attempts % (limit + 1) == 0

    def next_connection(self) -> tuple[socket.socket, Any]:
        """Return the system's next connection. Raises BlockingIOError if there is none."""
        return super().accept()

    def get_handshake_wait(self, transport: BaseTransport) -> float:
        """Return how long a request on a new TLS connection has waited for the connection.

        Many clients begin a request's timeout only after the handshake. So this wait counts only
        while clients give up in the backlog.
        """
        connection = transport.get_extra_info("socket")
        accepted = connection and self._unauthenticated.get(connection.fileno())
        if self.backlog.limits_handshakes and accepted:
            is_recent = time.monotonic() < accepted.accepted_at + HANDSHAKE_S
            return accepted.accepted_at - accepted.arrived_at if is_recent else 0
        return 0

    def admit(self, transport: BaseTransport) -> None:
        """Mark a connection as authenticated, so that new connections cannot displace it."""
        connection = transport.get_extra_info("socket")
        if connection is not None:
            self._unauthenticated.pop(connection.fileno(), None)

    def close(self) -> None:
        """Stop listening, and close the connections that have not been accepted."""
        self.backlog.close()
        super().close()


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

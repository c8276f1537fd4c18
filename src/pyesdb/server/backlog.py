"""Chooses the next connection from a listener's backlog, so that an overload cannot block it.

A client that times out connects again. If the server spent time on each of these connections, the
backlog would stay full, and every new connection would time out in it.

Invariants:
- A connection is closed only after its client has given up. It has not been read, so its request
  has stored nothing.
- Connections are postponed only while the system's backlog is long. The listener therefore stays
  readable, and the event loop asks for connections until none is postponed.
"""

import socket
from collections import deque
from collections.abc import Callable
from time import monotonic
from typing import Any, NamedTuple

from pyesdb.platform.sockets import count_unaccepted, measure_patience, seconds_since_data
from pyesdb.server.calls.overload import MODEST_CALLS, PATIENCE_MIN_S, WAIT_SHARE, OverloadDetector
from pyesdb.server.monitoring.rejections import RejectionCounter

SKIPS_PER_TURN = 64
"""After it has closed or postponed this many connections, the event loop serves its clients."""
PATIENT_FACTOR = 1.25
"""A client that has waited this many times as long as those that gave up has a longer timeout."""


class Arrival(NamedTuple):
    """A connection that has not been read yet."""

    connection: socket.socket
    address: Any
    arrived_at: float


class Backlog:
    """The new connections of a listener. Only Linux reports their state.

    `accept` takes the next connection from the system, or raises BlockingIOError.
    """

    def __init__(
        self, listener: socket.socket, accept: Callable[[], tuple[socket.socket, Any]]
    ) -> None:
        self._listener, self._accept = listener, accept
        self.overload = OverloadDetector(RejectionCounter(), None)
        self.uses_tls = False
        self._postponed: deque[Arrival] = deque()
        """The connections that would probably time out during their handshake or their request."""

    @property
    def limits_handshakes(self) -> bool:
        """True for some seconds after many clients have given up before their TLS handshake.

        A handshake costs more than an answer. Without TLS, the server can afford to accept each
        waiting client, and to refuse its request.
        """
        return self.uses_tls and self.overload.is_active

    def take(self, postponed_max: int) -> Arrival:
        """Return the connection to serve next. Raises BlockingIOError if there is none for now."""
        for _ in range(SKIPS_PER_TURN):
            length = count_unaccepted(self._listener)
            may_postpone = (
                self.limits_handshakes
                and length > MODEST_CALLS
                and len(self._postponed) < postponed_max
            )
            if self._postponed and (not may_postpone or self._is_patient(self._postponed[0])):
                arrival, may_postpone = self._postponed.popleft(), False
            else:
                connection, address = self._accept()
                arrival = Arrival(connection, address, monotonic() - seconds_since_data(connection))
            if self._close_if_abandoned(arrival.connection, length):
                continue
            if not (may_postpone and self._is_overdue(arrival)):
                return arrival
            self._postponed.append(arrival)
        raise BlockingIOError

    def _is_overdue(self, arrival: Arrival) -> bool:
        return monotonic() > arrival.arrived_at + WAIT_SHARE * self.overload.patience_s

    def _is_patient(self, arrival: Arrival) -> bool:
        return monotonic() > arrival.arrived_at + PATIENT_FACTOR * self.overload.patience_s

    def _close_if_abandoned(self, connection: socket.socket, length: int) -> bool:
        # Some health probes half-close the connection right after their request, but still read.
        if (patience_s := measure_patience(connection)) is None or patience_s < PATIENCE_MIN_S:
            return False
        connection.close()
        self.overload.count("timeout")
        # The limit on handshakes makes clients give up, too. That must not prolong it.
        if not self.overload.is_active:
            self.overload.record_miss(patience_s, length)
        return True

    def close(self) -> None:
        """Close the postponed connections, as the system does with those in its backlog."""
        while self._postponed:
            self._postponed.pop().connection.close()

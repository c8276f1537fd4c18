"""Decides which connections of a listener's backlog the server skips, because they would be late.

A client that times out connects again. If the server spent time on each of these connections, the
backlog would stay full, and every new connection would time out in it.

Invariants:
- A skipped connection has not been read, so its request has stored nothing.
- A client that still waits is skipped only with TLS, and only if clients on its host keep giving
  up. So a burst of patient clients succeeds, and so does a health probe from another host.
"""

from __future__ import annotations

import socket

from pyesdb.platform.sockets import has_peer_closed, seconds_since_data
from pyesdb.server.calls.overload import MODEST_CALLS, PATIENCE_MIN_S, WAIT_SHARE, OverloadDetector
from pyesdb.server.monitoring.rejections import RejectionCounter

HOSTS_MAX = 10_000


class Backlog:
    """The connections that a listener has not accepted yet. Only Linux reports their state."""

    def __init__(self, rejections: RejectionCounter) -> None:
        self.overload = OverloadDetector(rejections, None)
        self.uses_tls = False
        self._impatient_hosts: set[str] = set()

    @property
    def limits_handshakes(self) -> bool:
        """True while clients keep giving up before their TLS handshake.

        A handshake costs more than an answer. Without TLS, the server can afford to accept each
        waiting client, and to refuse its request.
        """
        return self.uses_tls and self.overload.is_active

    def decide_to_skip(self, connection: socket.socket, host: str, length: int) -> bool:
        """True if a new connection should be closed. `length` connections wait after it."""
        overload = self.overload
        # This also protects the health probes that close their direction at once, but still read.
        if length <= MODEST_CALLS:
            if not overload.is_active:
                self._impatient_hosts.clear()
            return False
        waited_s = seconds_since_data(connection)
        if waited_s >= PATIENCE_MIN_S and has_peer_closed(connection):
            overload.record_miss(waited_s, length)
            overload.count("timeout")
            if len(self._impatient_hosts) < HOSTS_MAX:
                self._impatient_hosts.add(host)
            return True
        if not (self.limits_handshakes and host in self._impatient_hosts):
            return False
        is_overdue = waited_s > WAIT_SHARE * overload.patience_s
        overload.record_decision(is_refused=is_overdue)
        if is_overdue:
            overload.count("overload")
        return is_overdue

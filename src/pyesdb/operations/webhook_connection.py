"""One HTTP/1.1 connection of a webhook. Every wait ends at the deadline of its request."""

import re
import socket
import ssl
import time
from contextlib import suppress
from typing import NamedTuple

import h11

from pyesdb.platform.sockets import connect_to_any

ANSWER_BYTES_MAX = 64 << 10
"""At most this much of a response's body is read. A longer body closes the connection."""
ERRORS = OSError, h11.RemoteProtocolError
"""The errors of a request that gets no valid response."""
_FINAL_STATUS = re.compile(rb"^HTTP/1\.[01] +([2-5][0-9]{2})\s", re.MULTILINE)


class Response(NamedTuple):
    """A final response, with header names in lower case and the start of its body."""

    status: int
    headers: dict[str, str]
    body: bytes


class HttpConnection:
    """A connection for one request at a time. Each `end` is a deadline in monotonic seconds."""

    def __init__(self, host: str, port: int, tls: ssl.SSLContext | None, end: float) -> None:
        self._protocol = h11.Connection(h11.CLIENT, max_incomplete_event_size=1 << 20)
        self._received_prefix = bytearray()
        """The first bytes that were received for the current request."""
        self._socket = connect_to_any(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM), end)
        try:
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if tls:
                self._socket.settimeout(_remaining_s(end))
                self._socket = tls.wrap_socket(self._socket, server_hostname=host)
        except BaseException:
            self.close()
            raise

    @property
    def is_reusable(self) -> bool:
        """True if the last response was read completely, and nothing followed it."""
        return self._protocol.our_state is h11.IDLE and not self._protocol.trailing_data[0]

    def post(self, target: str, headers: dict[str, str], body: bytes, end: float) -> Response:
        """Send a request, and return its final response. Raises one of ERRORS."""
        protocol = self._protocol
        fields = [*headers.items(), ("content-length", str(len(body)))]
        request = h11.Request(method="POST", target=target, headers=fields)
        parts = request, h11.Data(body), h11.EndOfMessage()
        unsent = memoryview(b"".join(protocol.send(part) or b"" for part in parts))
        try:
            while unsent:
                self._socket.settimeout(_remaining_s(end))
                unsent = unsent[self._socket.send(unsent) :]
        except (ConnectionError, ssl.SSLError):  # the endpoint may have refused the request early
            protocol.send_failed()
        self._received_prefix.clear()
        try:
            while not isinstance(response := self._receive(end), h11.Response):
                pass  # an interim response, such as 103
        except (ConnectionError, h11.RemoteProtocolError):
            # an endpoint with malformed headers would otherwise get the same event forever
            if status := _FINAL_STATUS.search(self._received_prefix):
                return Response(int(status[1]), {}, b"")
            raise
        text = bytearray()
        with suppress(*ERRORS):  # only the status matters
            while len(text) < ANSWER_BYTES_MAX and isinstance(part := self._receive(end), h11.Data):
                text += part.data
        if protocol.our_state is protocol.their_state is h11.DONE:
            protocol.start_next_cycle()
        received = {name.decode(): value.decode("latin-1") for name, value in response.headers}
        return Response(response.status_code, received, bytes(text))

    def _receive(self, deadline: float) -> object:
        while (event := self._protocol.next_event()) is h11.NEED_DATA:
            self._socket.settimeout(_remaining_s(deadline))
            if not (data := self._socket.recv(ANSWER_BYTES_MAX)):
                raise ConnectionError("the connection was closed")
            self._received_prefix += data[: ANSWER_BYTES_MAX - len(self._received_prefix)]
            self._protocol.receive_data(data)
        return event

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()


def _remaining_s(deadline: float) -> float:
    if (remaining_s := deadline - time.monotonic()) <= 0:
        raise TimeoutError
    return remaining_s

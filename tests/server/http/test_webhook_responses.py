"""Responses of endpoints that do not follow HTTP exactly."""

import socket
import time
from contextlib import closing

import pytest

from pyesdb.operations.webhook_connection import HttpConnection


@pytest.mark.parametrize(
    ("response", "status"),
    [
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: identity\r\n\r\n", 200),
        (b"HTTP/1.1 204 No Content\r\nPowered By: me\r\n\r\n", 204),
        (b"HTTP/1.0 200 OK\r\n", 200),
        (b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 500 Error\r\n?\r\n\r\nHTTP/1.1 200 OK\r\n", 500),
    ],
)
def test_the_status_of_a_webhook_response_is_used_despite_malformed_headers(
    response: bytes, status: int
) -> None:
    end = time.monotonic() + 30
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        closing(HttpConnection("127.0.0.1", listener.getsockname()[1], None, end)) as connection,
        listener.accept()[0] as endpoint,
    ):
        endpoint.sendall(response)
        endpoint.shutdown(socket.SHUT_WR)
        assert connection.post("/", {"host": "localhost"}, b"{}", end).status == status
        assert not connection.is_reusable

"""HTTP clients for a real server: in this process (`tools.serving`) or in another (`served`)."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import Popen
from typing import NamedTuple

import httpx

import pyesdb
from pyesdb import operations
from tests.support.server.serve_command import served

PATIENCE_S = 60.0


def http_client(port: int, token: str = "", path: str = "/api/v1") -> httpx.Client:
    """A client for the paths below `path`. Close it."""
    return httpx.Client(
        base_url=f"http://127.0.0.1:{port}{path}",
        headers={"authorization": f"Bearer {token}"} if token else {},
        timeout=PATIENCE_S,
        trust_env=False,
        verify=False,
    )


class HttpServer(NamedTuple):
    """A running `pyesdb serve`, and the token of its administrator."""

    port: int
    token: str
    process: Popen[str]

    @property
    def url(self) -> str:
        """The address for `pyesdb.open`."""
        return f"pyesdb://{self.token}@127.0.0.1:{self.port}"

    def client(self, token: str | None = None, path: str = "/api/v1") -> httpx.Client:
        return http_client(self.port, self.token if token is None else token, path)


@contextmanager
def http_server(data: Path, *options: str) -> Iterator[HttpServer]:
    """Run `pyesdb serve` on a new directory. Share it between the tests of a module."""
    with pyesdb.open(data, durability="os") as db:
        token = operations.add_token(db, "admin", stores=["*"], may=["admin"])
    with served(data, *options) as (url, process):
        yield HttpServer(int(url.rpartition(":")[2]), token, process)


def raw_request(port: int, line: str, token: str = "", *headers: str) -> socket.socket:
    """Send the head of a request, like "GET /api/v1/", and return the socket. Close it."""
    connection = socket.socket()
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)  # so that it stalls early
    connection.settimeout(PATIENCE_S)
    connection.connect(("127.0.0.1", port))
    connection.sendall(head(line, token, *headers))
    return connection


def head(line: str, token: str = "", *headers: str) -> bytes:
    """The head of a request."""
    bearer = [f"Authorization: Bearer {token}"] if token else []
    return "\r\n".join([f"{line} HTTP/1.1", "Host: 127.0.0.1", *bearer, *headers, "", ""]).encode()


def read_to_end(connection: socket.socket) -> bytes:
    """Everything that the server sends until it closes or resets the connection."""
    received = bytearray()
    try:
        while part := connection.recv(1 << 16):
            received += part
    except ConnectionResetError:
        pass
    return bytes(received)

"""The HTTP server of `pyesdb work --listen`: health checks and metrics.

The server needs no token, so its answers name no store and contain no error text. It has its own
threads, so it answers even if all handlers block.
"""

import socket
from collections.abc import Generator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any, cast

from pyesdb.model.errors import RequestError
from pyesdb.runtime.concurrency.threads import spawn_thread
from pyesdb.runtime.telemetry.log import worker_logger as logger
from pyesdb.worker.base import BaseWorker
from pyesdb.worker.consumers import calls

CONNECTIONS_MAX = 32
"""Each connection has a thread. Beyond this limit, the oldest connection is closed."""


@contextmanager
def serving(worker: BaseWorker, host: str, port: int) -> Generator[int]:
    """Answer requests about a worker, and yield the port. Raises RequestError."""
    try:
        server = _Server(worker, host, port)
    except (OSError, TypeError) as error:  # TypeError: the host cannot be encoded
        raise RequestError(
            f"The worker cannot listen on {host}, port {port}: {error}. Specify another address "
            "with --listen."
        ) from None
    with server:
        spawn_thread("pyesdb-probes", server.serve_forever)
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def _answer(worker: BaseWorker, path: str) -> tuple[HTTPStatus, str]:
    match path:
        case "/metrics":
            return HTTPStatus.OK, worker.metrics()
        case "/health/live":
            is_healthy = len(worker.status().abandoned) < calls.ABANDONED_MAX
            reason = "Too many handlers cannot be stopped. Restart the worker."
        case "/health/ready":
            status = worker.status()
            is_healthy = status.ready
            reason = (
                "The database does not answer."
                if status.unreachable
                else "The worker is starting or stopping."
            )
        case _:
            return HTTPStatus.NOT_FOUND, "Use /health/live, /health/ready or /metrics.\n"
    return (
        (HTTPStatus.OK, "ok\n") if is_healthy else (HTTPStatus.SERVICE_UNAVAILABLE, reason + "\n")
    )


class _Server(ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 128

    def __init__(self, worker: BaseWorker, host: str, port: int) -> None:
        self.worker = worker
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._connections: list[socket.socket] = []
        super().__init__((host, port), _ProbeHandler)

    def process_request(self, request: Any, client_address: Any) -> None:
        self._connections = [other for other in self._connections if other.fileno() >= 0]
        if len(self._connections) >= CONNECTIONS_MAX:
            with suppress(OSError):  # the connection may just have closed
                self._connections.pop(0).shutdown(socket.SHUT_RDWR)
        self._connections.append(request)
        super().process_request(request, client_address)

    def handle_error(self, request: object, client_address: object) -> None:
        del request
        logger.debug("A probe from %s failed.", client_address, exc_info=True)


class _ProbeHandler(BaseHTTPRequestHandler):
    timeout = 10

    def do_GET(self) -> None:
        status, text = _answer(cast("_Server", self.server).worker, self.path.partition("?")[0])
        body = text.encode()
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def do_HEAD(self) -> None:
        self.do_GET()

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002
        """Log nothing, because probes arrive every few seconds."""

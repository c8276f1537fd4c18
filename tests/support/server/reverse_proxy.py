"""Small HTTP servers for the tests in a browser."""

import threading
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import cycle

PREFIX = "/tools/events"


@contextmanager
def second_server(handler: Callable[..., BaseHTTPRequestHandler]) -> Generator[int]:
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as other:
        threading.Thread(target=other.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield other.server_port
        finally:
            other.shutdown()


@contextmanager
def proxy(*ports: int) -> Generator[str]:
    """Yield the address of a proxy with a path prefix. It sends each request to the next port."""
    upstreams = cycle(ports)

    class Proxy(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            headers = {**self.headers, "X-Forwarded-Prefix": PREFIX}
            upstream = HTTPConnection("127.0.0.1", next(upstreams))
            # The browser drops its poll when it leaves a page.
            with closing(upstream), suppress(OSError):
                upstream.request(self.command, self.path.removeprefix(PREFIX), body, headers)
                response = upstream.getresponse()
                self.send_response_only(response.status)
                for name, value in response.getheaders():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(response.read())

        do_POST = do_GET  # noqa: N815

    with second_server(Proxy) as port:
        yield f"http://127.0.0.1:{port}{PREFIX}"

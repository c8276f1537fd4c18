"""The manual's recipe for Caddy limits the small appends in flight, and no other requests."""

import selectors
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from benchmarks.contestants.proxies import run_proxy
from tests.support.programs import program

resource = pytest.importorskip("resource")

pytestmark = pytest.mark.slow

LIMIT = 1024
DESCRIPTORS = 3 * LIMIT
"""The test holds two sockets for each request."""
EVENTS = "/api/v1/stores/shop/events"


@pytest.fixture
def _descriptors() -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < DESCRIPTORS:
        pytest.skip(f"The test needs {DESCRIPTORS} descriptors.")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, DESCRIPTORS), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.usefixtures("_descriptors")
def test_caddy_refuses_only_the_small_appends_past_its_limit(tmp_path: Path) -> None:
    program("caddy")  # skips the test without it
    with ExitStack() as stack:
        upstream = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        port = stack.enter_context(
            run_proxy("caddy", tmp_path, upstream.getsockname()[1], tls=False)
        )

        def send(method: str, body: bytes | None) -> HTTPConnection:
            client = stack.enter_context(closing(HTTPConnection("127.0.0.1", port)))
            client.request(method, EVENTS, body, {"Host": f"localhost:{port}"})
            return client

        def is_forwarded(client: HTTPConnection) -> bool:
            """Wait for the proxy's decision. The upstream never answers a forwarded request."""
            with selectors.DefaultSelector() as selector:
                selector.register(upstream, selectors.EVENT_READ)
                selector.register(client.sock, selectors.EVENT_READ)
                ready = [key.fileobj for key, _ in selector.select()]
            if upstream not in ready:
                return False
            stack.enter_context(upstream.accept()[0])
            return True

        for _ in range(LIMIT):
            assert is_forwarded(send("POST", b"{}"))

        refused = send("POST", b"{}")
        assert not is_forwarded(refused)
        assert refused.getresponse().status == 503

        assert is_forwarded(send("GET", None))
        assert is_forwarded(send("POST", b" " * 8000))

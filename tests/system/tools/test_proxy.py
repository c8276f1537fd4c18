"""The tests' proxy leaves no socket to the garbage collector, whose warning fails another test."""

import asyncio
import gc
import socket
import warnings
from contextlib import ExitStack

import pytest

from tests.support.server.proxy import Proxy


@pytest.mark.parametrize("iterations", range(6))
def test_a_connection_that_arrives_while_the_proxy_stops_is_closed(iterations: int) -> None:
    """Accepting a connection takes several iterations of the loop. The proxy stops after each."""
    with ExitStack() as stack:
        caught = stack.enter_context(warnings.catch_warnings(record=True))
        warnings.simplefilter("always", ResourceWarning)
        target = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        proxy = Proxy(target.getsockname()[1])

        def stop_after(remaining: int) -> None:
            if remaining:
                asyncio.get_running_loop().call_soon(stop_after, remaining - 1)
            else:
                proxy._over.set()

        def connect_and_stop() -> None:
            stack.enter_context(socket.create_connection(("127.0.0.1", proxy.port)))
            stop_after(iterations)

        proxy._do(connect_and_stop)
        proxy._thread.join()
        gc.collect()
        assert [str(warning.message) for warning in caught] == []

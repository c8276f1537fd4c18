"""A WebSocket to a server, without the client of the package."""

from typing import Any

from websockets.sync.client import ClientConnection, connect

from pyesdb.wire import messages as m
from tests.support.server.tools import Serving

HELLO = m.encode(m.Hello(m.PROTOCOL, "test"))


def raw(server: Serving, token: str, **options: Any) -> ClientConnection:
    return connect(
        f"ws://127.0.0.1:{server.port}/connect",
        additional_headers={"Authorization": f"Bearer {token}"},
        compression=None,
        max_size=None,
        **options,
    )

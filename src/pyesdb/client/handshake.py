"""Opens the network connections of a link, and interprets the server's refusals."""

from __future__ import annotations

import logging
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from pyesdb.model.access import Secret
from pyesdb.model.errors import (
    AccessDenied,
    ConnectionLost,
    NewerFormat,
    PyesdbError,
    RequestError,
    Unauthenticated,
    Unavailable,
)
from pyesdb.wire import messages as m

if TYPE_CHECKING:
    import socket

    from websockets.http11 import Response

    from pyesdb.client.address import Address
    from pyesdb.client.websocket import WebSocket

_log_of_websockets = logging.getLogger("pyesdb.websockets")
_log_of_websockets.setLevel(logging.INFO)  # DEBUG would log the handshake, and the token in it


class Dialer:
    """Connects to the hosts of one address."""

    def __init__(self, address: Address) -> None:
        self._address = address
        self._left_over = Secret("")
        """A local token that the server has refused: a killed server has left it behind."""

    def _door(self, host: str, port: int) -> tuple[str, Secret]:
        """The WebSocket of a host, and the token for it."""
        url, token = self._address.door(host, port)
        return url, Secret("") if token == self._left_over else token

    async def connect(self, host: str, port: int, connect_s: float, **options: Any) -> WebSocket:
        """A new connection, after the WebSocket handshake. `options` go to the library."""
        from websockets.asyncio.client import connect
        from websockets.exceptions import InvalidStatus

        from pyesdb.client.websocket import WebSocket

        url, token = self._door(host, port)
        try:
            socket = await connect(
                url,
                additional_headers={"Authorization": Secret(f"Bearer {token}")} if token else {},
                compression=None,
                max_size=m.FRAME_BYTES_MAX,
                open_timeout=connect_s,
                ssl=self._address.context(),
                server_hostname=host if self._address.tls else None,  # `url` may have its address
                max_queue=64,
                logger=_log_of_websockets,
                create_connection=WebSocket,
                **options,
            )
        except InvalidStatus as error:
            if self._door(host, port)[1] != token:  # the server has just started again
                raise ConnectionLost("the local token was replaced") from None
            unknown = error.response.status_code == HTTPStatus.UNAUTHORIZED
            if unknown and token and not self._address.token:
                self._left_over = token
                return await self.connect(host, port, connect_s, **options)  # without it
            raise _refusal(self._address, error.response) from None
        assert isinstance(socket, WebSocket)
        return socket

    def connect_beside(
        self, first: WebSocket, host: str, port: int, timeout_s: float
    ) -> socket.socket:
        """A blocking socket to the same server as `first`, after the WebSocket handshake."""
        from pyesdb.client.websocket import connected

        url, token = self._door(host, port)
        peer = first.transport.get_extra_info("peername")[:2]
        return connected(url, token, peer, self._address.context(), timeout_s)

    def is_final(self, error: PyesdbError) -> bool:
        """Whether connecting again is useless after this error."""
        return isinstance(error, (AccessDenied, RequestError, NewerFormat))

    def unreachable(self, cause: BaseException | None) -> PyesdbError:
        """The error for a first connection that has failed at every host."""
        return ConnectionLost(
            f"no connection to {self._address}: {cause}. Check the address, "
            "and that `pyesdb serve` runs there"
        )


def _refusal(address: Address, response: Response) -> PyesdbError:
    """The error for a server that did not accept the connection."""
    why = bytes(response.body or b"").decode("utf-8", "replace")[:500].strip()
    why = why or f"it answered with status {response.status_code}"
    if response.status_code == HTTPStatus.UNAUTHORIZED:
        return Unauthenticated(
            f"{address} refused the connection: {why}. Give a token in the address "
            "(pyesdb://TOKEN@host), in PYESDB_TOKEN or in a file that PYESDB_TOKEN_FILE names"
        )
    if response.status_code == HTTPStatus.FORBIDDEN:
        return AccessDenied(f"{address} refused the connection: {why}")
    return Unavailable(f"{address} takes no connection now: {why}")

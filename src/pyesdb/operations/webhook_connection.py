"""Sends the requests of a webhook, each with one deadline and a limit on the response's size.

The timeouts of httpx restart with each byte. Only its async API can be cancelled, so the requests
run on an event loop in a thread. They use a bare transport, which has no proxy, redirects or
cookies, and does not log URLs.
"""

import ssl
from contextlib import ExitStack, suppress
from typing import NamedTuple

import anyio
import httpx
from anyio.from_thread import start_blocking_portal

ANSWER_BYTES_MAX = 64 << 10
"""At most this much of a response's body is read. A longer body closes the connection."""
ERRORS = OSError, httpx.TransportError
"""The errors of a request that gets no valid response."""


class Response(NamedTuple):
    """A final response, with the start of its body."""

    status: int
    headers: httpx.Headers
    body: bytes


class Connections:
    """The connections to one origin, such as https://HOST:PORT. Threads may share them."""

    def __init__(self, origin: httpx.URL) -> None:
        self._origin = origin
        self._tls = ssl.create_default_context()  # the system's authorities, or SSL_CERT_FILE
        self._idle_transports: list[httpx.AsyncHTTPTransport] = []
        """Each has one connection. A shared pool would check all of them for each request."""
        self._stack = ExitStack()
        self._portal = self._stack.enter_context(start_blocking_portal())
        self._stack.callback(self._portal.call, self._close_transports)

    def post(self, target: str, headers: dict[str, str], body: bytes, timeout_s: float) -> Response:
        """Send a request, and return its final response. Raises one of ERRORS."""
        # httpx would normalize the path of a URL, and its instrumentation would record it
        extensions = {"target": target.encode()}
        request = httpx.Request(
            "POST", self._origin, headers=headers, content=body, extensions=extensions
        )
        return self._portal.call(self._post, request, timeout_s)

    async def _post(self, request: httpx.Request, timeout_s: float) -> Response:
        deadline = anyio.current_time() + timeout_s
        if self._idle_transports:
            # the endpoint may close an idle connection just as the request arrives
            with suppress(httpx.ReadError, httpx.RemoteProtocolError, ssl.SSLError):
                return await self._exchange(self._idle_transports.pop(), request, deadline)
        return await self._exchange(httpx.AsyncHTTPTransport(verify=self._tls), request, deadline)

    async def _exchange(
        self, transport: httpx.AsyncHTTPTransport, request: httpx.Request, deadline: float
    ) -> Response:
        try:
            with anyio.fail_after(deadline - anyio.current_time()):
                response = await transport.handle_async_request(request)
        except BaseException:
            await transport.aclose()
            raise
        body = bytearray()
        # only the status matters, so a body that is late or broken is no error
        with suppress(*ERRORS), anyio.CancelScope(deadline=deadline):
            async for part in response.aiter_raw():
                body += part
                if len(body) >= ANSWER_BYTES_MAX:
                    break
        await response.aclose()
        self._idle_transports.append(transport)
        return Response(response.status_code, response.headers, bytes(body))

    async def _close_transports(self) -> None:
        while self._idle_transports:
            await self._idle_transports.pop().aclose()

    def close(self) -> None:
        """Close the connections, and end the thread."""
        self._stack.close()

"""A response whose parts are produced while the client reads them."""

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing

from starlette.responses import StreamingResponse

from pyesdb.server.asgi import Receive, Scope, Send


class StreamedResponse(StreamingResponse):
    """Sends each part of a generator before it requests the next, and always closes the generator.

    The generator is cancelled if the client disconnects or stalls. If the token is removed or the
    server stops, the generator's database calls raise an error, and it may yield a last part.
    """

    def __init__(
        self,
        parts: AsyncGenerator[bytes],
        media_type: str,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        headers = {"x-accel-buffering": "no", **(headers or {})}
        super().__init__(parts, headers=headers, media_type=media_type)
        self._parts = parts

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """See the ASGI specification."""
        async with aclosing(self._parts):
            start = {"status": self.status_code, "headers": self.headers.raw}
            await send({"type": "http.response.start", **start})
            if scope["method"] != "HEAD":
                async for part in self._parts:
                    await send({"type": "http.response.body", "body": part, "more_body": True})
        await send({"type": "http.response.body", "body": b""})

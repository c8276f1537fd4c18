"""A proxy that loses, cuts and holds what a client and its server say to each other."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

_CHUNK = 1 << 16


class Proxy:
    """Forwards connections to a port of this machine. All settings may be changed at any time."""

    def __init__(self, port: int) -> None:
        self.target = port
        self.losing = False
        """Whether each reply is lost once: the connection ends instead, and the next one passes."""
        self.cuts: Iterator[tuple[str, int]] = iter(())
        """Of each new connection the direction ("up" or "down") and the bytes after its beginning
        that pass until it is cut. Without a next one it stays."""
        self.on_lost: Callable[[], None] = lambda: None
        """Called when a reply is lost, before its client learns that."""
        self.delay_s = 0.0
        self.lost = self.connections = 0
        self._lose_next, self._passed = True, False
        """Whether the next reply is lost, and whether one has passed since the last call."""
        self._writers: set[asyncio.StreamWriter] = set()
        started = threading.Event()
        self._thread = threading.Thread(
            target=lambda: asyncio.run(self._run(started)), name="test-proxy", daemon=True
        )
        self._thread.start()
        started.wait()

    @property
    def url(self) -> str:
        return f"pyesdb://127.0.0.1:{self.port}"

    async def _run(self, started: threading.Event) -> None:
        self._loop = asyncio.get_running_loop()
        self._open, self._over = asyncio.Event(), asyncio.Event()
        self._open.set()
        async with await asyncio.start_server(self._connected, "127.0.0.1", 0) as server:
            self.port = server.sockets[0].getsockname()[1]
            started.set()
            await self._over.wait()
            self._open.set()
            # asyncio leaks a connection that it is still accepting when its server closes.
            while len(asyncio.all_tasks()) > 1:
                self._cut()
                await asyncio.sleep(0.001)

    def _do(self, function: Callable[[], Any]) -> None:
        done = threading.Event()
        self._loop.call_soon_threadsafe(lambda: (function(), done.set()))
        done.wait()

    def _cut(self) -> None:
        for writer in self._writers:
            writer.transport.abort()

    def cut(self) -> None:
        """End all connections."""
        self._do(self._cut)

    def hold(self) -> None:
        """Forward nothing, as a network without a route does."""
        self._do(self._open.clear)

    def release(self) -> None:
        self._do(self._open.set)

    def close(self) -> None:
        self._do(self._over.set)
        self._thread.join()

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._over.is_set():
            writer.transport.abort()
            return
        self.connections += 1
        try:
            above, up = await asyncio.open_connection("127.0.0.1", self.target)
        except OSError:
            writer.transport.abort()
            return
        self._writers |= {writer, up}
        direction, left = next(self.cuts, ("", 0))
        ways = [
            asyncio.create_task(self._forward(reader, up, left if direction == "up" else None, 2)),
            asyncio.create_task(
                self._forward(above, writer, left if direction == "down" else None, 2, replies=True)
            ),
        ]
        await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
        for way in ways:
            way.cancel()
        for end in (writer, up):
            end.transport.abort()
        self._writers -= {writer, up}

    async def _forward(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        left: int | None,
        greetings: int,
        *,
        replies: bool = False,
    ) -> None:
        """Forward until the end. The first chunks, the handshake and a greeting, always pass."""
        with suppress(OSError):
            while data := await reader.read(_CHUNK):
                await self._open.wait()
                await asyncio.sleep(self.delay_s)
                greetings -= 1
                if greetings < 0:
                    if not replies:  # the client has its last answer, or asks for it again
                        self._lose_next = self._lose_next or self._passed
                        self._passed = False
                    elif self.losing and self._lose_next:
                        self._lose_next = False
                        self.lost += 1
                        self.on_lost()
                        return
                    else:
                        self._passed = True
                    if left is not None:
                        data, left = data[:left], left - len(data)
                writer.write(data)
                await writer.drain()
                if left is not None and left <= 0 and greetings < 0:
                    return


@contextmanager
def through_proxy(port: int) -> Iterator[Proxy]:
    proxy = Proxy(port)
    try:
        yield proxy
    finally:
        proxy.release()
        proxy.close()

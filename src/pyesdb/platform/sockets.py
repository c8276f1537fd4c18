"""Options and limits of sockets."""

import socket
import sys
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

if sys.platform != "win32":
    import fcntl
    import termios

SELECTABLE_MAX = 500 if sys.platform == "win32" else None
"""How many connections a selector loop can watch. On Windows it fails above 512 sockets."""

_NOTSENT_LOWAT = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else None)
"""Some builds of Python for Linux, such as conda-forge's, lack this constant."""


def prepare_to_listen(listener: socket.socket) -> None:
    """Let a socket bind a port that a server has just left, but none that is in use.

    On Windows, SO_REUSEADDR would let two servers listen on one port, and SO_EXCLUSIVEADDRUSE would
    block a restart until the previous server's connections have expired.
    """
    if sys.platform != "win32":
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def new_loop_for_drivers() -> "AbstractEventLoop":
    """Create the default event loop, unless psycopg would refuse it: Windows' Proactor loop."""
    import asyncio
    from importlib.util import find_spec

    loop = asyncio.new_event_loop()
    if (
        sys.platform == "win32"
        and isinstance(loop, asyncio.ProactorEventLoop)
        and find_spec("psycopg")
    ):
        loop.close()
        loop = asyncio.SelectorEventLoop()
    asyncio.set_event_loop(loop)
    return loop


def limit_unsent(connection: socket.socket, size: int) -> None:
    """Limit the bytes that the kernel buffers before it sends them, if the system can."""
    if _NOTSENT_LOWAT is not None:
        connection.setsockopt(socket.IPPROTO_TCP, _NOTSENT_LOWAT, size)


def queued_bytes(connection: socket.socket) -> int:
    """The bytes in the kernel's send queue. Linux reports them; on other systems this is 0."""
    if sys.platform != "win32":
        with suppress(OSError):
            number = fcntl.ioctl(connection, termios.TIOCOUTQ, b"0000")
            return int.from_bytes(number, sys.byteorder)
    return 0


def send_datagram(path: str, message: bytes) -> None:
    """Send a message to a Unix socket. Raises OSError."""
    if sys.platform == "win32":
        raise OSError("Windows has no Unix sockets for datagrams.")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(message, path)

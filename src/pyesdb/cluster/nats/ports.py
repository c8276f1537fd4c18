"""Finds free ports on loopback."""

import socket
from contextlib import ExitStack
from random import choice

from pyesdb.platform.sockets import prepare_to_listen

LOOPBACK = "127.0.0.1"
OF_NODES, OF_LOG_SERVERS = range(20_000, 26_000), range(26_000, 32_768)
"""The port ranges to choose from. The operating system assigns higher ports to outgoing connections
at any time, so a server that starts late or restarts would often find such a port taken. Log
servers use a separate range, so that they do not occupy a port that a node needs later."""
_TRIES = 100


def free_ports(*wanted: int, among: range = OF_NODES) -> list[int]:
    """Return the wanted ports. A port that is 0 or in use is replaced with a free port."""
    with ExitStack() as stack:
        ports: list[int] = []
        for port in wanted:
            probe = stack.enter_context(socket.socket())
            prepare_to_listen(probe)
            others = [choice(among) for _ in range(_TRIES)]
            for candidate in (port, *others) if port else others:
                if candidate not in ports and _try_bind(probe, candidate):
                    ports.append(candidate)
                    break
            else:
                probe.bind((LOOPBACK, 0))
                ports.append(probe.getsockname()[1])
        return ports


def _try_bind(probe: socket.socket, port: int) -> bool:
    """Bind a socket to a port. Returns False if the port is taken."""
    try:
        probe.bind((LOOPBACK, port))
    except OSError:
        return False
    return True

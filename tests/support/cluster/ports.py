"""Ports for the nodes of tests: each process that runs tests has its own.

A node listens only when the others are there. Until then another process would find its port free,
so these are not of the range from which `pyesdb.cluster.nats.ports` chooses.
"""

import socket
from contextlib import suppress
from functools import cache
from itertools import count
from random import SystemRandom

from pyesdb.cluster.nats.ports import LOOPBACK

_COUNT = 250
_BLOCKS = range(10_000, 20_000, _COUNT)
_numbers = count()


@cache
def _first_port() -> int:
    """Claim a block of ports: this process keeps the UDP port with its first number."""
    for first in SystemRandom().sample(_BLOCKS, len(_BLOCKS)):
        with socket.socket(type=socket.SOCK_DGRAM) as claim, suppress(OSError):
            claim.bind((LOOPBACK, first))
            claim.detach()
            return first
    raise RuntimeError(f"more than {len(_BLOCKS)} processes run tests of clusters")


def free_ports(count: int) -> list[int]:
    """Free ports. None is returned again before all others."""
    found: list[int] = []
    while len(found) < count:
        port = _first_port() + next(_numbers) % _COUNT
        with socket.socket() as trial:
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                trial.bind((LOOPBACK, port))
            except OSError:
                continue
        found.append(port)
    return found

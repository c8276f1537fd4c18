"""Finds free ports on loopback, and names the process that holds a port."""

import errno
import socket
import time
from contextlib import ExitStack
from random import choice

from pyesdb.cluster.members import Cluster, pick_listen_host, url_host
from pyesdb.model.errors import Fault
from pyesdb.platform.listeners import find_port_holders
from pyesdb.platform.processes import describe_command
from pyesdb.platform.sockets import prepare_to_listen

LOOPBACK = "127.0.0.1"
OF_NODES, OF_LOG_SERVERS = range(20_000, 26_000), range(26_000, 32_768)
"""The port ranges to choose from. The operating system assigns higher ports to outgoing connections
at any time, so a server that starts late or restarts would often find such a port taken. Log
servers use a separate range, so that they do not occupy a port that a node needs later."""
_TRIES = 100
PORT_S = 1.0
"""How long a terminated server may still hold its port."""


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


def wait_for_log_port(cluster: Cluster) -> None:
    """Raise Fault if another program holds the log port. nats-server would notice only later."""
    host, port = pick_listen_host(cluster.own.host), cluster.own.log_port
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    deadline = time.monotonic() + PORT_S
    while cluster.others:
        try:
            socket.create_server((host, port), family=family).close()
            return
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                return
        if time.monotonic() >= deadline:
            raise Fault(f"nats-server did not start: {explain_busy_port(host, port)}")
        time.sleep(0.05)


def explain_busy_port(host: str, port: int) -> str:
    """Return the error message for an address on which another process listens."""
    prefix = f"{url_host(host)}:{port}: address already in use"
    pids = find_port_holders(host, port)
    if not pids:
        return (
            f"{prefix} by a process that this user cannot see. Find it as root with "
            f"`lsof -iTCP:{port}`, and stop it"
        )
    holders = " and ".join([f"process {pid} ({describe_command(pid)})" for pid in pids])
    return (
        f"{prefix} by {holders}. A nats-server keeps running when its node is killed, even if the "
        "directory is deleted. If the process is not needed, stop it: `kill "
        f"{' '.join(map(str, pids))}`"
    )

"""Finds the process that listens on a TCP port, so that an error can name it."""

import errno
import socket
import time

from pyesdb.cluster.members import Cluster, listen_host, url_host
from pyesdb.model.errors import Fault
from pyesdb.platform.listeners import find_port_holders
from pyesdb.platform.processes import command_of

PORT_S = 1.0
"""How long a terminated server may still hold its port."""


def wait_for_log_port(cluster: Cluster) -> None:
    """Raise Fault if another program holds the log port. nats-server would notice only later."""
    host, port = listen_host(cluster.own.host), cluster.own.log_port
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
            raise Fault(f"nats-server did not start: {in_use_message(host, port)}")
        time.sleep(0.05)


def in_use_message(host: str, port: int) -> str:
    """Return the error message for an address on which another process listens."""
    prefix = f"{url_host(host)}:{port}: address already in use"
    pids = find_port_holders(host, port)
    if not pids:
        return (
            f"{prefix} by a process that this user cannot see. Find it as root with "
            f"`lsof -iTCP:{port}`, and stop it"
        )
    holders = " and ".join([f"process {pid} ({command_of(pid)})" for pid in pids])
    return (
        f"{prefix} by {holders}. A nats-server keeps running when its node is killed, even if the "
        "directory is deleted. If the process is not needed, stop it: `kill "
        f"{' '.join(map(str, pids))}`"
    )

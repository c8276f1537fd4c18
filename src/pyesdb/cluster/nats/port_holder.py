"""Finds the process that listens on a TCP port, so that an error can name it."""

import errno
import os
import socket
import subprocess
import sys
import time
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from pyesdb.cluster.members import Cluster, listen_host, url_host
from pyesdb.engine.sqlite.locks import command_of
from pyesdb.model.errors import Fault

PORT_S = 1.0
"""How long a terminated server may still hold its port."""
_LISTENING = "0A"
"""The state of a listening socket in /proc/net/tcp."""
_LSOF_S = 5.0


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


def find_port_holders(host: str, port: int) -> list[int]:
    """Return the pids of the processes that prevent this process from listening on an address.

    Processes of other users and in other containers are not visible.
    """
    if not os.path.isdir("/proc/self"):
        return _find_pids_with_lsof(port)
    sockets = _conflicting_sockets(host, port)
    pids = [int(name) for name in os.listdir("/proc") if name.isdigit()]
    return sorted([pid for pid in pids if sockets & _list_open_files(pid)])


def _conflicting_sockets(host: str, port: int) -> set[str]:
    """Return the listening sockets that conflict with an address, named as in /proc/PID/fd."""
    sockets: set[str] = set()
    for table in ("tcp", "tcp6"):
        with suppress(OSError):  # the kernel may have no IPv6
            for line in Path("/proc/net", table).read_text().splitlines()[1:]:
                fields = line.split()
                (digits, number), state, inode = fields[1].split(":"), fields[3], fields[9]
                if state == _LISTENING and int(number, 16) == port and _conflicts(host, digits):
                    sockets.add(f"socket:[{inode}]")
    return sockets


def _conflicts(host: str, digits: str) -> bool:
    """True if two listen addresses conflict. `digits` is hex: 32-bit words in native byte order."""
    words = [int(digits[start : start + 8], 16) for start in range(0, len(digits), 8)]
    other = ip_address(b"".join([word.to_bytes(4, sys.byteorder) for word in words]))
    own = ip_address(host if ":" in host else socket.gethostbyname(host))
    return own == other or own.is_unspecified or other.is_unspecified


def _list_open_files(pid: int) -> set[str]:
    targets: set[str] = set()
    with suppress(OSError):  # the process has ended, or belongs to another user
        for name in os.listdir(f"/proc/{pid}/fd"):
            with suppress(OSError):  # closed meanwhile
                targets.add(os.readlink(f"/proc/{pid}/fd/{name}"))
    return targets


def _find_pids_with_lsof(port: int) -> list[int]:
    command = ["lsof", "-nP", "-t", f"-iTCP:{port}", "-sTCP:LISTEN"]
    try:
        result = subprocess.run(command, capture_output=True, timeout=_LSOF_S, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return []
    return sorted({int(word) for word in result.stdout.split() if word.isdigit()})

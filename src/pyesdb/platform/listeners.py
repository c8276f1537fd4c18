"""Finds the processes that listen on a TCP port."""

import os
import socket
import subprocess
import sys
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

_LISTENING = "0A"
"""The state of a listening socket in /proc/net/tcp."""
_LSOF_S = 5.0


def find_port_holders(host: str, port: int) -> list[int]:
    """Return the pids of the processes that prevent this process from listening on an address.

    Processes of other users and in other containers are not visible.
    """
    if not os.path.isdir("/proc/self"):
        return _find_pids_with_lsof(port)
    sockets = _find_conflicting_sockets(host, port)
    pids = [int(name) for name in os.listdir("/proc") if name.isdigit()]
    return sorted([pid for pid in pids if sockets & _list_open_files(pid)])


def _find_conflicting_sockets(host: str, port: int) -> set[str]:
    """Return the listening sockets that conflict with an address, named as in /proc/PID/fd."""
    sockets: set[str] = set()
    for table in ("tcp", "tcp6"):
        with suppress(OSError):  # the kernel may have no IPv6
            for line in Path("/proc/net", table).read_text().splitlines()[1:]:
                fields = line.split()
                (digits, number), state, inode = fields[1].split(":"), fields[3], fields[9]
                if state == _LISTENING and int(number, 16) == port and _overlaps(host, digits):
                    sockets.add(f"socket:[{inode}]")
    return sockets


def _overlaps(host: str, digits: str) -> bool:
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

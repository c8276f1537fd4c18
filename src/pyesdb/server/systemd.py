"""Reports the server's state to systemd, if a unit with Type=notify started the server."""

import os
import socket

from pyesdb.runtime.telemetry.log import logger


def notify(state: str) -> None:
    """Send a state, such as "READY=1". Does nothing if NOTIFY_SOCKET is not set."""
    path = os.environ.get("NOTIFY_SOCKET", "")
    if not path:
        return
    address = f"\0{path[1:]}" if path.startswith("@") else path
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.sendto(state.encode(), address)
    except OSError as error:
        logger.warning("systemd was not notified of %s: %s", state, error)

"""Reports the server's state to systemd, if a unit with Type=notify started the server."""

import os

from pyesdb.platform.sockets import send_datagram
from pyesdb.runtime.telemetry.log import server_logger as logger


def notify(state: str) -> None:
    """Send a state, such as "READY=1". Does nothing if NOTIFY_SOCKET is not set."""
    path = os.environ.get("NOTIFY_SOCKET", "")
    if not path:
        return
    address = f"\0{path[1:]}" if path.startswith("@") else path
    try:
        send_datagram(address, state.encode())
    except OSError as error:
        logger.warning("systemd was not notified of %s: %s", state, error)

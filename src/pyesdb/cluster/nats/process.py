"""Finds and terminates a node's nats-server, even if an earlier process started it.

The pid file is only a hint, because another program may have reused the pid. A process counts as
the server only if its command line contains this node's configuration file.
"""

import os
import time
from contextlib import suppress
from pathlib import Path

from pyesdb.model.errors import Fault
from pyesdb.platform.processes import read_command_line
from pyesdb.platform.signals import kill, terminate
from pyesdb.runtime.telemetry.log import cluster_logger as logger

CONFIGURATION = "nats.conf"
PID = "nats-server.pid"
STOP_S = 30.0
"""Timeout for a graceful stop. The server first hands over its leadership, which takes less than a
second for a few streams."""
KILL_S = 10.0
_POLL_S = 0.01


def find_server_pid(folder: Path) -> int | None:
    """Return the pid of the server whose files are in `folder`, or None if it is not running."""
    try:
        pid = int((folder / PID).read_text())
    except (OSError, ValueError):
        return None
    return pid if is_server_in(folder, pid) else None


def is_server_in(folder: Path, pid: int) -> bool:
    """Whether `pid` is the nats-server that uses the configuration in `folder`."""
    return os.fsencode(folder / CONFIGURATION) in read_command_line(pid)


def end_process(folder: Path, pid: int) -> None:
    """Stop a server gracefully, or with SIGKILL if that takes too long. Raises Fault."""
    for stop, name, patience_s in ((terminate, "SIGTERM", STOP_S), (kill, "SIGKILL", KILL_S)):
        if not is_server_in(folder, pid):
            return
        with suppress(ProcessLookupError):
            stop(pid)
        deadline = time.monotonic() + patience_s
        while time.monotonic() < deadline:
            if not is_server_in(folder, pid):
                return
            time.sleep(_POLL_S)
        logger.warning("nats-server, process %d, still runs after %s.", pid, name)
    raise Fault(
        f"nats-server (process {pid}) could not be stopped: stop it manually, then start this node "
        "again."
    )

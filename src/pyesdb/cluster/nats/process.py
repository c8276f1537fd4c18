"""The process of a node's nats-server, which may have been started by an earlier process.

The file with its pid only says where to look: the pid may be another program's by now. So a process
counts only if it runs with the configuration file of this node.
"""

import os
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from pyesdb.model.errors import Fault
from pyesdb.telemetry.log import logger

CONFIGURATION = "nats.conf"
PID = "nats-server.pid"
STOP_S = 30.0
"""It hands its leadership over first, which takes less than a second for a few streams."""
KILL_S = 10.0
_POLL_S = 0.01


def process_of(folder: Path) -> int | None:
    """The pid of the server whose files are in a folder, if it runs."""
    try:
        pid = int((folder / PID).read_text())
    except (OSError, ValueError):
        return None
    return pid if runs_in(folder, pid) else None


def runs_in(folder: Path, pid: int) -> bool:
    """Whether a process is the server whose files are in a folder."""
    return os.fsencode(folder / CONFIGURATION) in _arguments(pid)


def end_process(folder: Path, pid: int) -> None:
    """End a server gracefully, or by SIGKILL if that takes too long. Raises Fault."""
    for number, patience_s in ((signal.SIGTERM, STOP_S), (signal.SIGKILL, KILL_S)):
        if not runs_in(folder, pid):
            return
        with suppress(ProcessLookupError):
            os.kill(pid, number)
            os.kill(pid, signal.SIGCONT)  # a process that was paused receives no SIGTERM
        end = time.monotonic() + patience_s
        while time.monotonic() < end:
            if not runs_in(folder, pid):
                return
            time.sleep(_POLL_S)
        logger.warning("nats-server, process %d, still runs after %s", pid, number.name)
    raise Fault(
        f"nats-server (process {pid}) could not be stopped: stop it manually, then start this node "
        "again"
    )


def _arguments(pid: int) -> list[bytes]:
    """The command line of a process; empty if it has ended, even if it is still a zombie."""
    if os.path.isdir("/proc/self"):
        try:
            with open(f"/proc/{pid}/cmdline", "rb") as file:
                return file.read().split(b"\0")
        except OSError:
            return []
    command = ["ps", "-ww", "-o", "args=", "-p", str(pid)]
    done = subprocess.run(command, capture_output=True, check=False)
    return done.stdout.strip().split(b" -c ")

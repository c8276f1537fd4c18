"""Finds the nats-server executable, and finds and terminates a node's running server.

An earlier process of the node may have started the server. The pid file is only a hint, because
another program may have reused the pid. A process counts as the server only if its command line
contains this node's configuration file.
"""

import os
import re
import shutil
import subprocess
import sysconfig
import time
from contextlib import suppress
from pathlib import Path

from pyesdb.model.error_text import SEE_ERRORS
from pyesdb.model.errors import Fault, InvalidConfig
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
VARIABLE = "PYESDB_NATS_SERVER"
OLDEST = (2, 15, 1)
"""The oldest supported release. Earlier releases can lose acknowledged entries through late fsyncs
and during elections."""
TESTED = (2, 15)
"""The newest tested minor version. A later one may change how Raft behaves."""
_VERSION = re.compile(r"v?(\d+)\.(\d+)\.(\d+)(-[\w.]+)?")
_REMEDY = (
    f"install {'.'.join(map(str, OLDEST))} or newer, for example with `apt install nats-server` "
    f"(Debian 14), or set {VARIABLE} to its path. {SEE_ERRORS}"
)


def find_program() -> tuple[Path, str]:
    """Return the path and the version of nats-server.

    PYESDB_NATS_SERVER overrides an installed one. Raises InvalidConfig if it is missing or too old.
    """
    path = _find_executable()
    try:
        result = subprocess.run(
            [path, "--version"], capture_output=True, text=True, timeout=30, check=False
        )
        output = f"{result.stdout}{result.stderr}".strip()
    except (OSError, subprocess.TimeoutExpired) as error:
        raise InvalidConfig(f"{path} cannot be started ({error}): {_REMEDY}") from error
    match = _VERSION.search(output)
    if not match:
        raise InvalidConfig(f"{path} is not a nats-server: it printed {output!r:.80}; {_REMEDY}")
    numbers, is_prerelease = tuple(map(int, match.groups()[:3])), match[4] is not None
    if numbers < OLDEST or (numbers == OLDEST and is_prerelease):
        raise InvalidConfig(
            f"{path} is nats-server {match[0]}, which can lose acknowledged events: {_REMEDY}"
        )
    return path, match[0].removeprefix("v")


def describe_if_untested(version: str) -> str:
    """Return a warning if a nats-server is newer than the tested minor version, or else ""."""
    match = _VERSION.search(version)
    if match is None or (int(match[1]), int(match[2])) <= TESTED:
        return ""
    tested = ".".join(map(str, TESTED))
    return f"nats-server {version} is newer than {tested}.x, with which this release was tested"


def _find_executable() -> Path:
    if name := os.environ.get(VARIABLE):
        path = shutil.which(name)
        if path is None:
            raise InvalidConfig(f"{name} ({VARIABLE}) is not a program: {_REMEDY}")
    else:
        scripts = sysconfig.get_path("scripts")
        path = shutil.which("nats-server", path=scripts) or shutil.which("nats-server")
        if path is None:
            raise InvalidConfig(f"A cluster needs the program nats-server: {_REMEDY}")
    return Path(path).absolute()


def find_server_pid(folder: Path) -> int | None:
    """Return the pid of the server whose files are in `folder`, or None if it is not running."""
    try:
        pid = int((folder / PID).read_text())
    except OSError, ValueError:
        return None
    return pid if is_server_in(folder, pid) else None


def is_server_in(folder: Path, pid: int) -> bool:
    """Return True if `pid` is the nats-server that uses the configuration in `folder`."""
    return str(folder / CONFIGURATION) in read_command_line(pid)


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

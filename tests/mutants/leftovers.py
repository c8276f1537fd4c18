"""Kills the processes that a trial has left behind. Only Linux can list them.

A mutant may break a clean-up, and a killed test has none. A node's log server also leaves the
process group, so programs are recognized by a variable that they inherit. A fork of the trial's own
process is not found, because Linux shows the variables that a program was started with.
"""

import os
import signal
from contextlib import suppress
from pathlib import Path

VARIABLE = "MUTANT_TRIAL"
"""Its value is unique to one trial."""


def find_processes(trial: str) -> list[int]:
    """The pids of the trial's running processes."""
    mark, pids = os.fsencode(f"{VARIABLE}={trial}"), []
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has ended, or belongs to another user
            if mark in (folder / "environ").read_bytes().split(b"\0"):
                pids.append(int(folder.name))
    return pids


def kill_processes(trial: str) -> None:
    """Repeats until none is left, because a node restarts its log server."""
    while pids := find_processes(trial):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

"""Leaves a store with a damaged WAL."""

import os
import signal
import subprocess
import sys
from pathlib import Path

from tests.support.stress.tools import environment

_KILLED = """
import os, signal, sys, pyesdb
store = pyesdb.open(sys.argv[1]).create_store("x", durability=sys.argv[2])
for number in range(40):
    store.append("s", pyesdb.NewEvent("E", number))
os.kill(os.getpid(), signal.SIGKILL)
"""


def killed(data_dir: Path, durability: str) -> Path:
    """The file of a store whose process was killed: its log and the log's index are left."""
    ended = subprocess.run(
        [sys.executable, "-c", _KILLED, str(data_dir), durability], env=environment(), check=False
    )
    assert ended.returncode == -signal.SIGKILL
    return data_dir / "stores" / "x" / "store.db"


def left_with_a_flipped_page(data_dir: Path, durability: str) -> Path:
    """The file of a store that was killed; a page in the middle of its log is damaged."""
    path = killed(data_dir, durability)
    damage_log(path)
    path.with_name("store.db-shm").unlink(missing_ok=True)
    return path


def damage_log(path: Path) -> None:
    """Damage a page in the middle of a store's log."""
    frame = 24 + 4096
    with path.with_name("store.db-wal").open("r+b") as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(32 + frame * ((size - 32) // frame // 2) + 500)
        file.write(b"\xa5" * 50)

"""Runs a node whose shared streams age only when the benchmark says so.

    python -P node.py MARK python -m pyesdb.cli serve ...

Touching the file MARK gives all existing streams the age limit, and makes their stores count as
quiet. Otherwise, the speed of the machine would decide which measurement pays for a retirement.
"""

import runpy
import sys
import threading
import time
from pathlib import Path

from pyesdb.cluster.upkeep import rotation, sleeping

_POLL_S = 0.5


def _follow_mark(mark: Path) -> None:
    while True:
        if mark.exists():
            rotation.AGE_S = time.time() - mark.stat().st_mtime + _POLL_S
            sleeping.ACTIVE_S = 0.0
        time.sleep(_POLL_S)


if __name__ == "__main__":
    assert min(rotation.AGE_S, rotation.AGES_MAX, sleeping.ACTIVE_S) > 0  # they still exist
    rotation.AGE_S = 1e9
    rotation.AGES_MAX = 1
    threading.Thread(target=_follow_mark, args=[Path(sys.argv[1])], daemon=True).start()
    sys.argv = sys.argv[4:]
    runpy.run_module("pyesdb.cli", run_name="__main__")
